//! Builds a `Kind`, the description from which the API serves objects, for each served version of a
//! CustomResourceDefinition (a *definition*).

use std::sync::{Arc, OnceLock};

use quilt_values::{condition, field, well_known};
use serde_json::Value;

use super::topology;
use crate::codec::prune;
use crate::kinds::crd::structural::Structural;
use crate::kinds::crd::{Conversion, Scale, Version, VersionSchema, Versions, columns};
use crate::kinds::registry::registry;
use crate::kinds::schema::{Gvk, Text};
use crate::kinds::{Generation, Kind, Origin, Scope, Subresource, Verb, api_version, rank_version};

/// The limit on the total size of the copies of the definition's names and conversion settings.
///
/// Each served version gets its own copy. Versions that would exceed the limit are not served, except that the first
/// always is.
const COPIED_BYTES_MAX: usize = 8 << 20;
/// The factor by which short names take more room in memory than in JSON.
const NAMES_WEIGHT: usize = 16;

/// Whether the objects of this `CustomResourceDefinition` are served. Clients can write the condition `Established`, so
/// the condition is ignored if the definition's objects would be stored under the same keys as the control plane's
/// internal data or a built-in kind.
#[must_use]
pub fn is_established(definition: &Value) -> bool {
    let group = field::text_or_empty(definition, &["spec", "group"]);
    let plural = field::text_or_empty(names(definition), &["plural"]);
    condition::is_true(definition, "Established")
        && group != well_known::INTERNAL_GROUP
        && registry().stored(group, plural).is_none()
}

/// Returns the kinds of the served versions, as many as `COPIED_BYTES_MAX` allows, even if the definition is not
/// established.
#[must_use]
pub fn kinds(definition: &Value) -> Vec<Arc<Kind>> {
    let known = Versions::new(versions(definition).iter().map(|version| schema(definition, version)).collect());
    let served = versions(definition).iter().zip(&*known.all).filter(|(version, _)| is_served(version));
    let copied =
        NAMES_WEIGHT * field::size(names(definition)) + field::size(field::at(definition, &["spec", "conversion"]));
    let storage = versions(definition).iter().find(|version| field::flag(version, &["storage"]));
    let is_terminating = condition::is_true(definition, "Terminating");

    served
        .take((COPIED_BYTES_MAX / copied).max(1))
        .map(|(version, schema)| Arc::new(kind(definition, version, schema, &known, storage, is_terminating)))
        .collect()
}

fn is_served(version: &Value) -> bool {
    field::flag(version, &["served"])
}

/// Returns the items of `spec.versions`.
#[must_use]
pub fn versions(definition: &Value) -> &[Value] {
    field::items(definition, &["spec", "versions"])
}

fn schema(definition: &Value, version: &Value) -> VersionSchema {
    let names = names(definition);
    let group = field::text_or_empty(definition, &["spec", "group"]);
    let name = field::text_or_empty(version, &["name"]);

    let mut structural = Structural::parse(field::get(version, &["schema", "openAPIV3Schema"]).unwrap_or(&Value::Null));
    prune::defaults(&mut structural);

    let [kind, list_kind] = ["kind", "listKind"].map(|key| field::text_or_empty(names, &[key]));
    let (types, id) = topology::types(group, name, kind, list_kind, &structural);
    VersionSchema {
        api_version: api_version(group, name),
        structural: Arc::new(structural),
        types: Arc::new(types),
        id,
    }
}

