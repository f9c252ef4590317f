//! [`Obligation`]: what the product has to do in time while a fault begins or ends: elect a leader, stop when asked, serve
//! again, finish an operator's command. If it does not, that is a [`Failure`], a broken promise. A problem of the
//! harness only makes the run void, and time for which the host starved the replicas does not count.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Cause, Void};
use crate::cluster::Cluster;
use crate::oracle::{Promise, Violation};
use crate::starvation::{Canary, Withheld};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// A failure within this was not caused by a busy host.
const SOON: Duration = Duration::from_secs(1);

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

/// What caused an error of a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blame {
    /// The product, which broke a promise.
    Product(Violation),
    /// The harness or the host. The run proves nothing.
    Harness(Void),
}

impl Blame {
    /// `what` describes the attempt, as in `kill the leader could not be begun`. An error is the product's unless it
    /// has a [`Cause`] in the harness.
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

/// Only the harness's own system calls count. A request that fails on its connection has an error of another type.
fn find_cause(error: &anyhow::Error) -> Option<Cause> {
    if error.is::<std::io::Error>() || error.is::<rustix::io::Errno>() || error.is::<tokio::task::JoinError>() {
        return Some(Cause::HarnessError);
    }
    error.downcast_ref::<Void>().map(|void| void.cause)
}

/// Something the product must do in time.
#[derive(Debug)]
pub(crate) struct Obligation {
    promise: Promise,
    check: &'static str,
    limit: Duration,
    since: Instant,
    canary: Canary,
    pids: Vec<u32>,
    is_excusable: bool,
}

impl Obligation {
    /// Starts the clock. Time for which the host starves the replicas does not count towards `limit`.
    pub(crate) fn of(cluster: &Cluster, limit: Duration, promise: Promise, check: &'static str) -> Result<Self> {
        Self::at(cluster.directory(), cluster.pids(), limit, promise, check)
    }

    fn at(directory: &Path, pids: Vec<u32>, limit: Duration, promise: Promise, check: &'static str) -> Result<Self> {
        let canary = Canary::start(directory, &pids)?;
        Ok(Self { promise, check, limit, since: Instant::now(), canary, pids, is_excusable: true })
    }

    /// For what needs little CPU time. A busy host still extends the limit, but excuses nothing after that.
    pub(crate) fn allow_no_excuse(self) -> Self {
        Self { is_excusable: false, ..self }
    }

    /// The longest that anyone waits for it, on any host.
    pub(super) const fn longest(limit: Duration) -> Duration {
        limit.saturating_mul(Withheld::LONG_FACTOR_TOTAL)
    }

    /// The error for something that is still not done. `None` while there is time.
    pub(crate) fn over(&self, why: &str) -> Option<anyhow::Error> {
        let elapsed = self.since.elapsed();
        let withheld = self.canary.withheld(&self.pids);
        (withheld.at_last(elapsed) > self.limit).then(|| self.late(elapsed, withheld, why))
    }

    fn late(&self, elapsed: Duration, withheld: Withheld, why: &str) -> anyhow::Error {
        let limit = self.limit;
        let explanation =
            format!("not within {limit:?}, and not after {elapsed:?}, of which the host withheld {withheld}: {why}");
        // If the replicas had next to no CPU time, even that does not blame them.
        self.error(withheld.soon(elapsed) <= limit, explanation)
    }

    /// The error for something that has failed since the clock was started.
    pub(crate) fn judge_error(&self, error: anyhow::Error) -> anyhow::Error {
        self.failed(self.since.elapsed(), self.canary.withheld(&self.pids), error)
    }

    fn failed(&self, elapsed: Duration, withheld: Withheld, error: anyhow::Error) -> anyhow::Error {
        if error.is::<Failure>() || find_cause(&error).is_some() {
            return error;
        }
        let explanation = format!("after {elapsed:?}, of which the host withheld {withheld}: {error:#}");
        self.error(elapsed > SOON && withheld.starved(elapsed), explanation)
    }

    fn error(&self, excused: bool, explanation: String) -> anyhow::Error {
        match excused && self.is_excusable {
            true => Cause::BusyHost.explain(format!("it is unknown whether {}: {explanation}", self.check)).into(),
            false => Failure::new(self.promise, self.check, explanation).into(),
        }
    }

    /// Polls until it is done.
    pub(crate) async fn until<T, F>(self, mut check: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            match check().await {
                Ok(found) => return Ok(found),
                Err(reason) => match self.over(&format!("{reason:#}")) {
                    Some(error) => return Err(error),
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                },
            }
        }
    }

    /// Waits until it is done or refused.
    pub(super) async fn finish<T>(self, doing: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::pin!(doing);
        loop {
            tokio::select! {
                done = &mut doing => return done.map_err(|error| self.judge_error(error)),
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    if let Some(error) = self.over("it is still waited for") {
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
        Obligation::at(directory, Vec::new(), Duration::from_secs(2), Promise::G20, "somebody leads")
            .expect("it begins")
    }

    fn is_broken(error: &anyhow::Error) -> bool {
        matches!(Blame::of("kill the leader could not be begun", error), Blame::Product(_))
    }

    const IDLE: Withheld = Withheld { ran: Duration::from_secs(1), waited: Duration::ZERO, disk: Duration::ZERO };
    const BUSY: Withheld =
        Withheld { ran: Duration::from_secs(1), waited: Duration::from_secs(40), disk: Duration::ZERO };

    /// Something that is late, or fails after a while, is a failure of the product unless the host starved it. An
    /// immediate refusal is always one. An error of a file never is.
    #[test]
    fn a_starved_host_excuses_delays() {
        let directory = tempfile::tempdir().expect("a directory");
        let obligation = obligation(directory.path());
        let seconds = Duration::from_secs;
        assert!(is_broken(&obligation.late(seconds(3), IDLE, "nobody leads")));
        assert!(!is_broken(&obligation.late(seconds(9), BUSY, "nobody leads")));
        assert!(is_broken(&obligation.late(seconds(300), BUSY, "nobody leads")));
        assert!(is_broken(&obligation.failed(seconds(3), IDLE, anyhow!("500"))));
        assert!(!is_broken(&obligation.failed(seconds(3), BUSY, anyhow!("500"))));
        assert!(is_broken(&obligation.failed(Duration::ZERO, BUSY, anyhow!("500"))));
        let file = anyhow::Error::from(std::io::Error::other("no space")).context("a file");
        assert!(!is_broken(&obligation.failed(Duration::ZERO, IDLE, file)));
        assert!(is_broken(&obligation.allow_no_excuse().late(seconds(9), BUSY, "nobody leads")));
    }

    /// A failure remains one with more context, and names its promise.
    #[test]
    fn a_failure_names_its_promise() {
        let failed: Result<()> = Err(Failure::new(Promise::G11, "a change is finished", "503").into());
        let error = failed.context("the way back").expect_err("it failed");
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

    /// Nothing is owed if it is seen or done in time.
    #[tokio::test]
    async fn obligations_done_in_time_pass() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut looks = 0;
        let seen = obligation(directory.path()).until(|| {
            looks += 1;
            let found = if looks > 2 { Ok(looks) } else { Err(anyhow!("not yet")) };
            async move { found }
        });
        assert_eq!(seen.await.expect("seen"), 3);
        assert_eq!(obligation(directory.path()).finish(async { Ok(7) }).await.expect("done"), 7);
        let refused = obligation(directory.path()).finish(async { Err::<(), _>(anyhow!("409")) }).await;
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
