//! Lets an agent learn that its node was removed. A control plane sends its own id when it accepts the node's token,
//! and again when it refuses that token. The agent takes a 401 for the removal of its node only if the 401 comes from
//! the control plane that has accepted the token before.

use quilt_api_types::agents::UnknownNode;
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::Api;
use quilt_kube_api::access::authn::secret::Digest;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::directory;
use quilt_proto::ClusterId;
use serde_json::json;

use crate::response::refuse;

const ID_DIGITS: usize = 16;

/// Returns the id by which nodes know this control plane. The id changes with a restore from a backup, and when the
/// control plane starts with an empty state but the same certificates. In both cases the state can lack nodes that were
/// never removed, and the new id keeps their agents from taking the 401 for a removal.
pub(crate) fn identify_control_plane(api: &Api) -> Option<String> {
    let built_in = directory::find(&api.replica.own_view(), ClusterId::built_in().as_str()).ok()??;
    let digest = Digest::from_plain(&format!("{} {}", api.id_and_epoch, built_in.cluster.created_at));
    Some(digest.as_str()[..ID_DIGITS].to_owned())
}

/// Returns the 401 for a node token. Besides the control plane's id, its details only repeat values from the request,
/// and so do not reveal which clusters and nodes exist.
pub(crate) fn refuse_node(api: &Api, cluster: &str, node: &str, token: &Digest) -> Problem {
    let Some(control_plane) = identify_control_plane(api) else { return refuse::unauthorized() };

    let statement = UnknownNode {
        control_plane,
        cluster_id: cluster.to_owned(),
        node_id: node.to_owned(),
        token_sha256: token.as_str().to_owned(),
    };
    refuse::unauthorized().details(ErrorDetails::new("node", &[]).received(json!(statement)))
}
