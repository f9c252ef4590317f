//! Writes the audit log to a file, and reloads the audit policy when it changes. `quilt_kube_api::audit` decides which
//! requests are recorded, and hides secrets.

pub mod chain;
mod log_file;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quilt_kube_api::audit::{Audit, Event, Mode, Next, Policy};
use quilt_kube_api::settings::Files;

pub use self::log_file::Limits;
use self::log_file::LogFile;
use crate::exit::{Failure, Hinted};

/// How long the writer waits for an event before it checks that the file still exists.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between attempts to write an event in the mode `BlockingStrict`, in which requests are refused meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The settings of the audit log, from the command line.
#[derive(Clone, Debug)]
pub struct Options {
    pub policy_file: PathBuf,
    pub log: PathBuf,
    pub limits: Limits,
    pub mode: Mode,
}

/// The audit log of a running replica.
pub struct AuditLog {
    pub audit: Arc<Audit>,
    options: Options,
    files: Files,
}

impl AuditLog {
    /// Reads the audit policy. The log file is opened later, by the writer.
    pub fn new(options: &Options) -> anyhow::Result<Self> {
        let mut files = Files::default();
        let policy = read_policy(options, &mut files)
            .map_err(Failure::Usage)
            .hint("correct the file, or start without --audit-policy-file")?;
        Ok(Self { audit: Audit::new(policy, options.mode), options: options.clone(), files })
    }

    /// Returns the function that writes events until [`Audit::close`] is called. That function blocks its thread.
    pub fn writer(&self) -> impl FnOnce() + Send + use<> {
        let audit = Arc::clone(&self.audit);
        let mut file = LogFile::new(self.options.log.clone(), self.options.limits);

        move || {
            let mut cannot_open = prepare(&audit, &mut file, false);
            loop {
                match audit.next(IDLE_TIMEOUT) {
                    Next::Write(event) => write_event(&audit, &mut file, &event),
                    Next::Idle => cannot_open = prepare(&audit, &mut file, cannot_open),
                    Next::Closed => return,
                }
            }
        }
    }

    /// Replaces the policy when its file changes. An invalid policy is logged, and the previous policy stays in force.
    pub async fn follow_policy(mut self) {
        loop {
            self.files.changed().await;
            match read_policy(&self.options, &mut self.files) {
                Ok(policy) => {
                    self.audit.set_policy(policy);
                    tracing::info!("the audit policy has changed");
                }
                Err(problem) => tracing::error!("{problem}; the old policy stays in force"),
            }
        }
    }
}

fn read_policy(options: &Options, files: &mut Files) -> Result<Policy, String> {
    let path = &options.policy_file;
    let text = files.read(path).map_err(|error| format!("cannot use the audit policy: {error}"))?;
    Policy::parse(&text).map_err(|error| format!("the audit policy {} is invalid: {error}", path.display()))
}

/// Opens the log file while no event is waiting, so that a file that cannot be opened is reported as an alarm before an
/// event is lost.
///
/// Returns whether opening has failed; `has_failed` is the result of the previous call.
fn prepare(audit: &Audit, file: &mut LogFile, has_failed: bool) -> bool {
    let opened = file.prepare();
    match &opened {
        Ok(()) if has_failed => audit.written(0),
        Ok(()) => {}
        Err(error) => report_failure(audit, error, false),
    }
    opened.is_err()
}

fn report_failure(audit: &Audit, error: &std::io::Error, is_lost: bool) {
    if audit.alarm().is_none() {
        tracing::error!(%error, "cannot write the audit log");
    }
    audit.failed(error.to_string(), is_lost);
}

fn write_event(audit: &Audit, file: &mut LogFile, event: &Event) {
    loop {
        let lost = audit.lost();
        let error = match file.append(event.render(), lost, event.at_ms()) {
            Ok(()) => return audit.written(lost),
            Err(error) => error,
        };

        // In the strict mode no event may be lost, so the write is retried. Requests are refused meanwhile.
        let retries = audit.mode() == Mode::BlockingStrict && !audit.is_closed();
        report_failure(audit, &error, !retries);
        if !retries {
            return;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}
