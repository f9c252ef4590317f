//! [`Obligation`]: something that the product has to do within a time limit while a fault begins or ends, such as
//! electing a leader, stopping when asked, serving again, or finishing an operator's command.
//!
//! If the product does not, that is a [`Failure`]: it has broken a *promise*, a guarantee that quiltd documents. A
//! problem of the harness only makes the run *void*, which means that it proves nothing. Time for which the host
//! starved the replicas of CPU or disk does not count.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Cause, Void};
use crate::cluster::Cluster;
use crate::oracle::{Promise, Violation};
use crate::starvation::{Canary, Withheld};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// A busy host is no excuse for an error that comes within this time.
const PROMPT_ERROR_TIME: Duration = Duration::from_secs(1);

/// The product broke a promise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{check}: {explanation}")]
pub struct Failure {
    promise: Promise,
    check: &'static str,
    explanation: String,
}

impl Failure {
    pub(crate) fn new(promise: Promise, check: &'static str, explanation: impl Into<String>) -> Self {
        Self { promise, check, explanation: explanation.into() }
    }
}

/// Who is to blame for an error that occurred while a fault was injected or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blame {
    /// The product, which broke a promise.
    Product(Violation),
    /// The harness or the host. The run proves nothing.
    Harness(Void),
}

impl Blame {
    /// Assigns the blame for an error. `what` describes the attempt, as in `kill the leader could not be begun`. The
    /// product is to blame unless the error has a [`Cause`] in the harness.
    #[must_use]
    pub fn of(what: &str, error: &anyhow::Error) -> Self {
        let explanation = format!("{what}: {error:#}");
        match (error.downcast_ref::<Failure>(), find_cause(error)) {
            (Some(failure), _) => Self::Product(Violation::new(failure.promise, failure.check, explanation)),
            (None, Some(cause)) => Self::Harness(cause.explain(explanation)),
            (None, None) => {
                Self::Product(Violation::new(Promise::G20, "the control plane does what it is asked", explanation))
            }
        }
    }
}

/// Returns the cause of an error if it lies in the harness or the host. An I/O error counts, since it comes from the
/// harness's own system calls; a request that fails on its connection has an error of another type.
fn find_cause(error: &anyhow::Error) -> Option<Cause> {
    if error.is::<std::io::Error>() || error.is::<rustix::io::Errno>() || error.is::<tokio::task::JoinError>() {
        return Some(Cause::HarnessError);
    }
    error.downcast_ref::<Void>().map(|void| void.cause)
}

/// Something the product must do in time, with the clock that measures it.
#[derive(Debug)]
pub(crate) struct Obligation {
    promise: Promise,
    check: &'static str,
    limit: Duration,
    since: Instant,
    canary: Canary,
    /// The processes whose starvation is measured.
    pids: Vec<u32>,
    /// Whether a starved host can turn a failure into a void run.
    is_excusable: bool,
}

impl Obligation {
    /// Starts the clock. Time for which the host starves the replicas does not count towards `limit`.
    pub(crate) fn start(cluster: &Cluster, limit: Duration, promise: Promise, check: &'static str) -> Result<Self> {
        Self::start_for_processes(cluster.directory(), cluster.pids(), limit, promise, check)
    }

    fn start_for_processes(
        directory: &Path,
        pids: Vec<u32>,
        limit: Duration,
        promise: Promise,
        check: &'static str,
    ) -> Result<Self> {
        let canary = Canary::start(directory, &pids)?;
        Ok(Self { promise, check, limit, since: Instant::now(), canary, pids, is_excusable: true })
    }

    /// Makes every delay beyond the limit a failure, for work that needs little CPU time. A busy host still extends the
    /// limit, but no longer turns a failure into a void run.
    pub(crate) fn allow_no_excuse(self) -> Self {
        Self { is_excusable: false, ..self }
    }

    /// Returns the longest real time that an obligation with this limit can last, on the busiest host.
    pub(super) const fn longest(limit: Duration) -> Duration {
        limit.saturating_mul(Withheld::LONG_FACTOR_TOTAL)
    }

    /// Returns an error once the time limit has passed, and `None` before. `why` says what is still missing.
    pub(crate) fn overdue_error(&self, why: &str) -> Option<anyhow::Error> {
        let elapsed = self.since.elapsed();
        let withheld = self.canary.withheld(&self.pids);
        (withheld.discount_long(elapsed) > self.limit).then(|| self.timeout_error(elapsed, withheld, why))
    }

    fn timeout_error(&self, elapsed: Duration, withheld: Withheld, why: &str) -> anyhow::Error {
        let limit = self.limit;
        let explanation =
            format!("not within {limit:?}, and not after {elapsed:?}, of which the host withheld {withheld}: {why}");
        // The replicas are excused if they had so little CPU time that even the extended limit was too short.
        self.error(withheld.discount_short(elapsed) <= limit, explanation)
    }

    /// Turns an error of the obligation's work into a [`Failure`], or into a void run if the host was starved.
    pub(crate) fn judge_error(&self, error: anyhow::Error) -> anyhow::Error {
        self.classify_error(self.since.elapsed(), self.canary.withheld(&self.pids), error)
    }

    fn classify_error(&self, elapsed: Duration, withheld: Withheld, error: anyhow::Error) -> anyhow::Error {
        if error.is::<Failure>() || find_cause(&error).is_some() {
            return error;
        }

        let explanation = format!("after {elapsed:?}, of which the host withheld {withheld}: {error:#}");
        self.error(elapsed > PROMPT_ERROR_TIME && withheld.starved(elapsed), explanation)
    }

