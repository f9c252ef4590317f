//! [`RequestReviews`]: the answers of admission webhooks and policies about the writes of one request.
//!
//! A write is first *planned*: its transaction is computed from the current state. That is synchronous, but a review
//! may call a webhook. So a plan that needs a missing answer fails, the answer is fetched and kept here, and the write
//! is planned again. A *compare* is a precondition of the transaction.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quilt_objects::admission::dynamic::Configuration;
use quilt_objects::admission::review::{Action, Operation, Reviewer, Reviews, Subject, Unanswered};
use quilt_objects::admission::warning::Topic;
use quilt_proto::Compare;
use quilt_raft::View;
use quilt_shares::{PoolSpec, Size, Unit};
use serde_json::{Value, json};

use super::configured;
use super::reviewer::ClusterReviewer;
use crate::access::limits::Working;
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::store::NAMESPACES;
use crate::write::{ObjectWrite, Writer};

/// The subresources for which the request's body is reviewed, and not the write that results from it.
const REVIEWED_BY_BODY: [&str; 3] = ["binding", "eviction", "token"];

/// The most versions of the cluster's webhooks and policies under which one request is reviewed. If they change more
/// often than that, the request fails.
const CONFIGURATIONS_MAX: usize = 16;

pub(crate) const REVIEWS: PoolSpec = PoolSpec {
    name: "admission_reviews",
    holds: "requests that wait for admission webhooks and policies",
    unit: Unit::Count,
    size: Size { total: 9_728, share: 512, common: 1_024, reserve: 512 },
    beyond: "429",
};

/// The state that a request holds until it is answered.
#[derive(Debug, Default)]
pub struct InProgress {
    /// The request's place among the limited number of requests that the replica works on at once. The place is
    /// released before a review, so that slow webhooks cannot hold up other requests.
    pub seat: Mutex<Option<Working>>,
    /// The warnings for the response, which are sent with an error too.
    pub warnings: Mutex<Vec<String>>,
}

/// The details of a client's request that reviews need, besides its objects.
#[derive(Debug, Default)]
pub struct Sent {
    pub subresource: String,
    pub field_manager: Option<String>,
    pub field_validation: Option<String>,
    pub in_progress: Weak<InProgress>,
}

#[derive(Default)]
pub(crate) struct RequestReviews {
    /// `None` for the replica's own background writes, which are not reviewed. The tasks that make them serve all
    /// clusters, so they must not wait for one cluster's webhooks.
    sent: Option<Sent>,
    consulted: Mutex<Vec<Consulted>>,
}

/// The answers that one version of the cluster's webhooks and policies has given for one user.
struct Consulted {
    configuration: Arc<Configuration>,
    user: String,
    reviews: Arc<Reviews>,
}

/// The reviews that a write has to pass.
#[derive(Default)]
pub(super) struct Scrutiny {
    /// `None` if the cluster has no webhooks and no policies.
    pub(super) reviews: Option<Arc<Reviews>>,
    /// The compare that fails if a webhook or a policy has been added or changed since the plan was made.
    pub(super) guard: Option<Compare>,
}

impl RequestReviews {
    pub(crate) fn new(sent: Sent) -> Self {
        Self { sent: Some(sent), consulted: Mutex::default() }
    }

    /// Returns the reviews for which the last plan lacked an answer.
    fn incomplete(&self) -> Option<Arc<Reviews>> {
        let consulted = self.consulted.lock();
        let found = consulted.iter().find(|one| one.reviews.are_incomplete())?;
        Some(Arc::clone(&found.reviews))
    }

    pub(crate) fn are_incomplete(&self) -> bool {
        self.incomplete().is_some()
    }

    /// Fetches the answers that the last plan lacked.
    pub(crate) async fn fetch(&self, writer: &Writer) -> Result<(), Problem> {
        let Some(reviews) = self.incomplete() else { return Ok(()) };

        let _waiting = writer.in_review.try_take(&crate::gate::holder(), 1)?;
        if let Some(request) = self.in_progress() {
            *request.seat.lock() = None;
        }
        Ok(reviews.fetch().await?)
    }

    pub(crate) fn in_progress(&self) -> Option<Arc<InProgress>> {
        self.sent.as_ref()?.in_progress.upgrade()
    }

    fn subresource(&self) -> &str {
        self.sent.as_ref().map_or("", |sent| &sent.subresource)
    }

