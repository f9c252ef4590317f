//! `/api/clusters/{c}/placements`: lists the placements of a cluster. A *placement* is one replica of a workload,
//! backed by a Pod.

use quilt_kube_api::http::problem::Problem;

use super::projection::Projection;
use crate::request::call::Call;
use crate::response::refuse;
use crate::response::reply::Reply;

pub(crate) async fn list(call: &Call<'_>, cluster: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;
        let placements = Projection::read(view, &entry.cluster.id)?.into_placements();
        Ok(Reply::text(serde_json::to_vec(&placements).map_err(refuse::internal)?.into()))
    })
    .await
}
