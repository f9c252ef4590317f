//! [`Attempts`]: the state that one request keeps while its write is planned several times.
//!
//! To *plan* a write is to compute its transaction from the current state. Planning is synchronous, so a plan cannot
//! wait for a webhook. If a plan lacks the answer of a conversion webhook or of an admission review, it notes the
//! question and fails. [`Attempts::run`] then fetches the answer and plans again, with the same time, generated names
//! and uids.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_objects::admission::review::Unanswered;
use quilt_objects::admission::warning::{Topic, Warning};
use quilt_objects::codec::convert::Unconverted;
use quilt_objects::kinds::Kind;
use quilt_proto::{Key, Txn};
use quilt_raft::{Replica, Stage, View};
use quilt_values::names;
use quilt_values::timestamp::Timestamp;
use ring::digest::{Context, SHA256};
use tokio::time::Instant;
use uuid::{Builder, Uuid};

use super::Writer;
use super::admission::configured;
use super::admission::reviews::{RequestReviews, Sent};
use super::conversion::{Hook, WriteConversions};
use crate::access::audit::PendingEvent;
use crate::access::limits::Working;
use crate::http::problem::{Problem, Refusal};
use crate::http::query::DryRun;
use crate::store::commit::{WriteOutcome, WritePlan, plan_and_commit_with};

/// The state that all plans of one request share. Its parts are created on first use.
pub struct Attempts {
    writer: Arc<Writer>,
    now: OnceLock<Timestamp>,
    /// The random seed from which generated names and uids are derived.
    seed: OnceLock<Uuid>,
    reviews: RequestReviews,
    conversions: OnceLock<Arc<WriteConversions>>,
    /// The time spent so far on fetching answers.
    waited: Mutex<Duration>,
    audit_event: PendingEvent,
    author: OnceLock<String>,
    /// The warnings of admission about the object that was planned last.
    warnings: Mutex<Vec<Warning>>,
}

impl Attempts {
    #[must_use]
    pub fn new(writer: &Arc<Writer>) -> Self {
        Self {
            writer: Arc::clone(writer),
            now: OnceLock::new(),
            seed: OnceLock::new(),
            reviews: RequestReviews::default(),
            conversions: OnceLock::new(),
            waited: Mutex::default(),
            audit_event: PendingEvent::default(),
            author: OnceLock::new(),
            warnings: Mutex::default(),
        }
    }

    /// Creates the state for a client's request. Only writes whose state was created this way are submitted to
    /// admission webhooks and policies.
    #[must_use]
    pub fn of_request(writer: &Arc<Writer>, audit_event: PendingEvent, sent: Sent) -> Self {
        Self { audit_event, reviews: RequestReviews::new(sent), ..Self::new(writer) }
    }

    /// Sets the author that the cluster's history of changes records for the write, unless an author is set already.
    pub fn set_author(&self, author: impl FnOnce() -> String) {
        self.author.get_or_init(author);
    }

    /// Keeps the request's *seat*: its place among the limited number of requests that the replica works on at once.
    /// The seat is released when the request is answered or waits for a webhook.
    pub fn hold_seat(&self, seat: Option<Working>) {
        if let Some(request) = self.reviews.in_progress() {
            *request.seat.lock() = seat;
        }
    }

    /// Whether webhooks or policies may delay or refuse writes in this cluster.
    #[must_use]
    pub fn may_be_reviewed(&self, cluster: &str) -> bool {
        matches!(configured::in_force(&self.writer, cluster), Ok(Some(_)))
    }

    /// The audit event that receives the annotations of admission. It is empty for writes of the control plane itself.
    pub const fn audit_event(&self) -> &PendingEvent {
        &self.audit_event
    }

    pub(super) fn warn(&self, topic: Topic, text: String) {
        self.warnings.lock().push(Warning { topic, text });
    }

    /// Removes and returns the warnings of admission about the object that was planned last.
    pub fn take_warnings_with_topics(&self) -> Vec<Warning> {
        std::mem::take(&mut self.warnings.lock())
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        self.take_warnings_with_topics().into_iter().map(|warning| warning.text).collect()
    }

    pub(super) const fn writer(&self) -> &Arc<Writer> {
        &self.writer
    }

    fn replica(&self) -> &Replica {
        &self.writer.store.replica
    }

    /// The wall-clock time of the write, which is the same for all attempts.
    pub fn now(&self) -> Timestamp {
        *self.now.get_or_init(|| Timestamp(self.replica().wall_ms()))
    }

    pub(super) const fn reviews(&self) -> &RequestReviews {
        &self.reviews
    }

