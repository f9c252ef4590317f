//! Warnings about valid objects that have no effect in their cluster.

use quilt_api_types::dns::{self, DnsSettings};
use quilt_api_types::traefik::{self, ISSUER, PROXY};
use quilt_objects::admission::warning::Topic;
use quilt_objects::admission::{Host, Resource};
use quilt_proto::Key;
use quilt_values::{field, well_known};
use serde_json::Value;

use super::k3s;

pub(super) fn warn_of_no_effect<H: Host>(
    host: &H,
    key: &Key,
    old: Option<&Value>,
    object: &Value,
) -> Result<(), H::Error> {
    let parts = key.parts();
    let warnings = match (parts.group, parts.resource) {
        ("", "configmaps") if (parts.namespace, parts.name) == dns::CONFIG_MAP => DnsSettings::read(object).1,
        ("networking.k8s.io", "ingresses") => {
            check_ingress(host, object)?.into_iter().chain(check_resolver(host, object)?).collect()
        }
        ("traefik.io", "ingressroutes" | "ingressroutetcps") => Vec::from_iter(check_resolver(host, object)?),
        _ => Vec::new(),
    };

    for warning in warnings.into_iter().chain(k3s::list_warnings(key, old, object)) {
        host.warn(Topic::NoEffect, warning);
    }
    Ok(())
}

/// Returns a warning if no controller seems to serve the Ingress. The signs of a controller are an IngressClass, or an
/// address in the status of the Ingress.
fn check_ingress<H: Host>(host: &H, ingress: &Value) -> Result<Option<String>, H::Error> {
    const CLASSES: Resource<'_> = Resource::new("networking.k8s.io", "ingressclasses");

    if !field::items(ingress, &["status", "loadBalancer", "ingress"]).is_empty() {
        return Ok(None);
    }

    let (_, class_count) = host.list_first(CLASSES, "", 1)?;
    let why = if class_count == 0 {
        "this cluster has no IngressClass; to get one, run: quiltd addon enable traefik".to_owned()
    } else if let Some(class) = field::text(ingress, &["spec", "ingressClassName"])
        && host.get(CLASSES, "", class)?.is_none()
    {
        format!("there is no IngressClass {class:?}; see: kubectl get ingressclass")
    } else {
        return Ok(None);
    };

    Ok(Some(format!("the Ingress has no effect until a controller takes it, and {why}")))
}

/// Returns a warning if a route names a certificate resolver that the add-ons lack. Traefik only logs that. The
/// settings of a Traefik that is not the add-on are unknown, so its routes get no warning.
fn check_resolver<H: Host>(host: &H, route: &Value) -> Result<Option<String>, H::Error> {
    let Some(name) = traefik::find_resolver(route) else { return Ok(None) };
    let Some(proxy) = host.get(Resource::new("apps", "daemonsets"), PROXY.0, PROXY.1)? else { return Ok(None) };
    let application = field::text(&proxy.value, &["metadata", "labels", well_known::APPLICATION]);
    if application != Some("addon-traefik") || traefik::has_resolver(&proxy.value, name) {
        return Ok(None);
    }

    let remedy = match host.get(Resource::new("apps", "deployments"), ISSUER.0, ISSUER.1)? {
        Some(issuer) if traefik::has_resolver(&issuer.value, name) => return Ok(None),
        Some(_) => "name the resolver \"letsencrypt\", or add yours to the Deployment traefik-acme/issuer",
        None => "for the resolver \"letsencrypt\", run: quiltd addon enable traefik-acme",
    };
    Ok(Some(format!("Traefik has no certificate resolver {name:?}, so no certificate is issued or renewed; {remedy}")))
}
