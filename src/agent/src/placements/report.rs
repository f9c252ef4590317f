//! Reports the status of a pod to the control plane. A report is repeated if the control plane's Pod does not reflect
//! it, for example after the restore of a backup.

use std::net::IpAddr;
use std::time::Duration;

use quilt_api_types::agents::PlacementReport;
use quilt_api_types::workloads::PlacementState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::{Session, SessionError};
use crate::host::clock;
use crate::pod;
use crate::pod::assignment::Assignment;
use crate::supervisor::changed;
use crate::supervisor::observation::{ContainerRecord, Observation, Progress};
use crate::supervisor::status::{self, Report, Reported};

/// How long after a report the control plane's Pod should reflect it, unless the control plane is busy. The time
/// doubles with each repetition.
const REPEAT_AFTER: Duration = Duration::from_secs(3);
const REPEAT_AFTER_MAX: Duration = Duration::from_secs(60);

/// Reports every change of a pod until it has stopped or the node is removed.
pub(crate) async fn run(
    session: Session,
    mut assignment: watch::Receiver<Assignment>,
    mut observed: watch::Receiver<Observation>,
    node: IpAddr,
) {
    let mut sent: Option<Report> = None;
    // The final report of a pod that has run to its end. A later deletion does not change that status.
    let mut finished: Option<Report> = None;
    let mut reported = Reported::from_pod(&assignment.borrow().pod);
    let mut backoff = RetryBackoff::default();
    let mut sent_at = Instant::now();
    let mut repeat_after = REPEAT_AFTER;

    loop {
        let seen = observed.borrow_and_update().clone();
        let current = assignment.borrow_and_update().clone();
        let report = finished.clone().unwrap_or_else(|| build(&current, &seen, node, &reported));
        let Assignment { placement_id, pod, references, terminating, .. } = current;

        if seen.progress.has_finished() && seen.sandbox.is_none() {
            finished = Some(report.clone());
        }
        reported.update(&report);

        let is_last = seen.progress == Progress::Stopped;
        // The control plane deletes a terminating pod when it is reported as ended. So wait until all containers have
        // stopped.
        let too_early = terminating && !is_last && report.has_ended();
        // Do not report a Pod with readiness gates while their conditions are unknown, as they are after a restart of
        // the agent until the control plane sends them.
        let gates_unknown = references.is_none() && !pod.spec.readiness_gates.is_empty();
        if is_last || (!too_early && !gates_unknown && sent.as_ref() != Some(&report)) {
            match session.report(&placement_id, &to_request(&report)).await {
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
            sent_at = Instant::now();
        }

        if is_last {
            return;
        }

        let differs = |sent: &Report| pod::summarize_status(&sent.pod_status) != pod.status;
        let is_missing = references.is_some() && sent.as_ref().is_some_and(differs);
        if !is_missing {
            repeat_after = REPEAT_AFTER;
        }

        tokio::select! {
            () = sleep_until(sent_at + repeat_after), if is_missing => {
                debug!(placement = %placement_id, "the control plane has another status: reporting again");
                sent = None;
                repeat_after = (repeat_after * 2).min(REPEAT_AFTER_MAX);
            }
            result = observed.changed() => if result.is_err() { return; },
            // Build the report again when `assignment` (the control plane's view of the Pod) changes, because the
            // conditions of readiness gates may have changed. A dropped sender must not end this task, which still has
            // to send the last report.
            () = changed(&mut assignment) => {}
        }
    }
}

/// Returns the last report of a pod that has run to its end by itself. `None` for any other pod.
pub(crate) fn build_final(assignment: &Assignment, seen: &Observation, node: IpAddr) -> Option<PlacementReport> {
    if !seen.progress.has_finished() {
        return None;
    }

    let report = build(assignment, seen, node, &Reported::from_pod(&assignment.pod));
    Some(to_request(&report))
}

/// Reports the state of a pod once, and does not retry after a failure.
pub(crate) async fn send_once(session: &Session, assignment: Assignment, seen: Observation, node: IpAddr) {
    let report = build(&assignment, &seen, node, &Reported::from_pod(&assignment.pod));
    if let Err(error) = session.report(&assignment.placement_id, &to_request(&report)).await {
        debug!(placement = %assignment.placement_id, %error, "cannot send the last report");
    }
}

fn build(assignment: &Assignment, seen: &Observation, node: IpAddr, reported: &Reported) -> Report {
    let now = clock::to_seconds(clock::now());
    let mut report = status::report(&assignment.pod, seen, node, reported, &now);
    if let Some(refusal) = &assignment.pending_resize {
        status::add_pending_resize(&mut report, &assignment.pod, refusal, reported, &now);
    }

    // One exited container is enough to make the report say that the pod has ended. For a terminating pod, `run` delays
    // such a report until all containers have stopped, so the Pod would stay ready for its whole grace period.
    // Therefore the pod is reported as running.
    let still_runs = report.pod_status["phase"] == "Running" && seen.records().any(ContainerRecord::is_running);
    if assignment.terminating && report.has_ended() && still_runs {
        report.state = PlacementState::Running;
    }
    report
}

fn to_request(report: &Report) -> PlacementReport {
    PlacementReport {
        state: report.state.to_string(),
        container_id: report.container_id.clone(),
        message: Some(report.message.clone()),
        pod_status: report.pod_status.as_object().cloned(),
        usage: None,
    }
}
