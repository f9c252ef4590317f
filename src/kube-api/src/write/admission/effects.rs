//! Warnings about valid objects that have no effect in their cluster.

use quilt_api_types::dns::{self, DnsSettings};
use quilt_objects::admission::warning::Topic;
use quilt_objects::admission::{Host, Resource};
use quilt_proto::Key;
use serde_json::Value;

pub(super) fn warn_of_no_effect<H: Host>(host: &H, key: &Key, object: &Value) -> Result<(), H::Error> {
    let parts = key.parts();
    let warnings = match (parts.group, parts.resource) {
        ("", "configmaps") if (parts.namespace, parts.name) == dns::CONFIG_MAP => DnsSettings::read(object).1,
        _ => Vec::new(),
    };
    warnings.into_iter().for_each(|warning| host.warn(Topic::NoEffect, warning));
    Ok(())
}
