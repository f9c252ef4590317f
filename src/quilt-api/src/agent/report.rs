//! `POST .../placements/{p}/report`: an agent reports the state of a *placement*, one of the Pods on its node. The
//! report goes into the Pod's status. A report that a terminating Pod has ended removes the Pod.

use quilt_api_types::agents::PlacementReport;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::{PODS, StoredObject};
use quilt_kube_api::write::admission::Part;
use quilt_kube_api::write::delete::DeleteOptions;
use quilt_raft::View;
use serde_json::{Map, Value};

use super::AgentState;
use super::assignments::{BoundPod, find};
use crate::request::call::{Agent, Call};
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::resources::view::placement::{Report, parse_state};
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

/// The maximum length of a report's `message`, and of its `container_id`.
const TEXT_BYTES_MAX: usize = 32 << 10;

pub(crate) async fn report(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    placement: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(|_| ())).await?;
    call.build_index(&agents.bound, cluster, node).await?;
    let PlacementReport { state: word, container_id, message, pod_status, usage: _ } = fields::read(body)?;

    let now = call.attempts.now().rfc3339();
    let find_pod = |view: &View, agent: &Agent| {
        let found = find(&agents.bound, view, cluster, &agent.node, placement)?;
        found.ok_or_else(|| refuse::not_found("placement"))
    };
    let target = |agent: &Agent, pod: &StoredObject| {
        ObjectTarget::new(call, agent.authorized(), PODS.kind(), pod.namespace(), pod.name())
    };

    let written = call
        .write(|view| {
            let agent = call.agent(view, cluster, node)?;
            let BoundPod { pod, terminating, .. } = find_pod(view, &agent)?;
            let report = Report {
                state: parse_state(&word)?,
                container_id: container_id.as_deref(),
                message: message.as_deref(),
                pod_status: pod_status.as_ref(),
            };
            report.check(terminating)?;

            for (field, text) in [("container_id", &container_id), ("message", &message)] {
                if let Some(text) = text.as_ref().filter(|text| text.len() > TEXT_BYTES_MAX) {
                    let range = format!("at most {TEXT_BYTES_MAX} bytes");
                    let message = format!("{field} must have {range}");
                    return Err(refuse::invalid(field, message, &[&range], clip(text)));
                }
            }

            let ends = terminating && report.state.is_end();
            if ends && !pod.has_finalizers() {
                // Delete the Pod without writing its status. Its workload has a replacement for it already, or no
                // longer needs one.
                let plan = target(&agent, &pod).delete(view, &DeleteOptions::ended(pod.uid()))?;
                return call.record_reply(plan.map(|()| AfterEnd::Nothing), |_| Reply::success());
            }

            let apply = |pod: &mut Value| {
                report.apply(pod, &now);
                Ok(())
            };
            let plan = target(&agent, &pod).update(view, Part::Status, apply)?;
            let plan = plan.map(|_| if ends { AfterEnd::Delete } else { AfterEnd::Nothing });
            call.record_reply(plan, |_| Reply::success())
        })
        .await?;

    if written.answer == AfterEnd::Delete {
        // The Pod has finalizers, whose controllers may need its final status. So the status was written first, and the
        // Pod is deleted only now. It disappears when its last finalizer is removed.
        call.write_plain(|view| {
            let agent = call.agent(view, cluster, node)?;
            let BoundPod { pod, .. } = find_pod(view, &agent)?;
            target(&agent, &pod).delete(view, &DeleteOptions::ended(pod.uid()))
        })
        .await?;
    }

    Ok(Reply::success())
}

/// What remains to be done after the report is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterEnd {
    Nothing,
    /// Delete the Pod, which has terminated.
    Delete,
}
