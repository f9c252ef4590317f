//! The approval annotation, which a CustomResourceDefinition needs if its API group belongs to the Kubernetes project.

use quilt_values::well_known::API_APPROVAL;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Approval {
    /// The annotation is a URL.
    Given,
    /// The annotation begins with `unapproved`.
    Waived,
    Missing,
    Invalid,
}

#[must_use]
pub fn is_needed(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"]
        .into_iter()
        .any(|domain| group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')))
}

impl Approval {
    /// Returns the meaning of the annotation, and a message that explains it.
    #[must_use]
    pub fn from_annotation(annotation: &str) -> (Self, String) {
        const SEE: &str = "see https://github.com/kubernetes/enhancements/pull/1111";
        let needed = format!("protected groups must have approval annotation {API_APPROVAL:?}");

        if annotation.is_empty() {
            (Self::Missing, format!("{needed}, {SEE}"))
        } else if annotation.starts_with("unapproved") {
            (Self::Waived, format!("not approved: {annotation:?}"))
        } else if is_url(annotation) {
            (Self::Given, format!("approved in {annotation}"))
        } else {
            (Self::Invalid, format!("{needed} with either a URL or a reason starting with \"unapproved\", {SEE}"))
        }
    }
}

/// Whether `text` has a scheme and a host.
fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let is_scheme = scheme.starts_with(|first: char| first.is_ascii_alphabetic())
        && scheme.chars().all(|one| one.is_ascii_alphanumeric() || "+-.".contains(one));

    is_scheme && !host.is_empty() && !text.contains(|one: char| one.is_ascii_control() || one == ' ')
}
