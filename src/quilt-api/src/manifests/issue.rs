//! [`Issue`]: a warning or an error about one object of a manifest, and [`Subject`], which builds the issues of that
//! object.
//!
//! One existing client of this API searches error texts for words such as "connection", and reports a network failure
//! if it finds one. So those *misleading* words are removed from every message.

use quilt_api_types::manifests::{self, ManifestObject};
use quilt_kube_api::http::problem::Problem;
use quilt_shares::allowance;
use quilt_values::document::{DecodeError, FieldWarning};
use quilt_values::status::Reason;

use crate::response::refuse::clip;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Issue {
    pub(super) code: &'static str,
    /// The path of the field in the object. Empty if the issue is about the whole object.
    pub(super) field_path: String,
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

/// The misleading words: if an error text has one of them, an existing client of this API reports a network failure.
const MISLEADING: [&str; 6] = ["connection", "timed out", "dns", "status=401", "status=403", "status=407"];

/// Phrases of Kubernetes' validation that contain a misleading word, each with a replacement that still reads well.
const REPLACED: [(&str, &str); 3] = [
    (
        "a DNS-1035 label must consist of lower case alphanumeric characters",
        "it must consist of lower-case letters, digits",
    ),
    ("with an optional DNS subdomain prefix", "with an optional prefix"),
    ("DNS-1123 ", ""),
];

/// Removes the [`MISLEADING`] words from a text.
pub(super) fn reword(text: &str) -> String {
    let mut text = REPLACED.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to));

    for word in MISLEADING {
        let mut reworded = String::new();
        let mut copied = 0;
        // The offsets are valid in both texts, because only ASCII letters change.
        for (at, _) in text.to_ascii_lowercase().match_indices(word) {
            reworded.extend([&text[copied..at], "…"]);
            copied = at + word.len();
        }
        text = reworded + &text[copied..];
    }

    text
}

