//! [`ApiOnly`]: the settings of a control plane that serves only the API, so that tests can use it in place of a
//! kube-apiserver without controllers.

/// With these settings a write does nothing that a controller does in Kubernetes.
///
/// A write assigns no address to a load balancer and no subnet to a Node, puts no token into a Secret, and signs no
/// certificate. Tests do that themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApiOnly {
    /// The plugins of [`ApiOnly::PLUGINS`] that are turned off.
    pub disabled_plugins: Vec<String>,
    /// Whether containers may be privileged.
    pub allow_privileged: bool,
}

impl ApiOnly {
    /// The admission plugins of Kubernetes that can be turned off.
    pub const PLUGINS: [&str; 4] = ["DefaultTolerationSeconds", "PodSecurity", "Priority", "ServiceAccount"];

    pub(crate) fn runs(&self, plugin: &str) -> bool {
        !self.disabled_plugins.iter().any(|disabled| disabled == plugin)
    }
}
