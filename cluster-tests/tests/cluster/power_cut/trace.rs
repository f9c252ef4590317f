//! [`Tracer`]: records the steps of a program on its disk, and holds the program after a chosen one. The fault shim
//! reports the steps from inside the program.

use std::fmt;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use anyhow::{Result, bail, ensure};
use cluster_tests::wait::until;
use regex::Regex;
use tokio::sync::Notify;
use wildmatch::WildMatch;

use super::disk::Journal;

/// The parts of a name that differ between runs: checksums, IDs and numbers.
static VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("[0-9a-f][0-9a-f-]{31,}|[0-9]+").expect("the pattern is valid"));

/// One step, in a form that names the same step in another run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// The kind, the path and the thread, such as `delete data/log/#.sst by log-writer`.
    pub(super) what: String,
    /// How many such steps came before.
    pub(super) repetition: usize,
}

impl Step {
    pub(super) fn matches(&self, pattern: &str) -> bool {
        WildMatch::new(pattern).matches(&self.what)
    }

    /// Returns the worst that a power cut after this step can keep. A step that is no sync changes the disk only if
    /// the journal happens to be committed; without that, the cut is the same as the one after the previous sync.
    pub(super) fn journal(&self) -> Journal {
        if self.matches("sync *") { Journal::Dropped } else { Journal::Committed }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.what, self.repetition + 1)
    }
}

/// A planted bug: once a step has matched `after`, the syncs that match `skipped` do nothing.
#[derive(Clone, Copy, Debug)]
pub(super) struct SkippedSyncs {
    pub(super) after: &'static str,
    pub(super) skipped: &'static str,
}

#[derive(Debug, Default)]
struct Trace {
    /// The root of the disk whose steps are recorded.
    disk: Option<PathBuf>,
    steps: Vec<Step>,
    target: Option<Step>,
    bug: Option<SkippedSyncs>,
    /// The thread that has reached the target, and those that have finished a step since. Each waits for its answer.
    held: Vec<UnixStream>,
}

#[derive(Debug, Default)]
pub(super) struct Tracer {
    trace: Mutex<Trace>,
    reached: Notify,
}

impl Tracer {
    /// Answers the reports at `socket` for as long as the test runs.
    pub(super) fn listen(socket: &Path) -> Result<Arc<Self>> {
        let listener = UnixListener::bind(socket)?;
        let tracer = Arc::new(Self::default());

        let answering = Arc::clone(&tracer);
        std::thread::spawn(move || {
            for program in listener.incoming().flatten() {
                // A report is incomplete only if its program was killed meanwhile.
                drop(answering.answer(program));
            }
        });
        Ok(tracer)
    }

    fn lock(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock().expect("no holder panics")
    }

    /// Forgets the last run, lets its threads go, and sets what the next one is to do.
    pub(super) fn reset(&self, target: Option<Step>, bug: Option<SkippedSyncs>) {
        *self.lock() = Trace { target, bug, ..Trace::default() };
    }

    /// Records the steps on a disk from now on.
    pub(super) fn begin(&self, disk: &Path) {
        self.lock().disk = Some(disk.to_owned());
    }

    pub(super) fn steps(&self) -> Vec<Step> {
        self.lock().steps.clone()
    }

    pub(super) fn has_seen(&self, pattern: &str) -> bool {
        self.lock().steps.iter().any(|step| step.matches(pattern))
    }

    pub(super) async fn wait_for(&self, pattern: &str) -> Result<()> {
        until(&format!("the step '{pattern}'"), || async {
            ensure!(self.has_seen(pattern), "the last is {:?}", self.lock().steps.last());
            Ok(())
        })
        .await
    }

    pub(super) fn has_reached_target(&self) -> bool {
        !self.lock().held.is_empty()
    }

    pub(super) async fn wait_for_target(&self) {
        while !self.has_reached_target() {
            self.reached.notified().await;
        }
    }

    /// Handles one report. The reporting thread goes on when the connection is closed.
    fn answer(&self, mut program: UnixStream) -> Result<()> {
        let mut report = String::new();
        program.read_to_string(&mut report)?;
        let (kind, path, thread) = resolve(&report)?;

        let mut trace = self.lock();
        let Some(path) = trace.disk.as_ref().and_then(|disk| path.strip_prefix(disk).ok()) else { return Ok(()) };
        let place = VARIABLE.replace_all(&format!("{} by {thread}", path.display()), "#").into_owned();

        if kind == "skip-sync?" {
            let is_planted = |bug: &SkippedSyncs| trace.steps.iter().any(|step| step.matches(bug.after));
            if trace.bug.filter(is_planted).is_some_and(|bug| WildMatch::new(bug.skipped).matches(&place)) {
                program.write_all(b"y")?;
            }
            return Ok(());
        }

        let what = format!("{kind} {place}");
        let step = Step { repetition: trace.steps.iter().filter(|step| step.what == what).count(), what };
        if !trace.held.is_empty() || trace.target.as_ref() == Some(&step) {
            trace.held.push(program);
            self.reached.notify_one();
        }
        trace.steps.push(step);
        Ok(())
    }
}

/// Returns the kind, the absolute path and the name of the thread in a report. That thread is still waiting.
fn resolve(report: &str) -> Result<(&str, PathBuf, String)> {
    let parts: Vec<&str> = report.splitn(4, ' ').collect();
    let [kind, thread, descriptor, path] = parts[..] else { bail!("a report has four parts") };

    let base = if descriptor.starts_with('-') { "cwd".to_owned() } else { format!("fd/{descriptor}") };
    let path = std::fs::read_link(format!("/proc/{thread}/{base}"))?.join(path).components().collect();
    let name = std::fs::read_to_string(format!("/proc/{thread}/comm"))?;
    Ok((kind, path, name.trim_end().to_owned()))
}