/// The object of a manifest that an issue is about.
#[derive(Clone, Debug, Default)]
pub(super) struct Subject {
    pub(super) line: usize,
    pub(super) kind: String,
    /// Empty for cluster-scoped objects.
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Subject {
    /// Names the object for a message, such as `Deployment shop/web on line 12`.
    fn describe(&self) -> String {
        let kind = if self.kind.is_empty() { "the object" } else { &self.kind };
        let name = match (self.namespace.as_str(), self.name.as_str()) {
            (_, "") => String::new(),
            ("", name) => format!(" {name}"),
            (namespace, name) => format!(" {namespace}/{name}"),
        };

        let described = format!("{}{}", clip(kind), clip(&name));
        // A name with a misleading word cut out would confuse, so it is left out.
        let described = if reword(&described) == described { described } else { "the object".into() };
        if self.line == 0 { described } else { format!("{described} on line {}", self.line) }
    }

    /// Renders the object's identity for a response.
    pub(super) fn render(&self, api_version: &str) -> ManifestObject {
        let namespace = Some(self.namespace.clone()).filter(|namespace| !namespace.is_empty());
        ManifestObject { api_version: api_version.into(), kind: self.kind.clone(), name: self.name.clone(), namespace }
    }

    pub(super) fn issue(&self, code: &'static str, field_path: &str, message: &str) -> Issue {
        let message = reword(&format!("{}: {}", self.describe(), cut(message)));
        Issue { code, field_path: clip(field_path), message, hint: None }
    }

    /// Returns the issue of an object that cannot be decoded.
    pub(super) fn undecodable(&self, error: &DecodeError) -> Issue {
        match error {
            DecodeError::Field { path, problem, .. } => self.issue("INVALID_FIELD", path, problem),
            other => self.issue("INVALID_OBJECT", "", &other.to_string()),
        }
    }

    /// Returns the issue of an unknown or duplicate field.
    pub(super) fn field_warning(&self, warning: &FieldWarning) -> Issue {
        let (code, effect) = match warning {
            FieldWarning::Unknown(_) => ("UNKNOWN_FIELD", "it has no effect"),
            FieldWarning::Duplicate(_) => ("DUPLICATE_FIELD", "the last one counts"),
        };
        self.issue(code, &warning.escaped_path(), &format!("{warning}: {effect}"))
    }

    /// Converts the refusal of a write into issues, one for each cause.
    ///
    /// # Errors
    /// The problem is not about the object: the request itself failed.
    pub(super) fn refused(&self, problem: Problem) -> Result<Vec<Issue>, Problem> {
        // Fail the whole request if it has used up the CPU time that it may take, because that is not the fault of this
        // object.
        allowance::charge()?;

        let status = problem.status();
        let code = match status.reason {
            Some(Reason::Invalid) => "INVALID_FIELD",
            Some(Reason::BadRequest) => "INVALID_OBJECT",
            Some(Reason::Forbidden) => "FORBIDDEN",
            Some(Reason::NotFound) => "NOT_FOUND",
            Some(Reason::AlreadyExists | Reason::Conflict) => "CONFLICT",
            Some(Reason::RequestEntityTooLarge) => "TOO_LARGE",
            // A webhook or an admission policy has refused the object, or has failed.
            _ if status.decided.is_some() => "FORBIDDEN",
            _ => return Err(problem),
        };

        if !problem.is_answerable() || problem.is_retried() {
            return Err(problem);
        }

        let causes = status.details.iter().flat_map(|details| &details.causes);
        let causes: Vec<Issue> = causes.map(|cause| self.issue(code, &cause.field, &cause.message)).collect();
        if code == "INVALID_FIELD" && !causes.is_empty() {
            return Ok(causes);
        }

        // Leave out the kind and the name with which some messages begin, because the issue has them already.
        let message = status.why.as_deref().unwrap_or(&status.message);
        Ok(vec![self.issue(code, "", message)])
    }
}

/// The maximum length of a message. It is long enough for the message of a validation rule.
const CHARS_MAX: usize = 400;
/// How many characters at the end of a longer message are kept. A long message usually quotes a value, and its end says
/// what is wrong with that value.
const END_CHARS: usize = 150;

/// Shortens a long message by cutting out its middle.
fn cut(message: &str) -> String {
    let length = message.chars().count();
    if length <= CHARS_MAX {
        return message.to_owned();
    }

    let end = message.chars().skip(length - END_CHARS);
    message.chars().take(CHARS_MAX - END_CHARS).chain(['…']).chain(end).collect()
}

impl Issue {
    pub(super) fn hint(mut self, hint: &str) -> Self {
        self.hint = Some(reword(hint));
        self
    }

    pub(super) fn render(&self) -> manifests::Issue {
        let Self { code, field_path, message, hint } = self.clone();
        manifests::Issue { code: code.into(), field_path, message, hint, docs_url: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A long value hides neither the beginning of a message nor its reason.
    #[test]
    fn the_middle_of_a_long_message_is_cut() {
        let value = "ä".repeat(1_000);
        let shown = cut(&format!("Invalid value: \"{value}\": field is immutable"));

        assert!(shown.starts_with("Invalid value: \"ä"), "{shown}");
        assert!(shown.ends_with("ä\": field is immutable"), "{shown}");
        assert_eq!(shown.chars().count(), CHARS_MAX + 1);
        assert_eq!(cut(&value[..2 * CHARS_MAX]), value[..2 * CHARS_MAX]);
    }

    /// No word that a client would take for a network failure remains, not even in names and values.
    #[test]
    fn messages_do_not_look_like_network_errors() {
        let subject =
            Subject { line: 3, kind: "ConfigMap".into(), namespace: "a".into(), name: "db-connection".into() };
        let issue = subject.issue("X", "spec.dnsPolicy", "Invalid value: \"DNS\": a Connection that timed out");

        assert_eq!(issue.message, "the object on line 3: Invalid value: \"…\": a … that …");
        assert_eq!(issue.field_path, "spec.dnsPolicy");

        let plain = Subject { name: "b".into(), ..subject }.issue("X", "", "no");
        assert_eq!(plain.message, "ConfigMap a/b on line 3: no");

        let rule = quilt_values::names::dns1035_label("1").join("");
        assert!(reword(&rule).starts_with("it must consist of lower-case letters, digits or '-'"), "{rule}");
    }
}
