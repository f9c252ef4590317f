//! The names of k3s that quiltd acts on, so that the manifests of a k3s cluster keep their meaning.

/// Label of a Node. Once any node has it, only the nodes on which it is `true` serve load balancers.
pub const ENABLE_LB: &str = "svccontroller.k3s.cattle.io/enablelb";
/// Label of a Service and of Nodes: the load balancer is served by those nodes with [`ENABLE_LB`] that have the same value.
pub const LB_POOL: &str = "svccontroller.k3s.cattle.io/lbpool";

/// The name of Rancher's local-path-provisioner in a StorageClass. The built-in provisioner serves such a class in a
/// cluster that does not run that program.
pub const LOCAL_PATH: &str = "rancher.io/local-path";
/// The label by which a Helm chart names its application.
pub const APPLICATION_NAME: &str = "app.kubernetes.io/name";

/// Whether a Deployment is Rancher's local-path-provisioner, as its manifest or its Helm chart installs it.
/// `application` is the Deployment's label [`APPLICATION_NAME`].
#[must_use]
pub fn is_local_path_provisioner(deployment: &str, application: Option<&str>) -> bool {
    const NAME: &str = "local-path-provisioner";
    deployment.contains(NAME) || application == Some(NAME)
}
