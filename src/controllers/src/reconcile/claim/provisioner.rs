//! Decides whether the built-in provisioner makes the volume of a claim, or another program has to.
//!
//! The built-in provisioner also stands in for Rancher's local-path-provisioner, which k3s includes, unless the cluster
//! runs that program itself.

use quilt_values::k3s::{self, APPLICATION_NAME, LOCAL_PATH};
use quilt_values::volumes::Class;
use quilt_values::well_known::{AGENT, LOCAL_VOLUMES};

use crate::cache::object::Object;
use crate::typed::kind;
use crate::view::{LoadError, View};

/// Whether the built-in provisioner serves a claim of this class. `node` is the node that the claim has so far.
pub(super) fn is_built_in(view: &View<'_>, class: &Class, node: Option<&str>) -> bool {
    if class.provisioner != LOCAL_PATH || !view.settings.k3s_conventions {
        return class.is_local();
    }

    // Only Rancher's program can make a directory on the node of a kubelet.
    let node = node.and_then(|name| view.cluster.node(name));
    let is_kubelet = node.is_some_and(|node| !node.labels.contains_key(AGENT));
    let mut deployments = view.cluster.resource("apps", "deployments", "");
    !is_kubelet && !deployments.any(|deployment| is_rancher_provisioner(deployment))
}

pub(crate) fn is_rancher_provisioner(deployment: &Object) -> bool {
    k3s::is_local_path_provisioner(deployment.name(), deployment.labels.get(APPLICATION_NAME).map(String::as_str))
}

/// Returns advice for a claim that waits for another provisioner, unless a CSIDriver shows that it is installed.
pub(super) fn advise(view: &View<'_>, class: &Class) -> Result<Option<String>, LoadError> {
    let driver = view.load_named::<kind::CsiDriver>("", &class.provisioner)?;
    Ok(driver.is_none().then(|| {
        format!(
            "The provisioner {LOCAL_VOLUMES} is built in: for a directory on a node of quiltd agent, create the claim \
             again with a StorageClass of that provisioner."
        )
    }))
}
