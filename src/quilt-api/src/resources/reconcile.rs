//! `/api/clusters/{c}/reconcile`: has the leader run the controllers and the scheduler of the cluster now.

use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::leader::request_leader;
use quilt_proto::leader_service::ReconcileRequest;

use crate::request::call::Call;
use crate::response::refuse;
use crate::response::reply::Reply;

pub(crate) async fn run(call: &Call<'_>, cluster: &str) -> Result<Reply, Problem> {
    call.read(|view| call.tenant_cluster(view, cluster).map(|_| ())).await?;

    let request = ReconcileRequest { cluster: cluster.to_owned() };
    match request_leader(call.replica(), &request, call.remaining()).await {
        Ok(_) => Ok(Reply::success()),
        Err(error) => Err(refuse::leader_failed(error)),
    }
}
