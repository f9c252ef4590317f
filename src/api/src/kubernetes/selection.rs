//! [`Selection`]: the label and field selectors of a list or watch. They are applied to stored records with as little
//! parsing as possible.

use std::sync::Arc;

use quilt_objects::convert;
use quilt_objects::kind::Kind;
use quilt_objects::select::field::Operator;
use quilt_objects::select::{FieldSelector, LabelSelector};
use quilt_proto::{Key, KeyPrefix, Record};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::http::problem::Problem;
use crate::http::query::ListOptions;
use crate::kubernetes::request::KubeRequest;
use crate::store::contains;

#[derive(Clone, Debug)]
pub(crate) struct Selection {
    kind: Arc<Kind>,
    labels: LabelSelector,
    fields: FieldSelector,
    /// A record whose bytes lack one of these cannot match, and is not parsed.
    needles: Vec<Vec<u8>>,
    needs_document: bool,
}

/// The part of an object that label selectors need.
#[derive(Deserialize)]
struct Labelled {
    #[serde(default)]
    metadata: Labels,
}

#[derive(Deserialize, Default)]
struct Labels {
    #[serde(default)]
    labels: Option<Map<String, Value>>,
}

impl Selection {
    pub(crate) fn parse(kind: &Arc<Kind>, options: &ListOptions) -> Result<Self, Problem> {
        let labels =
            LabelSelector::parse(&options.label_selector).map_err(|error| Problem::bad_request(error.to_string()))?;
        let fields = FieldSelector::parse(&options.field_selector, kind)
            .map_err(|error| Problem::bad_request(error.to_string()))?;
        let by_key = |field: &str| field == "metadata.name" || field == "metadata.namespace";
        let needs_document = fields.terms().iter().any(|term| !by_key(&term.field));
        let needles = fields
            .terms()
            .iter()
            .filter(|term| term.operator == Operator::Equal && !by_key(&term.field))
            .filter(|term| {
                term.value.len() > 2
                    && term.value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte))
            })
            // A selector can match the default of a field that the record does not contain. Defaults are empty,
            // booleans or numbers, so those values cannot be searched for.
            .filter(|term| !matches!(term.value.as_str(), "true" | "false") && term.value.parse::<f64>().is_err())
            .filter(|term| is_stored_literally(&term.field))
            .map(|term| term.value.clone().into_bytes())
            .collect();
        Ok(Self { kind: Arc::clone(kind), labels, fields, needles, needs_document })
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Whether the selectors depend on more than the metadata.
    pub(crate) const fn needs_document(&self) -> bool {
        self.needs_document
    }

    /// Refuses field selectors that do not match the object that the path names.
    pub(crate) fn agrees_with_name(&self, name: &str) -> Result<(), Problem> {
        if name.is_empty() || self.fields.is_everything() || self.fields.required("metadata.name") == Some(name) {
            return Ok(());
        }
        Err(Problem::bad_request("fieldSelector metadata.name doesn't match requested name"))
    }

    /// The prefix of all keys that can match. It is a single key if the path or a selector names the object.
    pub(crate) fn prefix(&self, request: &KubeRequest) -> Result<KeyPrefix, Problem> {
        if !request.name.is_empty() {
            return Ok(KeyPrefix::exact(&request.key(&request.name)?));
        }
        if let Some(name) = self.fields.required("metadata.name")
            && (!request.kind.is_namespaced() || !request.namespace.is_empty())
        {
            return Ok(KeyPrefix::exact(&request.key(name)?));
        }
        request.prefix()
    }

    /// Whether the selectors match a record. A corrupt record is an error, so that it is not silently left out.
    pub(crate) fn matches(&self, key: &Key, record: &Record) -> Result<bool, Problem> {
        if self.is_everything() {
            return Ok(true);
        }
        let corrupt =
            |error: serde_json::Error| Problem::internal(&format!("stored object {key:?} is corrupt: {error}"));
        if self.needs_document {
            if !self.needles.iter().all(|needle| contains(&record.value, needle)) {
                return Ok(false);
            }
            let mut object: Value = serde_json::from_slice(&record.value).map_err(corrupt)?;
            convert::to_served(&self.kind, &mut object)?;
            return Ok(self.labels.matches_object(&object) && self.fields.matches(&object));
        }
        let parts = key.parts();
        let by_key = self.fields.matches_with(|field| match field {
            "metadata.name" => parts.name.into(),
            _ => parts.namespace.into(),
        });
        if !by_key || self.labels.is_everything() {
            return Ok(by_key);
        }
        let labelled: Labelled = serde_json::from_slice(&record.value).map_err(corrupt)?;
        Ok(self.labels.matches(labelled.metadata.labels.as_ref()))
    }
}

/// Whether the record contains the value of this field as a selector spells it. Some fields are derived.
fn is_stored_literally(field: &str) -> bool {
    field == "spec.nodeName"
}
