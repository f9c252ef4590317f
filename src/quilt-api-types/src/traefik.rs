//! Which settings the Traefik add-ons have, and which of them a route asks for.

use serde_json::Value;

/// The namespace and name of the DaemonSet of the add-on `traefik`.
pub const PROXY: (&str, &str) = ("kube-system", "traefik");
/// The namespace and name of the Deployment of the add-on `traefik-acme`.
pub const ISSUER: (&str, &str) = ("traefik-acme", "issuer");

const RESOLVER_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.tls.certresolver";

/// Returns the certificate resolver that an Ingress, an IngressRoute or an IngressRouteTCP names.
#[must_use]
pub fn find_resolver(route: &Value) -> Option<&str> {
    let annotation = route["metadata"]["annotations"][RESOLVER_ANNOTATION].as_str();
    route["spec"]["tls"]["certResolver"].as_str().or(annotation).filter(|name| !name.is_empty())
}

/// Whether the Traefik of a workload has this resolver, with a file for its certificates.
#[must_use]
pub fn has_resolver(workload: &Value, name: &str) -> bool {
    has_setting(workload, "CERTIFICATESRESOLVERS", name, "ACME_STORAGE")
}

/// Whether the Traefik of a workload has this entry point.
#[must_use]
pub fn has_entry_point(workload: &Value, name: &str) -> bool {
    has_setting(workload, "ENTRYPOINTS", name, "ADDRESS")
}

fn has_setting(workload: &Value, section: &str, name: &str, key: &str) -> bool {
    // Traefik turns the names of variables into lower case, and splits them at underscores.
    if name.contains(|letter: char| letter.is_ascii_uppercase() || letter == '_') {
        return false;
    }

    let wanted = format!("TRAEFIK_{section}_{name}_{key}");
    let containers = workload["spec"]["template"]["spec"]["containers"].as_array().into_iter().flatten();
    let mut variables = containers.filter_map(|container| container["env"].as_array()).flatten();
    variables.any(|variable| variable["name"].as_str().is_some_and(|name| name.eq_ignore_ascii_case(&wanted)))
}
