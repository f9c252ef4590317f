//! The flag `--wait`: waits until the replicas of a workload run, or until a drained node has no Pods left. Each wait
//! ends on a failure or after a time limit.
//!
//! A *workload* is the Quilt API's object that runs the same container several times. Each of these *replicas* is a
//! Pod, which that API shows as a *placement*.

use std::collections::HashSet;
use std::time::Duration;

use quilt_api_types::Verbatim;
use quilt_api_types::nodes::Node;
use quilt_api_types::workloads::{PlacementState, Workload, WorkloadStatus};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_values::{field, phase, well_known};
use serde_json::Value;

use crate::follow::Follower;
use crate::listing;
use crate::placement::Placements;
use crate::scope::{TenantCluster, items};

/// How long all replicas of the workload must have run, because even a container that fails at once runs for a moment.
const RUNS_FOR: Duration = Duration::from_secs(1);
/// How long a replica may be down before the wait fails. An agent restarts containers, and a container that waits for
/// another may need a restart.
const DOWN_FOR: Duration = Duration::from_secs(5);

/// How long to look for the reason why a workload does not run, after the wait has timed out.
const REASON_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// Replicas are still pending or starting.
    Starts,
    /// All replicas run.
    Runs,
    /// At least one replica has failed, or ended successfully, which a workload should not do.
    IsDown,
}

impl Progress {
    /// Returns the progress of a workload since it got `generation`.
    fn from_status(status: &WorkloadStatus, generation: u64) -> Self {
        if status.observed_generation < generation {
            Self::Starts
        } else if status.running == status.replicas {
            Self::Runs
        } else if status.pending + status.assigned + status.running < status.replicas {
            Self::IsDown
        } else {
            Self::Starts
        }
    }
}

/// Waits until all replicas of a workload run with the spec that it has now, and returns it.
pub(crate) async fn wait_running(
    cluster: &TenantCluster,
    workload: &Workload,
    timeout: Duration,
) -> anyhow::Result<Verbatim<Workload>> {
    let Workload { id, name, generation, .. } = workload;
    if let Ok(result) = tokio::time::timeout(timeout, follow_workload(cluster, id, *generation)).await {
        return result;
    }

    let reason = describe_first(cluster, id, |state| state != PlacementState::Running);
    let reason = match tokio::time::timeout(REASON_MAX, reason).await {
        Ok(reason) => reason?,
        Err(_) => "no replica of the control plane answers".to_owned(),
    };
    let failure = Failure::TimedOut(format!("workload '{name}' does not run after {}: {reason}", seconds(timeout)));
    Err(hinted(failure, format!("see quiltd workload get {name}; to wait longer, use --wait-timeout")))
}

async fn follow_workload(cluster: &TenantCluster, id: &str, generation: u64) -> anyhow::Result<Verbatim<Workload>> {
    let route = format!("workloads/{id}");
    let pods = format!("api/v1/pods?labelSelector={}%3D{id}", well_known::WORKLOAD);
    let mut follower = Follower::new(cluster, cluster.route(&route), &[&pods, "apis/quilt.sh/v1/workloads"])?;
    let mut reported = String::new();

    loop {
        let Workload { status, .. } = follower.next().await?;
        let progress = Progress::from_status(&status, generation);
        let report = format!("{} of {} replicas run", status.running, status.replicas);
        if report != reported {
            output::note(&report);
            reported = report;
        }

        // Until a replica with the new spec has a node, the workload's status shows the old replica, so the Pods are
        // checked too.
        if progress == Progress::Starts || are_replaced(&cluster.metadata(&pods).await?) {
            continue;
        }

        tokio::time::sleep(if progress == Progress::Runs { RUNS_FOR } else { DOWN_FOR }).await;
        let workload: Verbatim<Workload> = cluster.get(&route).await?;
        match (progress, Progress::from_status(&workload.status, generation)) {
            (Progress::Runs, Progress::Runs) => return Ok(workload),
            (Progress::IsDown, Progress::IsDown) => {
                let reason = describe_first(cluster, id, PlacementState::is_end).await?;
                let hint = "correct the workload with quiltd workload update, or delete it";
                return Err(hinted(anyhow::anyhow!("{reason}"), hint));
            }
            // The progress has changed during the pause. That change also wakes the watches of `follower`, so the next
            // read comes at once.
            _ => {}
        }
    }
}

/// Whether the Pods of a workload are being replaced: they have different specs, or one of them is to take the place of
/// another one that still runs.
fn are_replaced(pods: &[Value]) -> bool {
    let live = || pods.iter().filter(|pod| pod["deletionTimestamp"].is_null());
    let uids: HashSet<&str> = live().filter_map(|pod| pod["uid"].as_str()).collect();
    let annotations = |name: &'static str| live().filter_map(move |pod| field::text(pod, &["annotations", name]));
    let specs: HashSet<&str> = annotations(well_known::SPEC_HASH).collect();
    specs.len() > 1 || annotations(well_known::REPLACES).any(|uid| uids.contains(uid))
}

/// Describes the first placement of a workload in a wanted state.
async fn describe_first(
    cluster: &TenantCluster,
    workload: &str,
    is_wanted: fn(PlacementState) -> bool,
) -> anyhow::Result<String> {
    let mut placements = Placements::of_workload(workload);
    let list = listing::fetch(cluster, &mut placements).await?;
    let Some(placement) = list.iter().find(|placement| is_wanted(placement.state)) else {
        return Ok("its replicas change all the time".into());
    };

    let node = placement.node_id.as_ref().map(|id| format!(" on node '{}'", placements.known(id))).unwrap_or_default();
    let message = placement.message.as_ref().filter(|message| !message.is_empty());
    let message = message.map(|message| format!(": {message}")).unwrap_or_default();
    let state = match placement.state {
        PlacementState::Failed => "has failed".to_owned(),
        PlacementState::Stopped => "has ended".to_owned(),
        state => format!("is {state}"),
    };
    Ok(format!("placement {}{node} {state}{message}", placements.name(placement)))
}

