//! Establishes the CustomResourceDefinitions that are part of a *manifest*, a set of objects that a client applies
//! together, or of a *restore*, which returns objects to an earlier state.
//!
//! Normally a controller sets a definition's condition `Established`, but only after the definition is committed. A
//! manifest or a restore may have objects of the new kind in the same transaction as the definition. So that
//! transaction sets the condition itself, provided that no other definition uses the same names.

use std::collections::BTreeSet;

use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::custom::{ca_bundle, establish};
use quilt_proto::KeyPrefix;
use quilt_raft::View;
use quilt_values::well_known::INTERNAL_GROUP;
use quilt_values::{condition, field};
use serde::Deserialize;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::store::Store;
use crate::store::cluster_kinds::{GROUP, RESOURCE};
use crate::write::metadata;

/// Establishes a definition that is about to be stored. Returns false if nothing changes, or if another definition uses
/// one of its names. The controller handles such a conflict.
pub fn establish(store: &Store, view: &View, cluster: &str, definition: &mut Value) -> Result<bool, Problem> {
    let group = field::text_or_empty(definition, &["spec", "group"]);
    let is_decided = condition::get(definition, "Established").is_some() || metadata::is_deleting(definition);
    let is_own_group = group == INTERNAL_GROUP || registry().kinds().iter().any(|kind| kind.group == group);
    let has_valid_webhook = ca_bundle::is_valid(definition);
    if is_decided || is_own_group || !has_valid_webhook {
        return Ok(false);
    }

    let own_name = field::text_or_empty(definition, &["metadata", "name"]);
    let wanted = Names::from_json(field::get(definition, &["spec", "names"]));
    let prefix =
        KeyPrefix::resource(cluster, GROUP, RESOURCE).map_err(|error| Problem::internal(&error.to_string()))?;
    for (key, _) in view.revisions(&prefix)? {
        let name = key.parts().name;
        // The name of a definition is `plural.group`.
        if name == own_name || name.split_once('.').is_none_or(|(_, other_group)| other_group != group) {
            continue;
        }

        let Some(record) = view.get(&key)? else { continue };
        let other: DefinitionStatus = serde_json::from_slice(&record.value).unwrap_or_default();
        let taken = Names::from_json(field::get(&other.status, &["acceptedNames"]));
        if wanted.overlap(&taken) {
            return Ok(false);
        }
    }

    establish::establish(definition, &store.now());
    Ok(true)
}

/// The status of a stored definition. Its schemas are skipped without being parsed into values.
#[derive(Default, Deserialize)]
struct DefinitionStatus {
    #[serde(default)]
    status: Value,
}

/// The names that must be unique in a group.
#[derive(Default)]
struct Names<'a> {
    resources: BTreeSet<&'a str>,
    kinds: BTreeSet<&'a str>,
}

impl<'a> Names<'a> {
    fn from_json(names: Option<&'a Value>) -> Self {
        let Some(names) = names else { return Self::default() };
        let texts = |fields: [&str; 2]| {
            let texts = fields.into_iter().filter_map(|field| field::text(names, &[field]));
            texts.filter(|text| !text.is_empty()).collect::<BTreeSet<_>>()
        };

        let mut resources = texts(["plural", "singular"]);
        resources.extend(field::items(names, &["shortNames"]).iter().filter_map(Value::as_str));
        Self { resources, kinds: texts(["kind", "listKind"]) }
    }

    fn overlap(&self, other: &Self) -> bool {
        !self.resources.is_disjoint(&other.resources) || !self.kinds.is_disjoint(&other.kinds)
    }
}
