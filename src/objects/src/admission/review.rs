//! [`Reviews`]: how the synchronous admission chain gets answers from a [`Reviewer`], which runs admission webhooks and
//! policies asynchronously.
//!
//! The chain only records its question, and fails with [`Unanswered`]. Its caller [fetches](Reviews::fetch) the answers
//! and plans the write again, with the same names, uids and time. An answer counts only for the exact object that was
//! reviewed, so no transaction writes an object that was not reviewed.
//!
//! A *plan* is the transaction that one attempt at a write computes. A *round* is one fetch of all the answers that a
//! plan lacked.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quilt_values::field;
use quilt_values::status::Status;
use serde_json::Value;

use super::Resource;
use super::chain::{Part, Request};
use crate::kinds::Kind;

/// Maximum number of rounds of questions for one request. More are needed only while other writers keep changing its
/// objects.
const ROUNDS_MAX: usize = 16;

/// Decides about the writes of one author in one cluster, and may take its time.
pub trait Reviewer: fmt::Debug + Send + Sync {
    /// Whether the reviewer may want to see requests for `action` in `phase`. Called for every write, so it must not
    /// wait.
    fn wants(&self, phase: Phase, action: Action<'_>) -> bool;

    /// Answers each question, in their order. The reviewer applies its own timeout.
    fn review<'a>(&'a self, questions: &'a [Question]) -> Pin<Box<dyn Future<Output = Vec<Answer>> + Send + 'a>>;

    /// Returns the served versions of a custom resource, for callers that know only the built-in kinds.
    ///
    /// # Errors
    /// The resource's definition could not be read.
    fn find_custom_kinds(&self, _resource: Resource<'_>) -> Result<Vec<Arc<Kind>>, Status> {
        Ok(Vec::new())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Before validation: the answer may change the object.
    Mutate,
    /// After validation: the answer only allows or refuses.
    Check,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    /// A connection, such as `exec` in a Pod or a request to a `proxy` subresource.
    Connect,
}

impl Operation {
    /// The operation's name in the rules of webhooks and policies, and in an `AdmissionReview`.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// What a request does, whichever object it is about.
#[derive(Clone, Copy, Debug)]
pub struct Action<'a> {
    pub operation: Operation,
    pub kind: &'a Kind,
    /// Empty for the main resource.
    pub subresource: &'a str,
}

/// A request, without its new object.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    pub action: Action<'a>,
    /// Empty for cluster-scoped kinds.
    pub namespace: &'a str,
    pub name: &'a str,
    pub old: Option<&'a Value>,
    /// The options of a deletion.
    pub options: Option<&'a Value>,
    pub is_dry_run: bool,
}

/// A [`Subject`] with its new object, in owned form. Values that the request does not have are null.
#[derive(Clone, Debug)]
pub struct Question {
    pub phase: Phase,
    pub operation: Operation,
    pub kind: Arc<Kind>,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub is_dry_run: bool,
    pub object: Value,
    pub old: Value,
    pub options: Value,
    /// The object's Namespace as the planned transaction sees it: one transaction may create both the Namespace and the
    /// object.
    pub namespace_object: Value,
}

impl Question {
    fn is_about(&self, phase: Phase, subject: &Subject<'_>, object: &Value) -> bool {
        let Action { operation, kind, subresource } = subject.action;
        (&*self.name, &*self.namespace, self.phase) == (subject.name, subject.namespace, phase)
            && (self.operation, &*self.subresource, self.is_dry_run) == (operation, subresource, subject.is_dry_run)
            && (self.kind.plural == kind.plural && self.kind.group == kind.group)
            && self.object == *object
            && self.old == *subject.old.unwrap_or(&Value::Null)
    }
}

#[derive(Clone, Debug)]
pub struct Answer {
    /// Allows the request, with another object or as it is; or refuses it.
    pub verdict: Result<Option<Value>, Status>,
    pub warnings: Vec<String>,
    /// The webhooks and policies that have changed the object, as a message names them.
    pub mutators: Vec<String>,
}

impl From<Result<Option<Value>, Status>> for Answer {
    fn from(verdict: Result<Option<Value>, Status>) -> Self {
        Self { verdict, warnings: Vec::new(), mutators: Vec::new() }
    }
}

/// The plan lacks an answer, and must not be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the object kept changing while it was reviewed; nothing was changed")]
pub struct Unanswered;

/// The questions and answers of one request or reconcile. Without a reviewer it allocates and locks nothing.
#[derive(Debug, Default)]
pub struct Reviews {
    reviewer: Option<Arc<dyn Reviewer>>,
    /// The subresource through which objects are updated, if their kind has it.
    subresource: String,
    questions: Mutex<Questions>,
}

#[derive(Debug, Default)]
struct Questions {
    answered: Vec<(Question, Answer)>,
    open: Vec<Question>,
    rounds: usize,
}

impl Reviews {
    #[must_use]
    pub fn new(reviewer: Option<Arc<dyn Reviewer>>) -> Self {
        Self { reviewer, ..Self::default() }
    }

