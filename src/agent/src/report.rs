//! Reports the status of a pod to the control plane.

use std::net::IpAddr;

use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::{debug, warn};

use crate::assignment::Assignment;
use crate::client::RetryBackoff;
use crate::clock;
use crate::session::{Session, SessionError};
use crate::status::{self, Observation, Progress, Report, Reported};

/// Reports every change of a pod until it has stopped or the node is removed.
pub(crate) async fn run(
    session: Session,
    mut assignment: watch::Receiver<Assignment>,
    mut observed: watch::Receiver<Observation>,
    node: IpAddr,
) {
    let mut sent: Option<Report> = None;
    let mut reported = Reported::of(&assignment.borrow().pod);
    let mut backoff = RetryBackoff::default();
    loop {
        let seen = observed.borrow_and_update().clone();
        let Assignment { placement_id, pod, materials, terminating, .. } = assignment.borrow_and_update().clone();
        let now = clock::to_seconds(clock::now());
        let report = status::report(&pod, &seen, node, &reported, &now);
        reported.update(&report);
        let is_last = seen.progress == Progress::Stopped;
        // The control plane deletes a terminating pod when it is reported as ended. So wait until all containers have
        // stopped.
        let too_early = terminating && !is_last && report.has_ended();
        // After a restart, the agent does not know the conditions of readiness gates until the control plane sends
        // them.
        let gates_unknown = materials.is_none() && !pod.spec.readiness_gates.is_empty();
        if is_last || (!too_early && !gates_unknown && sent.as_ref() != Some(&report)) {
            match session.report(&placement_id, body(&report)).await {
                Ok(()) => backoff.reset(),
                Err(SessionError::Removed) => return,
                // The pod was deleted or is on another node.
                Err(SessionError::Refused { status: 404, .. }) => {
                    debug!(placement = %placement_id, "the placement no longer exists on this node");
                }
                Err(SessionError::Refused { status, message }) => {
                    warn!(placement = %placement_id, status, %message, "report refused");
                }
                Err(SessionError::Unavailable(reason)) => {
                    debug!(placement = %placement_id, %reason, "cannot send a report yet: retrying");
                    backoff.wait().await;
                    continue;
                }
            }
            sent = Some(report);
        }
        if is_last {
            return;
        }
        tokio::select! {
            changed = observed.changed() => if changed.is_err() { return; },
            // The conditions of readiness gates may have changed.
            () = assignment_changed(&mut assignment) => {}
        }
    }
}

/// Never completes once the sender is dropped: the last report is still to be sent then.
async fn assignment_changed(assignment: &mut watch::Receiver<Assignment>) {
    if assignment.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn body(report: &Report) -> Value {
    json!({
        "state": report.state,
        "container_id": report.container_id,
        "message": report.message,
        "pod_status": report.pod_status,
    })
}