/// Waits until no container is left on any of the nodes.
pub(crate) async fn wait_drained(
    cluster: &TenantCluster,
    nodes: &[Verbatim<Node>],
    timeout: Duration,
) -> anyhow::Result<()> {
    let objects = cluster.metadata("api/v1/nodes").await?;
    let end = tokio::time::Instant::now() + timeout;
    for node in nodes {
        let name = &node.name;
        // A node that is gone has no containers.
        let Some(object) = objects.iter().find(|object| object["uid"] == node.id) else { continue };
        let host = field::text_or_empty(object, &["name"]);

        let mut left = Vec::new();
        let waiting = follow_pods(cluster, host, &mut left);
        let Ok(result) = tokio::time::timeout_at(end, waiting).await else {
            let failure = Failure::TimedOut(format!(
                "node '{name}' still has {} after {}: {}",
                counted(left.len()),
                seconds(timeout),
                left.join(", ")
            ));
            let hint = "they stay until another node has room for them: see quiltd node list and quiltd placement list";
            return Err(hinted(failure, hint));
        };
        result?;
        output::note(&format!("node '{name}' is empty"));
    }
    Ok(())
}

/// Waits until a node has no Pods, and keeps the names of the remaining ones in `left`. Pods are counted rather than
/// placements, because a Pod that is being stopped is no longer listed as a placement.
async fn follow_pods(cluster: &TenantCluster, node: &str, left: &mut Vec<String>) -> anyhow::Result<()> {
    let pods = format!("api/v1/pods?fieldSelector=spec.nodeName%3D{node}");
    let mut follower = Follower::new(cluster, cluster.kubernetes(&pods), &[&pods])?;
    loop {
        let before = left.len();
        *left = running(&items(follower.next().await?, "items")?);
        if left.is_empty() {
            return Ok(());
        }
        if left.len() != before {
            output::note(&format!("{} left", counted(left.len())));
        }
    }
}

/// The names of the Pods that have not ended and do not stay on a drained node.
fn running(pods: &[Value]) -> Vec<String> {
    // Pods of a DaemonSet or of the Node itself stay, because their owner would create them on the same node again.
    let stays = |pod: &Value| {
        let is_of_node = |owner: &Value| ["DaemonSet", "Node"].iter().any(|kind| owner["kind"] == *kind);
        let mut owners = field::items(pod, &["metadata", "ownerReferences"]).iter();
        owners.any(|owner| owner["controller"] == true && is_of_node(owner))
    };

    let name = |pod: &Value| field::text_or_empty(pod, &["metadata", "name"]).to_owned();
    pods.iter().filter(|pod| !phase::has_ended(pod) && !stays(pod)).map(name).collect()
}

fn counted(pods: usize) -> String {
    format!("{pods} pod{}", if pods == 1 { "" } else { "s" })
}

fn seconds(time: Duration) -> String {
    quilt_objects::views::table::duration_text(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn progress_counts_the_present_generation() {
        let of = |generation: u64, [pending, assigned, running, failed]: [u64; 4]| {
            let status = WorkloadStatus { replicas: 3, pending, assigned, running, failed, observed_generation: 2 };
            Progress::from_status(&status, generation)
        };

        assert_eq!(of(2, [0, 0, 3, 0]), Progress::Runs);
        assert_eq!(of(3, [0, 0, 3, 0]), Progress::Starts, "it runs with the old spec");
        assert_eq!(of(2, [1, 1, 1, 0]), Progress::Starts);
        assert_eq!(of(2, [1, 0, 1, 1]), Progress::IsDown);
        assert_eq!(of(2, [0, 0, 2, 0]), Progress::IsDown, "one has ended");
    }

    #[test]
    fn a_replacement_is_noticed_while_the_old_pod_lives() {
        let old = json!({"uid": "1", "name": "a"});
        let new = json!({"uid": "2", "name": "b", "annotations": {"quilt.sh/replaces": "1"}});
        let ending = json!({"uid": "1", "name": "a", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert!(are_replaced(&[old.clone(), new.clone()]));
        assert!(!are_replaced(&[ending, new.clone()]));
        assert!(!are_replaced(&[new]));
        assert!(!are_replaced(&[old]));

        let pod = |hash: &str| json!({"uid": hash, "annotations": {"quilt.sh/spec-hash": hash}});
        assert!(are_replaced(&[pod("1"), pod("2")]));
        assert!(!are_replaced(&[pod("1"), pod("1")]));
    }

    #[test]
    fn ended_pods_do_not_count() {
        let pod = |name: &str, phase: &str| json!({"metadata": {"name": name}, "status": {"phase": phase}});
        assert_eq!(running(&[pod("a", "Running"), pod("b", "Succeeded"), pod("c", "Pending")]), ["a", "c"]);
    }

    /// A drain leaves the Pods of DaemonSets where they are, so the wait ignores them.
    #[test]
    fn pods_that_belong_to_the_node_do_not_count() {
        let pod = |kind: &str| {
            let owner = json!({"kind": kind, "controller": true});
            json!({"metadata": {"name": kind, "ownerReferences": [owner]}, "status": {"phase": "Running"}})
        };
        assert_eq!(running(&[pod("DaemonSet"), pod("ReplicaSet"), pod("Node")]), ["ReplicaSet"]);
    }
}
