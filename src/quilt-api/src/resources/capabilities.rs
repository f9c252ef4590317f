//! `/api/clusters/{c}/capabilities`: what this server can do.

use quilt_api_types::clusters::{Capabilities, Versions};
use quilt_kube_api::http::problem::Problem;

use crate::request::call::Call;
use crate::response::reply::Reply;

/// Each capability, and whether this server has it.
const CAPABILITIES: [(&str, bool); 15] = [
    ("workloads", true),
    ("placements", true),
    ("drain", true),
    ("reconcile", true),
    ("join_tokens", true),
    ("peers", true),
    ("k8s_validate", true),
    ("k8s_diff", true),
    ("k8s_apply", true),
    ("k8s_export", true),
    ("k8s_prune", true),
    ("kubernetes_api", true),
    ("gpu_scheduling", true),
    ("idempotency_keys", true),
    ("stale_reads", true),
];

/// The version that the Kubernetes API reports.
const KUBERNETES_VERSION: &str = "1.36";

pub(crate) async fn get(call: &Call<'_>, version: &str, cluster: &str) -> Result<Reply, Problem> {
    call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;
        let metadata = Versions {
            version: version.to_owned(),
            kubernetes_version: KUBERNETES_VERSION.to_owned(),
            kubernetes_path: format!("/clusters/{}", entry.cluster.id),
        };
        let capabilities = CAPABILITIES.map(|(name, present)| (name.to_owned(), present)).into();
        Ok(Reply::ok(&Capabilities { cluster_id: entry.cluster.id, capabilities, metadata }))
    })
    .await
}