    /// Returns the reviews for the current configuration and the author of `write`, and creates them on first use.
    fn consult(&self, write: &ObjectWrite<'_>, view: &View) -> Result<Scrutiny, Problem> {
        let Some(sent) = &self.sent else { return Ok(Scrutiny::default()) };
        let cluster = &write.cluster.id;
        let user = &write.identity.user;

        let Some((configuration, guard)) = configured::read(write.writer, view, cluster)? else {
            return Ok(Scrutiny::default());
        };
        if configuration.is_empty() && write.writer.reviewer.is_none() {
            return Ok(Scrutiny { reviews: None, guard: Some(guard) });
        }

        let mut consulted = self.consulted.lock();
        let known = consulted.iter().find(|one| Arc::ptr_eq(&one.configuration, &configuration) && one.user == *user);
        if let Some(known) = known {
            return Ok(Scrutiny { reviews: Some(Arc::clone(&known.reviews)), guard: Some(guard) });
        }

        if consulted.len() >= CONFIGURATIONS_MAX {
            return Err(Unanswered.into());
        }

        let reviewer = write.writer.reviewer.clone().unwrap_or_else(|| {
            let options = json!({"fieldManager": sent.field_manager, "fieldValidation": sent.field_validation});
            Arc::new(ClusterReviewer::for_client(write, Arc::clone(&configuration), options)) as Arc<dyn Reviewer>
        });
        let reviews = Arc::new(Reviews::new(Some(reviewer)).through(&sent.subresource));
        consulted.push(Consulted { configuration, user: user.clone(), reviews: Arc::clone(&reviews) });

        Ok(Scrutiny { reviews: Some(reviews), guard: Some(guard) })
    }
}

/// Returns the reviews that the object of `write` has to pass.
pub(super) fn for_object(write: &ObjectWrite<'_>, view: &View) -> Result<Scrutiny, Problem> {
    let reviews = write.attempts.reviews();
    if REVIEWED_BY_BODY.contains(&reviews.subresource()) {
        Ok(Scrutiny::default())
    } else {
        reviews.consult(write, view)
    }
}

/// Whether the cluster of `write` has webhooks or policies.
pub(crate) fn is_reviewed(write: &ObjectWrite<'_>, view: &View) -> Result<bool, Problem> {
    Ok(for_object(write, view)?.reviews.is_some())
}

/// Submits the deletion of `old` for review, and returns the compare that the deletion needs. `options` builds the
/// `DeleteOptions`, and is called only if there is a review.
pub(crate) fn review_deletion(
    write: &ObjectWrite<'_>,
    view: &View,
    old: &Value,
    options: impl FnOnce() -> Value,
) -> Result<Option<Compare>, Problem> {
    let Scrutiny { reviews, guard } = for_object(write, view)?;
    if let Some(reviews) = reviews {
        let options = options();
        let subject = Subject { old: Some(old), options: Some(&options), ..subject(write, Operation::Delete, "") };
        ask(write, view, &reviews, &subject, Value::Null)?;
    }
    Ok(guard)
}

/// Submits the body of a request to a subresource for review, and returns the mutated body.
pub(crate) fn review_body(
    write: &ObjectWrite<'_>,
    view: &View,
    operation: Operation,
    body: Value,
) -> Result<Value, Problem> {
    let request_reviews = write.attempts.reviews();
    match request_reviews.consult(write, view)?.reviews {
        Some(reviews) => ask(write, view, &reviews, &subject(write, operation, request_reviews.subresource()), body),
        None => Ok(body),
    }
}

fn subject<'a>(write: &ObjectWrite<'a>, operation: Operation, subresource: &'a str) -> Subject<'a> {
    Subject {
        action: Action { operation, kind: write.kind, subresource },
        namespace: write.namespace,
        name: write.name,
        old: None,
        options: None,
        is_dry_run: write.dry_run == DryRun::All,
    }
}

fn ask(
    write: &ObjectWrite<'_>,
    view: &View,
    reviews: &Reviews,
    subject: &Subject<'_>,
    body: Value,
) -> Result<Value, Problem> {
    // Discard the warnings of an earlier attempt to plan this write.
    write.attempts.take_warnings();

    let namespace = || -> Result<Option<Value>, Problem> {
        Ok(NAMESPACES.get(view, &write.cluster.id, "", write.namespace)?.map(|stored| stored.value))
    };
    reviews.ask_about_body(subject, body, namespace, |warning| write.attempts.warn(Topic::Other, warning))
}
