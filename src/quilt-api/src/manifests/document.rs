//! Checks of one *document* (one object of a manifest) that need no cluster: finds its kind, decodes it, and reports
//! what is missing or has no effect.

use std::sync::Arc;

use quilt_kube_api::kubernetes;
use quilt_objects::apply;
use quilt_objects::codec::decode::FieldValidation;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, Verb, split_api_version};
use quilt_objects::rules::{hooks, unsupported};
use quilt_values::field;
use quilt_values::manifest::Document;
use serde_json::Value;

use super::issue::{Issue, Subject};

/// The kinds that are applied first, because other objects may need them.
const FIRST: [&str; 5] = ["Namespace", "CustomResourceDefinition", "PriorityClass", "ServiceAccount", "IngressClass"];

/// Returns the position of a kind in the order in which the objects of a manifest are applied and exported.
pub(super) fn rank(kind: &str) -> usize {
    FIRST.iter().position(|first| *first == kind).unwrap_or(FIRST.len())
}

/// Returns the line, kind and name by which messages refer to a document.
pub(super) fn subject(document: &Document) -> Subject {
    let text = |path: &[&str]| field::text_or_empty(&document.parsed.value, path).to_owned();
    Subject {
        line: document.line,
        kind: text(&["kind"]),
        namespace: text(&["metadata", "namespace"]),
        name: text(&["metadata", "name"]),
    }
}

/// Returns an error if the object lacks `kind` or `apiVersion`.
pub(super) fn missing_type(subject: &Subject, api_version: &str) -> Option<Issue> {
    let missing = [("kind", subject.kind.as_str()), ("apiVersion", api_version)];
    let (field, _) = missing.into_iter().find(|(_, text)| text.is_empty())?;
    Some(subject.issue("INVALID_OBJECT", field, &format!("{field} is missing")))
}

/// Returns an error if the object lacks a name.
pub(super) fn missing_name(subject: &Subject, object: &Value) -> Option<Issue> {
    if !subject.name.is_empty() {
        return None;
    }

    let issue = subject.issue("INVALID_FIELD", "metadata.name", "a name is required");
    let is_generated = field::get(object, &["metadata", "generateName"]).is_some();
    Some(if is_generated { issue.hint("with generateName every apply would create another object") } else { issue })
}

/// Finds a built-in kind whose objects can be applied.
pub(super) fn built_in(api_version: &str, name: &str) -> Option<Arc<Kind>> {
    let (group, version) = split_api_version(api_version);
    let kind = registry().kind(group, version, name)?;
    registry().resource(group, version, &kind.plural).filter(|kind| is_applied(kind)).cloned()
}

/// Whether objects of the kind can be applied. Some kinds, such as reviews, are only questions to the API and are not
/// stored.
pub(super) fn is_applied(kind: &Kind) -> bool {
    kubernetes::serves(kind) && kind.allows(Verb::Create) && kind.allows(Verb::Patch)
}

/// Returns the error for an object of a kind that is not served, with a hint at the likely mistake.
pub(super) fn unknown_kind(subject: &Subject, api_version: &str) -> Issue {
    let (group, version) = split_api_version(api_version);
    if registry().kind(group, version, &subject.kind).is_some() {
        return subject.issue("UNKNOWN_KIND", "kind", "objects of this kind are not stored, so they cannot be applied");
    }

    let message = format!("there is no kind {} in {api_version}", subject.kind);
    let issue = subject.issue("UNKNOWN_KIND", "kind", &message);

    // Common mistakes are wrong capitalization, and spaces inside quotes.
    let known = registry().kinds().iter().filter(|kind| kind.kind.eq_ignore_ascii_case(subject.kind.trim()));
    let known: Vec<&Arc<Kind>> = known.filter(|kind| is_applied(kind)).collect();
    let versions: Vec<String> = known.iter().map(|kind| kind.api_version()).collect();

    match known.first() {
        None if group == "helm.cattle.io" && subject.kind == "HelmChartConfig" => issue.hint(
            "this kind belongs to k3s: remove the object, and give its valuesContent to helm upgrade --install \
             --values; the add-on traefik is not a chart, so configure it with kubectl -n kube-system set env \
             daemonset/traefik",
        ),
        None if group == "helm.cattle.io" => {
            issue.hint("this kind belongs to k3s: remove the object, and install the chart with helm upgrade --install")
        }
        None if subject.kind == "PodSecurityPolicy" => {
            issue.hint("Kubernetes has removed this kind: label the namespace with pod-security.kubernetes.io/enforce")
        }
        None => issue.hint("a custom resource needs its CustomResourceDefinition, in the cluster or in the manifest"),
        Some(kind) if kind.kind == subject.kind => issue.hint(&format!("use apiVersion {}", versions.join(" or "))),
        Some(kind) => issue.hint(&format!("write {} with apiVersion {}", kind.kind, versions.join(" or "))),
    }
}

/// The metadata that the control plane sets. Objects that were saved from a cluster have it too, so it is dropped.
const SET_BY_SERVER: [&str; 8] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// Decodes a document by the schema of its kind. Returns the object and warnings.
pub(super) fn decode(kind: &Kind, subject: &Subject, document: &Document) -> Result<(Value, Vec<Issue>), Issue> {
    let mut parsed = document.parsed.clone();
    for field in SET_BY_SERVER {
        field::remove(&mut parsed.value, &["metadata", field]);
    }
    if kind.subresource("status").is_some() {
        field::remove(&mut parsed.value, &["status"]);
    }
    if !kind.is_namespaced() {
        field::remove(&mut parsed.value, &["metadata", "namespace"]);
    }

    let mut decoded =
        apply::decode(kind, parsed, FieldValidation::Warn).map_err(|error| subject.undecodable(&error))?;
    // Move a Secret's `stringData` into `data`, so that `managedFields` records the keys under `data`, where they are
    // stored.
    hooks::merge_string_data(kind, &mut decoded.object);

    let warnings = decoded.warnings.iter().map(|warning| subject.field_warning(warning)).collect();
    Ok((decoded.object, warnings))
}

/// Returns warnings about parts of an object that have no effect, or not the expected one.
pub(super) fn effects(kind: &Kind, subject: &Subject, object: &Value) -> Vec<Issue> {
    let deprecation = kind.custom.as_ref().and_then(|version| version.deprecation.clone());
    let deprecated = deprecation.iter().map(|text| subject.issue("DEPRECATED", "apiVersion", text));
    let unsupported = unsupported::warnings(kind, object);
    let unsupported = unsupported.iter().map(|text| subject.issue("NO_EFFECT", "", text));
    let ambiguous = apply::warnings(kind, object);
    let ambiguous = ambiguous.iter().map(|text| subject.issue("AMBIGUOUS_LIST", "", text));

    deprecated.chain(unsupported).chain(ambiguous).collect()
}
