//! `POST .../events`: an agent reports Kubernetes Events about the Pods of its node. They are sent to the leader, which
//! writes them with low priority.

use quilt_api_types::agents::{Event, Events};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::leader::request_leader;
use quilt_kube_api::store::{NAMESPACES, PODS};
use quilt_proto::leader_service::{EventsRequest, PodEvent};
use quilt_values::event::PendingEvent;
use serde_json::{Map, Value, json};

use crate::request::call::Call;
use crate::request::fields;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

pub(crate) async fn report(
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(|_| ())).await?;
    let Events { events: sent } = fields::read(body)?;

    let mut reported = Vec::with_capacity(sent.len());
    for (index, Event { namespace, name, uid, r#type, reason, message, field_path }) in sent.into_iter().enumerate() {
        let event =
            PodEvent { field_path: field_path.unwrap_or_default(), message, name, namespace, reason, r#type, uid };
        PendingEvent::of_node(&event).map_err(|field| {
            let name = format!("events[{index}].{field}");
            let message = format!("{name} is not a value that agents report in Events");
            let received = clip(json!(event)[field].as_str().unwrap_or_default());
            refuse::invalid(&name, message, &["a value that agents report"], received)
        })?;
        reported.push(event);
    }

    // Ignore Events about Pods of other nodes. If the Pod does not exist any more, accept the Event as long as its
    // namespace exists.
    let known = call.read(|view| {
        let agent = call.agent(view, cluster, node)?;
        let mut known = Vec::with_capacity(reported.len());
        for event in &reported {
            let is_here = match PODS.get(view, cluster, &event.namespace, &event.name)? {
                Some(pod) => pod.uid() == event.uid && pod.text(&["spec", "nodeName"]) == agent.node.name(),
                None => NAMESPACES.get(view, cluster, "", &event.namespace)?.is_some(),
            };
            if is_here {
                known.push(event.clone());
            }
        }
        Ok(known)
    });
    let events = known.await?;
    if events.is_empty() {
        return Ok(Reply::success());
    }

    let request = EventsRequest { cluster: cluster.to_owned(), events };
    match request_leader(call.replica(), &request, call.remaining()).await {
        Ok(_) => Ok(Reply::success()),
        Err(error) => Err(refuse::leader_failed(error)),
    }
}
