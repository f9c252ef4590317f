//! `/api/clusters/{c}/workloads/{w}/rebalance`: spreads the placements of a workload evenly again after nodes have
//! joined. A *placement* is one replica of the workload, and a *move* puts one on another node.
//!
//! The scheduler counts the necessary moves, and an annotation of the Workload holds the number of moves that are left.
//! The Workload's controller makes one move after the other. Because that number is in the replicated state, the moves
//! continue after a change of the leader.

use quilt_api_types::workloads::Moves;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::WORKLOADS;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::leader::request_leader;
use quilt_kube_api::write::admission::Part;
use quilt_proto::Revision;
use quilt_proto::leader_service::SpreadRequest;
use quilt_raft::View;
use quilt_values::workload_rebalance::{moves_left, set_moves_left};
use serde_json::Value;

use super::workloads::own_or_refuse;
use crate::request::call::Call;
use crate::request::objects::ObjectTarget;
use crate::response::refuse;
use crate::response::reply::Reply;

pub(crate) async fn start(call: &Call<'_>, cluster: &str, id: &str) -> Result<Reply, Problem> {
    let find = |view: &View| {
        let (tenant, entry) = call.tenant_cluster(view, cluster)?;
        let workload = own_or_refuse(call, view, &entry.cluster.id, id)?;
        Ok::<_, Problem>((tenant, entry, workload))
    };

    loop {
        let progress =
            |view: &View| find(view).map(|(_, _, workload)| (workload.revision, moves_left(&workload.value)));
        let (seen, left) = call.read(progress).await?;
        let wanted = count_moves(call, cluster, id, seen).await?;

        let written = call.write(|view| {
            let (tenant, entry, workload) = find(view)?;
            // Start over if the annotation has changed since `left` was read. A move that has begun meanwhile has
            // lowered the annotation, but may still be part of the scheduler's count, so storing that count would make
            // the move twice. Comparing the Workload's revision instead would not work, because the status of a large
            // workload changes all the time.
            if moves_left(&workload.value) != left {
                return Ok(WritePlan::Unchanged(None));
            }

            let target = ObjectTarget::new(
                call,
                tenant.authorized(entry),
                WORKLOADS.kind(),
                workload.namespace(),
                workload.name(),
            );
            let changed = |workload: &mut Value| {
                if wanted > left {
                    set_moves_left(workload, wanted);
                }
                Ok(())
            };
            let plan = target.update(view, Part::Main, changed)?.map(|_| reply(wanted.saturating_sub(left)));
            Ok(call.record_reply(plan, Clone::clone)?.map(Some))
        });

        if let Some(reply) = written.await?.answer {
            return Ok(reply);
        }
    }
}

/// Asks the leader how many placements have to move, in a state that is at least as new as `seen`.
async fn count_moves(call: &Call<'_>, cluster: &str, id: &str, seen: Revision) -> Result<u32, Problem> {
    let request = SpreadRequest { cluster: cluster.to_owned(), workload: id.to_owned(), revision: seen.get() };
    match request_leader(call.replica(), &request, call.remaining()).await {
        Ok(reply) => Ok(reply.moves),
        Err(error) => Err(refuse::leader_failed(error)),
    }
}

fn reply(moved: u32) -> Reply {
    Reply::ok(&Moves { success: true, moved })
}