    /// Returns the uid for a new object at `key`, which is the same for all attempts.
    pub(crate) fn uid(&self, key: &Key) -> String {
        Builder::from_random_bytes(self.derive(key.bytes())).into_uuid().to_string()
    }

    /// Returns a name for a `generateName` prefix. `taken` is the number of earlier candidates that were already in
    /// use.
    pub(super) fn generate_name(&self, prefix: &str, taken: u8) -> String {
        names::generate(prefix, self.derive(&[taken]))
    }

    /// Derives pseudo-random bytes from the seed. The same `purpose` gives the same bytes.
    fn derive<const N: usize>(&self, purpose: &[u8]) -> [u8; N] {
        let mut digest = Context::new(&SHA256);
        digest.update(self.seed.get_or_init(Uuid::new_v4).as_bytes());
        digest.update(purpose);

        let digest = digest.finish();
        std::array::from_fn(|at| digest.as_ref()[at])
    }

    /// Returns the kind to plan with when `hook` converts its objects. If `needs_ownership`, the write also fails when
    /// the conversions that only serve to update `managedFields` fail.
    pub fn converted_kind(&self, hook: Hook, needs_ownership: bool) -> Arc<Kind> {
        self.conversions.get_or_init(|| WriteConversions::new(hook.timeout(), needs_ownership)).kind(hook)
    }

    fn missing_conversions(&self) -> Option<&Arc<WriteConversions>> {
        self.conversions.get().filter(|conversions| conversions.is_incomplete())
    }

    /// Checks that the last plan had every conversion and review that it needed.
    ///
    /// # Errors
    /// The plan lacked an answer, so its result must not be used.
    pub fn require_complete(&self) -> Result<(), Problem> {
        if self.missing_conversions().is_some() {
            return Err(Unconverted.into());
        }

        if self.reviews.are_incomplete() { Err(Unanswered.into()) } else { Ok(()) }
    }

    /// Postpones a deadline by the time spent on webhooks. A request's deadline limits only the work of the replicas,
    /// since webhooks have their own timeouts.
    pub fn extend(&self, deadline: Instant) -> Instant {
        deadline + *self.waited.lock()
    }

    /// Repeats `attempt` for as long as it fails for lack of a conversion or a review, and fetches the missing answers
    /// in between.
    ///
    /// # Errors
    /// The error of the last attempt, or the reason why an answer could not be fetched.
    pub async fn run<T, E, F>(&self, attempt: impl Fn() -> F) -> Result<T, E>
    where
        E: From<Problem>,
        F: Future<Output = Result<T, E>>,
    {
        loop {
            match attempt().await {
                Err(_) if self.require_complete().is_err() => {}
                outcome => return outcome,
            }
            Box::pin(self.fetch_missing()).await?;
        }
    }

    async fn fetch_missing(&self) -> Result<(), Problem> {
        let _stage = Stage::Webhook.enter();
        let started = Instant::now();
        match self.missing_conversions() {
            Some(conversions) => conversions.complete().await?,
            None => self.reviews.fetch(&self.writer).await?,
        }
        *self.waited.lock() += started.elapsed();
        Ok(())
    }

    /// Plans and commits like [`crate::store::commit::plan_and_commit`], and fetches the answers that the plan needs.
    ///
    /// # Errors
    /// The errors of that function and of [`Self::run`].
    pub async fn commit<T, E: Refusal + From<Problem>>(
        &self,
        until: Instant,
        dry_run: DryRun,
        plan: impl FnMut(&View) -> Result<WritePlan<T>, E>,
        contended: impl Fn() -> E,
    ) -> Result<WriteOutcome<T>, E> {
        let plan = Mutex::new(plan);
        let plan = |view: &View| plan.lock()(view);
        // The author is read for each transaction, because the plan may set it.
        let by_author = |txn: Txn| txn.by(self.author.get().cloned().unwrap_or_default());

        self.run(|| plan_and_commit_with(by_author, self.replica(), self.extend(until), dry_run, plan, &contended))
            .await
    }

    /// Commits a plan of the control plane itself. Returns `None` if its object or cluster was deleted meanwhile.
    pub(crate) async fn commit_own<T>(
        &self,
        timeout: Duration,
        plan: impl FnMut(&View) -> Result<WritePlan<T>, Problem>,
    ) -> Result<Option<T>, Problem> {
        let contended = || Problem::unavailable("other writers came first every time");
        match self.commit(Instant::now() + timeout, DryRun::Off, plan, contended).await {
            Ok(written) => Ok(Some(written.answer)),
            Err(problem) if problem.code() == 404 => Ok(None),
            Err(problem) => Err(problem),
        }
    }
}
