//! `GET .../allocation`: returns to an agent the subnet of its node, and its network settings.

use quilt_kube_api::http::problem::Problem;

use crate::request::call::Call;
use crate::request::removed_node::identify_control_plane;
use crate::resources::view::node as view_of;
use crate::response::reply::Reply;

pub(crate) async fn get(call: &Call<'_>, cluster: &str, node: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        let agent = call.agent(view, cluster, node)?;
        let allocation = view_of::allocation(&agent.entry.cluster.id, &agent.node);
        Ok(Reply::ok(&allocation).with_control_plane(identify_control_plane(call.api)))
    })
    .await
}
