//! [`Selection`]: the label and field selectors of a list or a watch. They are applied to the stored bytes of records.
//! A record is parsed only if it is a custom resource whose selected field comes from a default or a webhook.

use std::sync::Arc;

use bytes::Bytes;
use quilt_objects::codec::convert;
use quilt_objects::kinds::Kind;
use quilt_objects::views::select::FieldSelector;
use quilt_objects::views::select::field_selector::Operator;
use quilt_objects::views::select::stored::{Attribute, Found, Term, has_labels};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::View;
use quilt_shares::allowance::{self, Exceeded};
use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::node_tag;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::http::query::ListOptions;
use crate::kubernetes::request::KubeRequest;
use crate::store::candidates::Candidates;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";
const NODE_NAME: &str = "spec.nodeName";

#[derive(Clone, Debug)]
pub(crate) struct Selection {
    kind: Arc<Kind>,
    labels: LabelSelector,
    fields: FieldSelector,
    /// For each term of `fields`, where its value is in a stored object.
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
        let field_terms = (fields.terms().iter().zip(&attributes))
            .filter(|(term, _)| term.operator == Operator::Equal && term.field != NAMESPACE)
            .map(|(term, attribute)| Term { attribute: attribute.clone(), values: Some(vec![term.value.clone()]) });
        let label_terms = labels.requirements().iter().filter_map(|requirement| Term::of_label(kind, requirement));
        let terms = field_terms.chain(label_terms).collect();

        Ok(Self { kind: Arc::clone(kind), labels, fields, attributes, terms })
    }

    /// Returns the conditions that every selected object fulfils, for use with indexes: first those on fields, then
    /// those on labels.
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

    /// Refuses a new list of this selection while the long lists of its sender are being refused, unless it names one
    /// object.
    pub(crate) fn check_may_list(&self, request: &KubeRequest) -> Result<(), Problem> {
        match &request.place {
            Some(place) if request.name.is_empty() && self.fields.required(NAME).is_none() => {
                place.check_line_of_lists()
            }
            _ => Ok(()),
        }
    }

    /// Refuses field selectors that do not match the object that the path names.
    pub(crate) fn agrees_with_name(&self, name: &str) -> Result<(), Problem> {
        if name.is_empty() || self.fields.is_everything() || self.fields.required(NAME) == Some(name) {
            return Ok(());
        }
        Err(Problem::bad_request("fieldSelector metadata.name doesn't match requested name"))
    }

    /// Returns the prefix of all keys that can match. It is a single key if the path or a selector names the object.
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
        if request.namespace.is_empty()
            && let Some(namespace) = self.fields.required(NAMESPACE)
            && let Ok(prefix) = KeyPrefix::namespace(cluster, &kind.storage_group, &kind.plural, namespace)
        {
            return Ok(prefix);
        }

        request.prefix()
    }

    /// Returns the tag that every selected record under `prefix` has. That is the tag of a node if, like a kubelet, the
    /// client selects the Pods of that node in all namespaces.
    pub(crate) fn find_tag(&self, prefix: &KeyPrefix) -> Option<Bytes> {
        let node = self.fields.required(NODE_NAME).filter(|node| !node.is_empty())?;
        let all_pods = KeyPrefix::resource(prefix.cluster_part(), "", "pods").ok()?;
        (*prefix == all_pods).then(|| node_tag(node))
    }

    /// Whether the selectors match a record. A corrupt record is an error, so that it is not silently left out.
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

    /// Matches the stored bytes without parsing them. Returns `None` if they are not enough to decide.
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

/// Counts one scan of an object against the request's limit of CPU time. Each term of a selector may scan the whole
/// object.
fn charge_scan(stored: &[u8]) -> Result<(), Exceeded> {
    const LARGE_BYTES: usize = 16 << 10;
    if stored.len() > LARGE_BYTES { allowance::charge() } else { allowance::charge_step() }
}
