//! Checks a *manifest* (a text with Kubernetes objects) without a cluster: the types, fields and values of objects of
//! built-in kinds, and of kinds that CustomResourceDefinitions in the same manifest define.

use std::collections::BTreeSet;
use std::sync::Arc;

use quilt_api_types::manifests;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::cluster_kinds;
use quilt_kube_api::write::{admission, metadata};
use quilt_objects::apply::{self, Force, Writer};
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, split_api_version};
use quilt_objects::rules::custom;
use quilt_shares::allowance;
use quilt_values::field;
use quilt_values::manifest::Document;

use super::document::{built_in, decode, effects, missing_name, missing_type, rank, subject, unknown_kind};
use super::issue::{Issue, Subject};
use super::report;

/// The maximum number of warnings, and of errors: a few for each object of the largest manifest.
const ISSUES_MAX: usize = 5_000;

#[derive(Default)]
struct Validation {
    /// The kinds that CustomResourceDefinitions in the manifest define.
    defined: Vec<Arc<Kind>>,
    /// The group, kind, namespace and name of each object so far, to find duplicates.
    names: BTreeSet<[String; 4]>,
    warnings: Vec<Issue>,
    errors: Vec<Issue>,
}

/// Validates a manifest, and returns the body of the response.
///
/// # Errors
/// The request failed. What is wrong with an object is in the body.
pub(super) fn validate(
    documents: &[Document],
    namespace: &str,
    strict: bool,
    now: &str,
) -> Result<manifests::Validation, Problem> {
    let mut validation = Validation::default();
    let mut resources = Vec::new();
    let mut order: Vec<usize> = (0..documents.len()).collect();
    order.sort_by_key(|index| rank(field::text_or_empty(&documents[*index].parsed.value, &["kind"])));

    for index in order {
        let document = &documents[index];
        let mut subject = subject(document);
        let kind = validation.check(document, &mut subject, namespace, now)?;
        allowance::charge()?;

        let api_version = field::text_or_empty(&document.parsed.value, &["apiVersion"]);
        let mut shown = subject.render(api_version);
        if kind.is_some_and(|kind| !kind.is_namespaced()) {
            shown.namespace = None;
        }
        resources.push((index, shown));
    }

    resources.sort_by_key(|(index, _)| *index);
    let Validation { mut warnings, mut errors, .. } = validation;
    if strict {
        errors.append(&mut warnings);
    }
    report::shorten_issues(&mut warnings, ISSUES_MAX);
    report::shorten_issues(&mut errors, ISSUES_MAX);

    Ok(manifests::Validation {
        valid: errors.is_empty(),
        resources: resources.into_iter().map(|(_, shown)| shown).collect(),
        warnings: report::render(&warnings),
        errors: report::render(&errors),
    })
}

/// For a kind that is not served in the requested version: whether it belongs to Kubernetes itself, and so cannot be a
/// custom kind. A group without a dot belongs to Kubernetes, because the group of a custom kind always has one.
fn is_outdated(group: &str, kind: &str) -> bool {
    !group.contains('.') || registry().kinds().iter().any(|known| known.group == group && known.kind == kind)
}

impl Validation {
    /// Checks one object. Returns its kind if that is known.
    fn check(
        &mut self,
        document: &Document,
        subject: &mut Subject,
        namespace: &str,
        now: &str,
    ) -> Result<Option<Arc<Kind>>, Problem> {
        let value = &document.parsed.value;
        let api_version = field::text_or_empty(value, &["apiVersion"]);
        if let Some(issue) = missing_type(subject, api_version) {
            self.errors.push(issue);
            return Ok(None);
        }

        let (group, version) = split_api_version(api_version);
        let is_defined =
            |kind: &&Arc<Kind>| kind.group == group && kind.version == version && kind.kind == subject.kind;
        let found = built_in(api_version, &subject.kind).or_else(|| self.defined.iter().find(is_defined).cloned());
        let Some(kind) = found else {
            if cluster_kinds::is_built_in(group, version) || is_outdated(group, &subject.kind) {
                self.errors.push(unknown_kind(subject, api_version));
            } else {
                let message =
                    format!("{api_version} {} is not built in, so only its cluster can check it", subject.kind);
                self.warnings.push(subject.issue("KIND_NOT_BUILT_IN", "kind", &message));
            }
            return Ok(None);
        };

        if kind.is_namespaced() && subject.namespace.is_empty() {
            namespace.clone_into(&mut subject.namespace);
        }
        if let Some(issue) = missing_name(subject, value) {
            self.errors.push(issue);
            return Ok(Some(kind));
        }

        let name = [group.to_owned(), subject.kind.clone(), subject.namespace.clone(), subject.name.clone()];
        let is_first = self.names.insert(name);
        if !is_first {
            self.errors.push(subject.issue("DUPLICATE_OBJECT", "metadata.name", "the manifest has this object twice"));
        }

        let (wanted, warnings) = match decode(&kind, subject, document) {
            Ok(decoded) => decoded,
            Err(issue) => {
                self.errors.push(issue);
                return Ok(Some(kind));
            }
        };
        self.warnings.extend(warnings);

        // The object goes through the steps of a creation that need no cluster.
        let writer = Writer { manager: "quilt-apply", subresource: "", now };
        let mut object = match apply::apply(&kind, None, &wanted, writer, Force::Take) {
            Ok(object) => object,
            Err(error) => {
                self.errors.extend(subject.refused(error.status().into())?);
                return Ok(Some(kind));
            }
        };

        if kind.is_namespaced() {
            field::set(&mut object, &["metadata", "namespace"], subject.namespace.as_str());
        }
        metadata::set_identity(&mut object, "00000000-0000-0000-0000-000000000000", now);
        if let Err(problem) = admission::create(&kind, &mut object) {
            self.errors.extend(subject.refused(problem)?);
            return Ok(Some(kind));
        }

        self.warnings.extend(effects(&kind, subject, &object));
        if kind.group == cluster_kinds::GROUP && kind.plural == cluster_kinds::RESOURCE {
            self.defined.extend(custom::kind::kinds(&object));
        }
        Ok(Some(kind))
    }
}
