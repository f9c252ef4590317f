//! Warnings about valid objects that have no effect in their cluster.

use quilt_api_types::dns::{self, DnsSettings};
use quilt_objects::admission::warning::Topic;
use quilt_objects::admission::{Host, Resource};
use quilt_proto::Key;
use quilt_values::field;
use serde_json::Value;

pub(super) fn warn_of_no_effect<H: Host>(host: &H, key: &Key, object: &Value) -> Result<(), H::Error> {
    let parts = key.parts();
    let warnings = match (parts.group, parts.resource) {
        ("", "configmaps") if (parts.namespace, parts.name) == dns::CONFIG_MAP => DnsSettings::read(object).1,
        ("networking.k8s.io", "ingresses") => Vec::from_iter(check_ingress(host, object)?),
        _ => Vec::new(),
    };
    warnings.into_iter().for_each(|warning| host.warn(Topic::NoEffect, warning));
    Ok(())
}

/// A controller shows itself by an IngressClass, or by the address that it has given the Ingress.
fn check_ingress<H: Host>(host: &H, ingress: &Value) -> Result<Option<String>, H::Error> {
    const CLASSES: Resource<'_> = Resource::new("networking.k8s.io", "ingressclasses");
    if !field::items(ingress, &["status", "loadBalancer", "ingress"]).is_empty() {
        return Ok(None);
    }
    let class = field::text(ingress, &["spec", "ingressClassName"]);
    let why = match class {
        _ if host.list_first(CLASSES, "", 1)?.1 == 0 => {
            "this cluster has no IngressClass; to get one, run: quiltd addon enable traefik".to_owned()
        }
        Some(class) if host.get(CLASSES, "", class)?.is_none() => {
            format!("there is no IngressClass {class:?}; see: kubectl get ingressclass")
        }
        _ => return Ok(None),
    };
    Ok(Some(format!("the Ingress has no effect until a controller takes it, and {why}")))
}