    fn error(&self, excused: bool, explanation: String) -> anyhow::Error {
        if excused && self.is_excusable {
            Cause::BusyHost.explain(format!("it is unknown whether {}: {explanation}", self.check)).into()
        } else {
            Failure::new(self.promise, self.check, explanation).into()
        }
    }

    /// Polls until `check` succeeds or the time limit has passed.
    pub(crate) async fn until<T, F>(self, mut check: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            match check().await {
                Ok(found) => return Ok(found),
                Err(reason) => match self.overdue_error(&format!("{reason:#}")) {
                    Some(error) => return Err(error),
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                },
            }
        }
    }

    /// Runs `doing` until it succeeds, fails, or exceeds the time limit.
    pub(super) async fn finish<T>(self, doing: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::pin!(doing);
        loop {
            tokio::select! {
                done = &mut doing => return done.map_err(|error| self.judge_error(error)),
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    if let Some(error) = self.overdue_error("it is still waited for") {
                        return Err(error);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};

    use super::*;

    fn obligation(directory: &Path) -> Obligation {
        Obligation::start_for_processes(directory, Vec::new(), Duration::from_secs(2), Promise::G20, "somebody leads")
            .expect("it begins")
    }

    /// Returns an obligation for which no time passes, however long the test takes.
    fn with_stopped_clock(directory: &Path) -> Obligation {
        Obligation { since: Instant::now() + Duration::from_secs(3_600), ..obligation(directory) }
    }

    fn is_broken(error: &anyhow::Error) -> bool {
        matches!(Blame::of("kill the leader could not be begun", error), Blame::Product(_))
    }

    const IDLE: Withheld = Withheld { ran: Duration::from_secs(1), waited: Duration::ZERO, disk: Duration::ZERO };
    const BUSY: Withheld =
        Withheld { ran: Duration::from_secs(1), waited: Duration::from_secs(40), disk: Duration::ZERO };

    /// A delay, or an error after a while, is a failure of the product unless the host starved the replicas. An
    /// immediate refusal is always a failure, and an I/O error of the harness never is.
    #[test]
    fn a_starved_host_excuses_delays() {
        let directory = tempfile::tempdir().expect("a directory");
        let obligation = obligation(directory.path());
        let seconds = Duration::from_secs;

        assert!(is_broken(&obligation.timeout_error(seconds(3), IDLE, "nobody leads")));
        assert!(!is_broken(&obligation.timeout_error(seconds(9), BUSY, "nobody leads")));
        assert!(is_broken(&obligation.timeout_error(seconds(300), BUSY, "nobody leads")));

        assert!(is_broken(&obligation.classify_error(seconds(3), IDLE, anyhow!("500"))));
        assert!(!is_broken(&obligation.classify_error(seconds(3), BUSY, anyhow!("500"))));
        assert!(is_broken(&obligation.classify_error(Duration::ZERO, BUSY, anyhow!("500"))));

        let file = anyhow::Error::from(std::io::Error::other("no space")).context("a file");
        assert!(!is_broken(&obligation.classify_error(Duration::ZERO, IDLE, file)));

        assert!(is_broken(&obligation.allow_no_excuse().timeout_error(seconds(9), BUSY, "nobody leads")));
    }

    /// A failure is still recognised after context was added to its error, and names its promise.
    #[test]
    fn a_failure_names_its_promise() {
        let result: Result<()> = Err(Failure::new(Promise::G11, "a change is finished", "503").into());
        let error = result.context("the way back").expect_err("it failed");

        let Blame::Product(violation) = Blame::of("x", &error) else { panic!("it is the product's") };
        assert_eq!(violation.promise, Promise::G11);
        assert_eq!(violation.to_string(), "G11 a change is finished: x: the way back: a change is finished: 503");
    }

    #[test]
    fn only_a_named_cause_makes_a_run_void() {
        let named = anyhow::Error::from(Cause::MissingTool.explain("no shim")).context("a disk");
        assert_eq!(Blame::of("x", &named), Blame::Harness(Cause::MissingTool.explain("x: a disk: no shim")));
        assert!(is_broken(&anyhow!("expected 200, got 503")));
    }

    /// An obligation passes if its condition holds or its work succeeds in time. A refusal breaks it.
    #[tokio::test]
    async fn obligations_done_in_time_pass() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut looks = 0;
        let seen = with_stopped_clock(directory.path()).until(|| {
            looks += 1;
            let found = if looks > 2 { Ok(looks) } else { Err(anyhow!("not yet")) };
            async move { found }
        });
        assert_eq!(seen.await.expect("seen"), 3);

        assert_eq!(with_stopped_clock(directory.path()).finish(async { Ok(7) }).await.expect("done"), 7);

        let refused = with_stopped_clock(directory.path()).finish(async { Err::<(), _>(anyhow!("409")) }).await;
        assert!(is_broken(&refused.expect_err("refused")));
    }

    /// Something that never happens breaks its promise, unless the host starved the replicas.
    #[tokio::test]
    async fn obligations_time_out() {
        let directory = tempfile::tempdir().expect("a directory");
        let obligation = Obligation { limit: Duration::from_millis(50), ..obligation(directory.path()) };
        let error = obligation.finish(std::future::pending::<Result<()>>()).await.expect_err("it never comes");
        assert!(format!("{error:#}").contains("somebody leads"), "{error:#}");
    }
}
