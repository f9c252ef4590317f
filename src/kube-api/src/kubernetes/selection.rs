//! [`Selection`]: the label and field selectors of a list or watch. They are applied to the stored bytes of records; only
//! custom resources whose selected field comes from a default or a webhook are parsed.

use std::sync::Arc;

use quilt_objects::codec::convert;
use quilt_objects::kinds::Kind;
use quilt_objects::views::select::FieldSelector;
use quilt_objects::views::select::field_selector::Operator;
use quilt_objects::views::select::stored::{Attribute, Found, Term, has_labels};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::View;
use quilt_shares::allowance::{self, Exceeded};
use quilt_values::label_selector::LabelSelector;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::http::query::ListOptions;
use crate::kubernetes::request::KubeRequest;
use crate::store::candidates::Candidates;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

#[derive(Clone, Debug)]
pub(crate) struct Selection {
    kind: Arc<Kind>,
    labels: LabelSelector,
    fields: FieldSelector,
    /// For each term of `fields`, where its value is stored.
    attributes: Vec<Attribute>,
    terms: Vec<Term>,
}

impl Selection {
    pub(crate) fn parse(kind: &Arc<Kind>, options: &ListOptions) -> Result<Self, Problem> {
        let labels =
            LabelSelector::parse(&options.label_selector).map_err(|error| Problem::bad_request(error.to_string()))?;
        let fields = FieldSelector::parse(&options.field_selector, kind)
            .map_err(|error| Problem::bad_request(error.to_string()))?;
        let attributes: Vec<_> = fields.terms().iter().map(|term| Attribute::field(kind, &term.field)).collect();
        let of_fields = (fields.terms().iter().zip(&attributes))
            .filter(|(term, _)| term.operator == Operator::Equal && term.field != NAMESPACE)
            .map(|(term, attribute)| Term { attribute: attribute.clone(), values: Some(vec![term.value.clone()]) });
        let of_labels = labels.requirements().iter().filter_map(|requirement| Term::of_label(kind, requirement));
        let terms = of_fields.chain(of_labels).collect();
        Ok(Self { kind: Arc::clone(kind), labels, fields, attributes, terms })
    }

    /// Conditions that every selected object fulfils: first those on fields, then those on labels.
    pub(crate) fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// Reads the records under `prefix` that may be selected.
    pub(crate) fn candidates(&self, request: &KubeRequest, view: View, prefix: KeyPrefix) -> Candidates {
        Candidates::new(&request.api.store, view, prefix, self.terms())
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Whether the selectors depend on more than the metadata.
    pub(crate) fn needs_document(&self) -> bool {
        self.fields.terms().iter().any(|term| term.field != NAME && term.field != NAMESPACE)
    }

    /// Refuses field selectors that do not match the object that the path names.
    pub(crate) fn agrees_with_name(&self, name: &str) -> Result<(), Problem> {
        if name.is_empty() || self.fields.is_everything() || self.fields.required(NAME) == Some(name) {
            return Ok(());
        }
        Err(Problem::bad_request("fieldSelector metadata.name doesn't match requested name"))
    }

    /// The prefix of all keys that can match. It is a single key if the path or a selector names the object.
    pub(crate) fn prefix(&self, request: &KubeRequest) -> Result<KeyPrefix, Problem> {
        if !request.name.is_empty() {
            return Ok(KeyPrefix::exact(&request.key(&request.name)?));
        }
        if let Some(name) = self.fields.required(NAME)
            && (!request.kind.is_namespaced() || !request.namespace.is_empty())
        {
            return Ok(KeyPrefix::exact(&request.key(name)?));
        }
        let cluster = request.cluster.id.as_str();
        let kind = &request.kind;
        let namespace = self.fields.required(NAMESPACE).filter(|_| request.namespace.is_empty());
        namespace
            .and_then(|namespace| KeyPrefix::namespace(cluster, &kind.storage_group, &kind.plural, namespace).ok())
            .map_or_else(|| request.prefix(), Ok)
    }

    /// Whether the selectors match a record. One that is not an object is an error, so that it is not silently left out.
    pub(crate) fn matches(&self, key: &Key, record: &Record) -> Result<bool, Problem> {
        charge_scan(&record.value)?;
        if let Some(matches) = self.matches_stored(key, &record.value) {
            return Ok(matches);
        }
        let mut object: Value = quilt_values::stored_json::parse(&record.value)
            .map_err(|error| Problem::internal(&format!("stored object {key:?} is corrupt: {error}")))?;
        convert::to_served(&self.kind, &mut object)?;
        Ok(self.labels.matches_object(&object) && self.fields.matches(&object))
    }

    /// `None` if the stored bytes do not tell.
    fn matches_stored(&self, key: &Key, stored: &[u8]) -> Option<bool> {
        if !self.labels.is_everything() && !has_labels(&self.labels, stored)? {
            return Some(false);
        }
        for (term, attribute) in self.fields.terms().iter().zip(&self.attributes) {
            charge_scan(stored).ok()?;
            let is_equal = match term.field.as_str() {
                NAME => key.parts().name == term.value,
                NAMESPACE => key.parts().namespace == term.value,
                _ => match attribute.read(stored) {
                    Found::Text(text) => text == term.value,
                    Found::Absent | Found::Unknown => return None,
                },
            };
            if is_equal != (term.operator == Operator::Equal) {
                return Some(false);
            }
        }
        Some(true)
    }
}

/// Each term of a selector may scan the whole object.
fn charge_scan(stored: &[u8]) -> Result<(), Exceeded> {
    const LARGE_BYTES: usize = 16 << 10;
    if stored.len() > LARGE_BYTES { allowance::charge() } else { allowance::charge_step() }
}
