//! Admission webhooks for a [`World`], which is a cluster in memory for tests, and a reconcile that waits for their
//! answers. A *plan* is the transaction that one reconcile returns.

use std::fmt;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use quilt_objects::admission::Resource;
use quilt_objects::admission::review::{Action, Answer, Phase, Question, Reviewer};
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_values::status::Status;
use serde_json::Value;

use super::World;
use crate::plan::Plan;
use crate::reconcile::deployment::follow_up;
use crate::view::ReconcileContext;
use crate::view::entropy::Entropy;
use crate::view::reviews::{AccountReviews, Reviewers};
use crate::view::work::Work;

/// A webhook in tests. It gets the service account of the controller and the admission request, and may return a
/// changed object in the phase [`Phase::Mutate`].
pub(crate) type Webhook = Arc<dyn Fn(&str, &Question) -> Result<Option<Value>, Status> + Send + Sync>;

struct WebhookOfAccount {
    webhook: Webhook,
    account: String,
}

impl fmt::Debug for WebhookOfAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.account)
    }
}

impl Reviewer for WebhookOfAccount {
    fn wants(&self, _: Phase, _: Action<'_>) -> bool {
        true
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> BoxFuture<'a, Vec<Answer>> {
        let answer = |question| {
            let mut answer = Answer::from((self.webhook)(&self.account, question));
            if matches!(answer.verdict, Ok(Some(_))) {
                answer.mutators.push("admission webhook \"test\"".to_owned());
            }
            answer
        };
        Box::pin(std::future::ready(questions.iter().map(answer).collect::<Vec<_>>()))
    }

    /// Every custom resource has the subresources `status` and `scale` here, as a ReplicaSet does.
    fn find_custom_kinds(&self, resource: Resource<'_>) -> Result<Vec<Arc<Kind>>, Status> {
        let mut kind = registry().stored("apps", "replicasets").expect("built in").clone();
        kind.group = resource.group.to_owned().into();
        kind.storage_group = kind.group.clone();
        kind.plural = resource.plural.to_owned().into();
        kind.kind = "Custom".into();
        Ok(vec![Arc::new(kind)])
    }
}

pub(crate) fn make_reviews(work: &Work, webhook: Option<Webhook>) -> AccountReviews {
    let reviewers: Reviewers = Arc::new(move |_, account| {
        let Some(webhook) = webhook.clone() else { return Ok(None) };
        Ok(Some(Arc::new(WebhookOfAccount { webhook, account: account.to_owned() })))
    });
    AccountReviews::new(work.clone(), reviewers)
}

impl World {
    /// Sends all writes of controllers to this webhook.
    pub(crate) fn review(
        &mut self,
        webhook: impl Fn(&str, &Question) -> Result<Option<Value>, Status> + Send + Sync + 'static,
    ) {
        self.webhook = Some(Arc::new(webhook));
    }

    pub(crate) fn stop_reviewing(&mut self) {
        self.webhook = None;
    }

    /// Reconciles until the plan has all the webhook's answers that it needs, as the runtime does.
    pub(crate) fn plan_under(&self, webhook: Option<Webhook>, work: &Work, entropy: &Entropy) -> Plan {
        let mut reviews = make_reviews(work, webhook);
        loop {
            if let Some(plan) = self.plan_or_ask(&mut reviews, work, entropy) {
                return plan;
            }
        }
    }

    /// Reconciles once, and returns the plan. If the plan lacks answers of the webhook, fetches them and returns
    /// `None`.
    pub(crate) fn plan_or_ask(&self, reviews: &mut AccountReviews, work: &Work, entropy: &Entropy) -> Option<Plan> {
        let mut context = ReconcileContext { now: self.now, cluster_ms: self.cluster_ms, entropy: entropy.clone() };
        let plan = work.0.reconcile(&self.make_view(work, reviews), &work.1, &mut context).expect("readable");
        if !plan.lacks_answers() {
            return Some(plan);
        }

        reviews.fetch().now_or_never().expect("it answers at once").expect("the questions end");
        None
    }

    /// Adds the status of a Deployment to the plan of its ReplicaSet, as the runtime does.
    pub(crate) fn follow_up(&self, plan: &mut Plan, work: &Work, entropy: &Entropy) {
        let reviews = make_reviews(work, self.webhook.clone());
        let context = ReconcileContext { now: self.now, cluster_ms: self.cluster_ms, entropy: entropy.clone() };
        follow_up::add_status(plan, &self.make_view(work, &reviews), work, &context).expect("readable");
    }

    /// Repeats the reconcile of `plan` under a webhook that allows everything. Describes both plans if they differ.
    pub(crate) fn find_effect_of_review(&self, plan: &Plan, work: &Work, entropy: &Entropy) -> Option<String> {
        let reviewed = self.plan_under(Some(Arc::new(|_, _| Ok(None))), work, entropy);
        let describe = |plan: &Plan| (plan.to_string(), plan.more, plan.txn().ops);

        let expected = describe(plan);
        let found = describe(&reviewed);
        (expected != found).then(|| format!("{work:?}\nalone:    {expected:?}\nreviewed: {found:?}"))
    }
}
