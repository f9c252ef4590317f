//! Sends heartbeats to the control plane, which marks the node as not ready without them.
//!
//! The first heartbeat also describes the node, which may have changed since the last run. So does the first one after
//! an interruption, since a backup may have an older description. Others have only the state, the pressure, and what
//! was measured. A change of the first two is sent at once.

mod restart;

use std::time::Duration;

use quilt_types::agents::{Heartbeat, NodeReport};
use quilt_types::nodes::NodeState;
use tokio::sync::watch;
use tracing::{debug, warn};

use crate::client::RetryBackoff;
use crate::eviction::Health;
use crate::join::NodeInfo;
use crate::options::AgentOptions;
use crate::pods::{Pods, changed};
use crate::session::{Session, SessionError};
use crate::trust::Trust;
use crate::usage::UsageMeter;

/// Limits how much the last heartbeat delays the shutdown.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits how much a runtime that hangs delays a heartbeat.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node is removed, or the agent has to restart.
pub(crate) async fn run(
    session: Session,
    node: &NodeInfo,
    pods: &Pods,
    mut health: watch::Receiver<Health>,
    trust: &mut Trust,
    options: &AgentOptions,
) {
    let interval = options.heartbeat;
    let mut restart = restart::Restart::load(options);
    let mut meter = UsageMeter::default();
    let mut described_at = None;
    let mut backoff = RetryBackoff::default();
    loop {
        let now = (session.interruptions(), pods.runtime.version());
        let mut report =
            if described_at.as_ref() == Some(&now) { NodeReport::default() } else { node.report(now.1.clone()) };
        report.metrics = tokio::time::timeout(MEASURE_TIMEOUT, meter.measure(pods)).await.ok().flatten();
        let Health { pressure, is_runtime_down } = health.borrow_and_update().clone();
        report.pressure = pressure;
        let state = if is_runtime_down { NodeState::NotReady } else { NodeState::Ready };
        let reported = restart.as_ref().map(|restart| restart.header.clone());
        let heartbeat = Heartbeat { state: state.to_string(), report };
        match session.heartbeat(&heartbeat, trust.sha256(), reported.as_deref()).await {
            Ok(answer) => {
                described_at = Some(now);
                meter.sent();
                backoff.reset();
                if let Some(ca) = answer.ca_sha256 {
                    trust.follow(&ca).await;
                }
                if let (Some(restart), Some(request)) = (&mut restart, answer.restart) {
                    if restart.accept_request(&request).await {
                        return;
                    }
                    if Some(&restart.header) != reported.as_ref() {
                        continue;
                    }
                }
                let _due = tokio::time::timeout(interval, changed(&mut health)).await;
            }
            Err(SessionError::Removed) => return,
            Err(SessionError::Unavailable(reason)) => {
                debug!(%reason, "cannot send a heartbeat yet: retrying");
                backoff.wait().await;
            }
            Err(SessionError::Refused { status, message }) => {
                warn!(status, %message, "heartbeat refused");
                tokio::time::sleep(interval).await;
            }
        }
    }
}

/// Reports the node as not ready at shutdown, so that the control plane need not wait for missing heartbeats. Best
/// effort.
pub(crate) async fn report_not_ready(session: &Session, trust: &Trust) {
    let body = Heartbeat { state: NodeState::NotReady.to_string(), ..Heartbeat::default() };
    let heartbeat = session.heartbeat(&body, trust.sha256(), None);
    match tokio::time::timeout(LAST_HEARTBEAT_TIMEOUT, heartbeat).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => debug!(%error, "cannot report the node as not ready"),
        Err(_elapsed) => debug!("cannot report the node as not ready in time"),
    }
}