    /// Sets the subresource through which the author updates objects.
    #[must_use]
    pub fn through(self, subresource: &str) -> Self {
        Self { subresource: subresource.to_owned(), ..self }
    }

    /// Whether there is a reviewer.
    #[must_use]
    pub const fn are_on(&self) -> bool {
        self.reviewer.is_some()
    }

    /// Whether the reviewer may want to see requests for `action` in any phase.
    #[must_use]
    pub fn are_wanted(&self, action: Action<'_>) -> bool {
        [Phase::Mutate, Phase::Check].into_iter().any(|phase| self.wants(phase, action))
    }

    /// Whether the last plan lacked an answer.
    #[must_use]
    pub fn are_incomplete(&self) -> bool {
        self.are_on() && !self.lock().open.is_empty()
    }

    /// Returns the webhooks and policies that have changed an object of this kind and name.
    #[must_use]
    pub fn list_mutators(&self, kind: &Kind, name: &str) -> Vec<String> {
        let questions = self.lock();
        let is_about_it = |question: &Question| question.name == name && question.kind.plural == kind.plural;
        let answers = questions.answered.iter().filter(|(question, _)| is_about_it(question));

        let mut mutators: Vec<String> = answers.flat_map(|(_, answer)| answer.mutators.clone()).collect();
        mutators.sort();
        mutators.dedup();
        mutators
    }

    /// See [`Reviewer::find_custom_kinds`].
    ///
    /// # Errors
    /// The definition could not be read.
    pub fn find_custom_kinds(&self, resource: Resource<'_>) -> Result<Vec<Arc<Kind>>, Status> {
        self.reviewer.as_ref().map_or_else(|| Ok(Vec::new()), |reviewer| reviewer.find_custom_kinds(resource))
    }

    /// Gets the answers that the last plan lacked.
    ///
    /// # Errors
    /// There were too many rounds of questions.
    pub async fn fetch(&self) -> Result<(), Unanswered> {
        let (open, rounds) = {
            let mut questions = self.lock();
            questions.rounds += 1;
            (std::mem::take(&mut questions.open), questions.rounds)
        };

        if rounds > ROUNDS_MAX {
            return Err(Unanswered);
        }
        let reviewer = self.reviewer.as_ref().ok_or(Unanswered)?;

        let answers = reviewer.review(&open).await;
        self.lock().answered.extend(open.into_iter().zip(answers));
        Ok(())
    }

    /// Returns the action by which a client would update `old` to `new`.
    ///
    /// With `Part::Whole`, the control plane writes metadata, spec and status at once. If such a write changes only the
    /// status, it is shown as an update of the subresource `status`.
    #[must_use]
    pub fn update<'a>(&'a self, kind: &'a Kind, part: Part, old: &Value, new: &Value) -> Action<'a> {
        let is_status = part == Part::Status || (part == Part::Whole && changes_only_status(kind, old, new));
        let name = if is_status { "status" } else { self.subresource.as_str() };
        let subresource = if kind.subresource(name).is_some() { name } else { "" };
        Action { operation: Operation::Update, kind, subresource }
    }

