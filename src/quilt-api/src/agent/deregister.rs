//! `POST .../deregister`: an agent deletes its own node, with the same effect as when the cluster's owner deletes the
//! node through the Quilt API.

use quilt_kube_api::http::problem::Problem;

use crate::request::call::Call;
use crate::resources::nodes::removal;
use crate::response::reply::Reply;

pub(crate) async fn deregister(call: &Call<'_>, cluster: &str, node: &str) -> Result<Reply, Problem> {
    call.write(|view| {
        let agent = call.agent(view, cluster, node)?;
        call.record_reply(removal(call, view, agent.authorized(), &agent.node)?, |()| Reply::success())
    })
    .await?;
    Ok(Reply::success())
}
