//! Watches the threads of a replica from a thread that never touches the disk.
//!
//! The Raft thread applies small entries and asks for free space, so it hangs when the disk does. All other health
//! checks run on the Raft thread, and would then keep their last result.
//!
//! Time is counted in *steps* of one second.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;

use crate::base::error::StopReason;
use crate::base::host::{Handle, JoinHandle, until_next_check};
use crate::base::types::TypeConfig;
use crate::request::contact::{Contact, Health, STEP, STEPS};

/// Gives a runtime an empty task once a step, and counts the steps for which that task has not run.
struct Probe {
    runtime: Handle,
    task: JoinHandle<()>,
    missed: u32,
}

impl Probe {
    fn start(runtime: Handle) -> Self {
        Self { task: runtime.spawn(async {}), runtime, missed: 0 }
    }

    fn count_missed_steps(&mut self) -> u32 {
        if futures::FutureExt::now_or_never(&mut self.task).is_some() {
            self.task = self.runtime.spawn(async {});
            self.missed = 0;
        } else {
            self.missed = self.missed.saturating_add(1);
        }
        self.missed
    }
}

/// Watches until the Raft thread has not run for `limit`. A suspension of the whole process counts as one step.
pub(crate) async fn watch_threads(raft: Handle, api: Handle, health: Arc<Health>, limit: Duration) -> StopReason {
    let mut raft = Probe::start(raft);
    let mut api = Probe::start(api);
    loop {
        TypeConfig::sleep(until_next_check(STEP)).await;

        // If the threads that serve clients hang, only set `api_hangs`, which is reported to peers. This replica need
        // not report itself as not ready: while these threads hang, it answers no readiness probe anyway.
        health.api_hangs.store(api.count_missed_steps() >= STEPS, Ordering::Relaxed);

        let missed = raft.count_missed_steps();
        if missed >= STEPS {
            health.publish(Contact::Hung);
        }
        if STEP * missed >= limit {
            return StopReason::ThreadStalled(limit);
        }
    }
}
