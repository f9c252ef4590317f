//! `GET .../allocation`: the subnet of the node, and its network settings.

use quilt_kube_api::http::problem::Problem;

use super::removal::identify_control_plane;
use crate::call::Call;
use crate::reply::Reply;
use crate::view::node as view_of;

pub(crate) async fn get(call: &Call<'_>, cluster: &str, node: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        let agent = call.agent(view, cluster, node)?;
        let allocation = view_of::allocation(&agent.entry.cluster.id, &agent.node);
        Ok(Reply::ok(&allocation).with_control_plane(identify_control_plane(call.api)))
    })
    .await
}