    /// Describes a write of the chain as the reviewer sees it.
    pub(super) fn subject<'a>(&'a self, request: &Request<'a>, object: &'a Value) -> Subject<'a> {
        let Request { kind, namespace, part, old, is_dry_run, .. } = *request;
        let creation = Action { operation: Operation::Create, kind, subresource: "" };
        let action = old.map_or(creation, |old| self.update(kind, part, old, object));
        let name = field::text_or_empty(object, &["metadata", "name"]);
        Subject { action, namespace, name, old, options: None, is_dry_run }
    }

    /// Looks up the answer about `object`, or records the question if there is none yet. Returns the changed object if
    /// the reviewer has changed it. `namespace` reads the Namespace of the subject.
    ///
    /// # Errors
    /// The reviewer refuses, or has not answered yet.
    pub fn ask<E: From<Status> + From<Unanswered>>(
        &self,
        phase: Phase,
        subject: &Subject<'_>,
        object: &Value,
        namespace: impl FnOnce() -> Result<Option<Value>, E>,
        warn: impl FnMut(String),
    ) -> Result<Option<Value>, E> {
        if !self.wants(phase, subject.action) {
            return Ok(None);
        }

        let is_same_question = |question: &Question| question.is_about(phase, subject, object);
        let mut questions = self.lock();
        if let Some((_, answer)) = questions.answered.iter().find(|(question, _)| is_same_question(question)) {
            answer.warnings.iter().cloned().for_each(warn);
            return Ok(answer.verdict.clone()?);
        }

        if !questions.open.iter().any(is_same_question) {
            let namespace_object = if subject.namespace.is_empty() { None } else { namespace()? };
            questions.open.push(Question {
                phase,
                operation: subject.action.operation,
                kind: Arc::new(subject.action.kind.clone()),
                subresource: subject.action.subresource.to_owned(),
                namespace: subject.namespace.to_owned(),
                name: subject.name.to_owned(),
                is_dry_run: subject.is_dry_run,
                object: object.clone(),
                old: subject.old.cloned().unwrap_or_default(),
                options: subject.options.cloned().unwrap_or_default(),
                namespace_object: namespace_object.unwrap_or_default(),
            });
        }

        Err(Unanswered.into())
    }

    /// [Asks](Self::ask) in both phases about a request that stores no object, and returns its body after any mutation.
    /// The body of a deletion is null.
    ///
    /// # Errors
    /// The reviewer refuses, or has not answered yet.
    pub fn ask_about_body<E: From<Status> + From<Unanswered>>(
        &self,
        subject: &Subject<'_>,
        body: Value,
        namespace: impl Fn() -> Result<Option<Value>, E>,
        warn: impl Fn(String),
    ) -> Result<Value, E> {
        let body = self.ask(Phase::Mutate, subject, &body, &namespace, &warn)?.unwrap_or(body);
        self.ask(Phase::Check, subject, &body, namespace, warn)?;
        Ok(body)
    }

    fn wants(&self, phase: Phase, action: Action<'_>) -> bool {
        self.reviewer.as_ref().is_some_and(|reviewer| reviewer.wants(phase, action))
    }

    fn lock(&self) -> MutexGuard<'_, Questions> {
        self.questions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether an update counts as one of the status alone. Annotations may change with a status: Kubernetes' Deployment
/// controller writes the revision in this way.
fn changes_only_status(kind: &Kind, old: &Value, new: &Value) -> bool {
    let is_same = |path: &[&str]| field::get(old, path) == field::get(new, path);
    let mut fields = [old, new].into_iter().filter_map(Value::as_object).flat_map(|object| object.keys());
    fields.all(|field| field == "status" || field == "metadata" || is_same(&[field]))
        && ["labels", "finalizers", "ownerReferences"].into_iter().all(|field| is_same(&["metadata", field]))
        && (is_same(&["metadata", "annotations"]) || !is_same(&["status"]) || kind.plural == "deployments")
}