fn kind(
    definition: &Value,
    version: &Value,
    schema: &VersionSchema,
    known: &Versions,
    storage: Option<&Value>,
    is_terminating: bool,
) -> Kind {
    let names = names(definition);
    let text = |key: &str| field::text_or_empty(names, &[key]).to_owned();
    let texts = |key: &str| -> Vec<Text> {
        field::items(names, &[key]).iter().filter_map(Value::as_str).map(|text| Text::from(text.to_owned())).collect()
    };
    let group = field::text_or_empty(definition, &["spec", "group"]);
    let name = field::text_or_empty(version, &["name"]);
    let own = text("kind");
    let list_kind = text("listKind");

    let storage_version = storage.map_or(name, |version| field::text_or_empty(version, &["name"])).to_owned();
    let fields = field::items(version, &["selectableFields"]).iter();
    let fields = fields.filter_map(|field| field::text(field, &["jsonPath"])?.strip_prefix('.'));

    Kind {
        group: group.to_owned().into(),
        version: name.to_owned().into(),
        subresources: subresources(group, name, &own, version),
        kind: own.into(),
        list_kind: list_kind.into(),
        plural: text("plural").into(),
        singular: text("singular").into(),
        short_names: texts("shortNames"),
        categories: texts("categories"),
        scope: match field::text(definition, &["spec", "scope"]) {
            Some("Cluster") => Scope::Cluster,
            _ => Scope::Namespaced,
        },
        verbs: Verb::ALL.to_vec(),
        storage_group: group.to_owned().into(),
        storage_version: storage_version.into(),
        selectable_fields: fields.map(|field| Text::from(field.to_owned())).collect(),
        generation: Generation::Content,
        returns_deleted: false,
        origin: Origin::Custom,
        types: Arc::clone(&schema.types),
        schema: schema.id,
        versions: known.clone(),
        custom: Some(Arc::new(Version {
            schema: Arc::clone(&schema.structural),
            definition: field::text_or_empty(definition, &["metadata", "name"]).to_owned(),
            columns: columns::parse(version),
            scale: field::get(version, &["subresources", "scale"]).map(Scale::parse),
            deprecation: deprecation(definition, version),
            conversion: conversion(definition),
            rules: OnceLock::new(),
            is_terminating,
        })),
    }
}

/// Returns `status.acceptedNames`, or `spec.names` if the controller of definitions has not accepted any names yet.
fn names(definition: &Value) -> &Value {
    let accepted = field::get(definition, &["status", "acceptedNames"]);
    accepted
        .filter(|names| !field::text_or_empty(names, &["kind"]).is_empty())
        .or_else(|| field::get(definition, &["spec", "names"]))
        .unwrap_or(&Value::Null)
}

fn subresources(group: &str, version: &str, kind: &str, declared: &Value) -> Vec<Subresource> {
    let own = Gvk { group: group.to_owned().into(), version: version.to_owned().into(), kind: kind.to_owned().into() };
    let scale = Gvk { group: "autoscaling".into(), version: "v1".into(), kind: "Scale".into() };
    let all = [("scale", scale), ("status", own)];
    let declared = all.into_iter().filter(|(name, _)| field::get(declared, &["subresources", name]).is_some());
    let verbs = vec![Verb::Get, Verb::Patch, Verb::Update];
    declared.map(|(name, kind)| Subresource { name: name.into(), kind, verbs: verbs.clone() }).collect()
}

fn conversion(definition: &Value) -> Conversion {
    let conversion = field::get(definition, &["spec", "conversion"]).unwrap_or(&Value::Null);
    if field::text(conversion, &["strategy"]) != Some("Webhook") {
        return Conversion::None;
    }

    let versions = field::items(conversion, &["webhook", "conversionReviewVersions"]).iter();
    Conversion::Webhook {
        client_config: field::get(conversion, &["webhook", "clientConfig"]).cloned().unwrap_or_default(),
        review_versions: versions.filter_map(Value::as_str).map(str::to_owned).collect(),
    }
}

/// Returns the warning of a deprecated version: the declared one, or else one that recommends the newest version.
fn deprecation(definition: &Value, version: &Value) -> Option<String> {
    if !field::flag(version, &["deprecated"]) {
        return None;
    }
    if let Some(warning) = field::text(version, &["deprecationWarning"]) {
        return Some(warning.to_owned());
    }

    let name = |version| field::text_or_empty(version, &["name"]);
    let shown = |version: &str| {
        let group = field::text_or_empty(definition, &["spec", "group"]);
        format!("{} {}", api_version(group, version), field::text_or_empty(definition, &["spec", "names", "kind"]))
    };

    let current = versions(definition)
        .iter()
        .filter(|other| is_served(other) && !field::flag(other, &["deprecated"]))
        .map(name)
        .filter(|other| rank_version(other) > rank_version(name(version)))
        .max_by_key(|other| rank_version(other));

    let warning = format!("{} is deprecated", shown(name(version)));
    Some(match current {
        Some(current) => format!("{warning}; use {}", shown(current)),
        None => warning,
    })
}

#[cfg(test)]
mod tests;
