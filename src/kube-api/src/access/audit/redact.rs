//! Removes secrets from the bodies that the audit log records. The keys of secret data stay, and their values become
//! `***`.
//!
//! For a kind with sensitive fields, such as Secret, an allowlist applies: only fields that are known to be harmless
//! are shown, and a misspelt field is left out. In all other bodies, fields that carry credentials and texts that look
//! like a credential are hidden. So is a Secret that was sent to the wrong path or is part of another object.

use quilt_objects::kinds::Kind;
use quilt_objects::kinds::schema::Shape;
use quilt_values::well_known::LAST_APPLIED;
use serde_json::{Map, Value, json};

use crate::store::records;

pub(super) const HIDDEN: &str = "***";

/// Fields that carry a credential, in any body.
const CREDENTIALS: [&str; 11] = [
    "stringData",
    "token",
    "api_key",
    "join_token",
    "node_token",
    "root_key",
    "secret_access_key",
    "session_token",
    "password",
    "client_secret",
    "clientSecret",
];

/// Fields of the Quilt API (the server's own REST API) that may contain a Secret.
pub(super) const MANIFESTS: [&str; 5] = ["manifest", "raw_manifest", "normalized_spec", "output", "materials"];

/// The fields in the metadata of a sensitive object that are shown. The manifest of `kubectl apply` and the records of
/// field managers are not, since they repeat the object's data.
const METADATA: [&str; 10] = [
    "name",
    "generateName",
    "namespace",
    "uid",
    "resourceVersion",
    "labels",
    "annotations",
    "creationTimestamp",
    "deletionTimestamp",
    "ownerReferences",
];

/// Hides the secrets in an object of `kind`, a list of such objects, or a patch. Without a kind, `value` is a body of
/// the Quilt API.
pub(super) fn body(value: &mut Value, kind: Option<&Kind>) {
    match kind.filter(|kind| is_sensitive(kind)) {
        Some(kind) => redact_sensitive(value, kind),
        None => hide_misplaced_secrets(value),
    }
    hide_credential_texts(value, if kind.is_none() { &MANIFESTS } else { &[] });
}

/// Whether the objects of `kind` have sensitive fields. Error messages about them could quote those fields.
pub(super) fn is_sensitive(kind: &Kind) -> bool {
    !records::sensitive(kind).is_empty()
}

/// Applies the allowlist to an object, a list, a Table or a patch of a kind with sensitive fields.
fn redact_sensitive(value: &mut Value, kind: &Kind) {
    match value {
        Value::Object(object) if object.contains_key("items") => {
            redact_list(object, "items", |item| redact_sensitive(item, kind));
        }
        Value::Object(object) if object.contains_key("rows") => {
            redact_list(object, "rows", |row| match row {
                Value::Object(row) => {
                    row.retain(|name, _| name == "object");
                    for object in row.values_mut() {
                        redact_sensitive(object, kind);
                    }
                }
                other => hide(other),
            });
        }
        Value::Object(object) => {
            let known = kind.node().object();
            object.retain(|name, _| known.is_some_and(|known| known.field(name).is_some()));

            for (name, field) in object.iter_mut() {
                match name.as_str() {
                    "apiVersion" | "kind" => {}
                    "metadata" => redact_metadata(field),
                    _ if (field.is_string() || field.is_boolean()) && is_plain(kind, name) => {}
                    _ => hide(field),
                }
            }
        }
        // A JSON patch.
        Value::Array(operations) => {
            for operation in operations {
                match operation {
                    Value::Object(operation) => {
                        operation.retain(|name, _| ["op", "path", "from", "value"].contains(&name.as_str()));
                        if let Some(value) = operation.get_mut("value") {
                            hide(value);
                        }
                    }
                    other => hide(other),
                }
            }
        }
        other => hide(other),
    }
}

/// Applies `change` to the items of a list, and removes all other fields that do not describe the list.
fn redact_list(object: &mut Map<String, Value>, items: &str, change: impl Fn(&mut Value)) {
    object.retain(|name, _| {
        name == items || ["apiVersion", "kind", "columnDefinitions", "metadata"].contains(&name.as_str())
    });

    for (name, field) in object.iter_mut() {
        match (name.as_str(), field) {
            ("apiVersion" | "kind" | "columnDefinitions", _) => {}
            ("metadata", field) => redact_metadata(field),
            (name, Value::Array(list)) if name == items => list.iter_mut().for_each(&change),
            (_, field) => hide(field),
        }
    }
}

/// Whether a field of `kind` is a string or a boolean that is not sensitive, such as `type`.
fn is_plain(kind: &Kind, name: &str) -> bool {
    let field = kind.node().object().and_then(|object| object.field(name));
    field.is_some_and(|field| {
        !field.sensitive && matches!(kind.types.node(field.ty).shape(), Shape::String | Shape::Bool)
    })
}

fn redact_metadata(value: &mut Value) {
    let Value::Object(metadata) = value else { return hide(value) };
    metadata.retain(|name, _| METADATA.contains(&name.as_str()));
    if let Some(applied) = metadata.get_mut("annotations").and_then(|annotations| annotations.get_mut(LAST_APPLIED)) {
        *applied = json!(HIDDEN);
    }
}

/// Replaces a value by `***`. An object keeps its keys, and each of its values is replaced.
fn hide(value: &mut Value) {
    match value {
        Value::Object(map) => map.values_mut().for_each(|value| *value = json!(HIDDEN)),
        Value::Null => {}
        other => *other = json!(HIDDEN),
    }
}

fn is_secret_kind(kind: &str) -> bool {
    ["Secret", "SecretList"].iter().any(|secret| kind.eq_ignore_ascii_case(secret))
}

/// Hides the content of Secrets in a body of another kind. A reference to a Secret has only strings, and stays.
fn hide_misplaced_secrets(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(hide_misplaced_secrets),
        Value::Object(map) => {
            let is_secret = map.get("kind").and_then(Value::as_str).is_some_and(is_secret_kind);
            for (name, value) in map.iter_mut() {
                let is_content = name == "data" || name != "metadata" && (value.is_object() || value.is_array());
                if is_secret && is_content { hide(value) } else { hide_misplaced_secrets(value) }
            }
        }
        _ => {}
    }
}

/// Whether a text in JSON or YAML, however it is quoted, seems to contain a Secret.
pub(super) fn has_secret_object(text: &str) -> bool {
    let names_secret = |rest: &str| {
        let rest = rest.trim_start_matches(['"', '\'', '\\', ' ']).strip_prefix(':').unwrap_or_default();
        let mut words = rest.trim_start_matches(['"', '\'', '\\', ' ']).split(|c: char| !c.is_ascii_alphanumeric());
        words.next().is_some_and(is_secret_kind)
    };
    text.contains("stringData") || text.split("kind").skip(1).any(names_secret) && text.contains("data")
}

/// Hides the fields that carry credentials, the fields in `manifests`, and all strings that look like a secret. The
/// parsers limit the depth of all bodies, and with it this recursion.
fn hide_credential_texts(value: &mut Value, manifests: &[&str]) {
    match value {
        Value::String(text) if looks_secret(text) => *value = json!(HIDDEN),
        Value::Array(items) => items.iter_mut().for_each(|item| hide_credential_texts(item, manifests)),
        Value::Object(map) => {
            for (name, value) in map.iter_mut() {
                if CREDENTIALS.contains(&name.as_str()) || manifests.contains(&name.as_str()) {
                    hide(value);
                } else {
                    hide_credential_texts(value, manifests);
                }
            }
        }
        _ => {}
    }
}

/// Hides a path or an id that contains a key or a token. It is cheap enough for every request.
pub(crate) fn hide_credential(text: &str) -> &str {
    let may_have_one = text.contains('_') || text.contains("eyJ");
    if may_have_one && looks_secret(text) { HIDDEN } else { text }
}

/// Whether a text contains a Secret, a private key, a kubeconfig, a token, or a credential that quiltd issues, which
/// begins with a prefix in `KEYS`.
pub(super) fn looks_secret(text: &str) -> bool {
    const MARKS: [&str; 3] = ["PRIVATE KEY-----", "client-key-data", "current-context"];
    const KEYS: [&str; 7] = ["qc_", "qk_", "qa_", "qj_", "qn_", "qr_", "ql_"];
    /// Every credential that quiltd issues with such a prefix, and every JWT, is longer than this.
    const LENGTH_MIN: usize = 40;

    let contains = |prefix: &str, others: &[u8]| {
        text.match_indices(prefix).any(|(at, _)| {
            let rest = text.get(at..).unwrap_or_default().bytes();
            rest.take_while(|byte| byte.is_ascii_alphanumeric() || others.contains(byte)).count() >= LENGTH_MIN
        })
    };

    MARKS.iter().any(|mark| text.contains(mark))
        || KEYS.iter().any(|prefix| contains(prefix, b"-_"))
        || has_secret_object(text)
        // A JWT.
        || contains("eyJ", b"-_.")
}

#[cfg(test)]
mod tests {
    use quilt_objects::kinds::registry::registry;

    use super::*;

    const CANARY: &str = "canary-value";

    /// Wherever a Secret's value is put, only its key is shown.
    #[test]
    fn values_of_secrets_are_hidden() {
        let kind = registry().kind("", "v1", "Secret").expect("the kind");
        let secret = json!({"kind": "Secret", "apiVersion": "v1", "type": "Opaque", "immutable": true,
            "metadata": {"name": "db", "annotations": {LAST_APPLIED: CANARY, "team": "a"}, "managedFields": [CANARY]},
            "data": {"password": CANARY}, "stringData": {"user": CANARY}, "Data": {"password": CANARY}, "spec": CANARY});

        let mut shown = secret.clone();
        body(&mut shown, Some(kind));
        assert_eq!(
            shown,
            json!({"kind": "Secret", "apiVersion": "v1", "type": "Opaque", "immutable": true,
                "metadata": {"name": "db", "annotations": {LAST_APPLIED: "***", "team": "a"}},
                "data": {"password": "***"}, "stringData": {"user": "***"}})
        );

        for mut other in [
            json!({"kind": "SecretList", "items": [secret], "data": CANARY}),
            json!({"kind": "Table", "rows": [{"cells": ["db"], "object": secret}]}),
            json!([{"op": "add", "path": "/data/a", "value": CANARY}, {"op": "add", "value": {"a": [CANARY]}}, CANARY]),
            json!({"metadata": CANARY, "data": [CANARY]}),
            json!({"items": CANARY, "rows": [CANARY]}),
            json!({"rows": [CANARY, {"cells": [CANARY]}], (CANARY): 1}),
            json!({(CANARY): CANARY}),
            json!(CANARY),
        ] {
            body(&mut other, Some(kind));
            assert!(!other.to_string().contains(CANARY), "{other}");
        }
    }

    /// A Secret in the body of another kind is hidden too, and a reference to one is shown.
    #[test]
    fn misplaced_secrets_are_hidden() {
        let kind = registry().kind("", "v1", "ConfigMap").expect("the kind");
        let secret =
            json!({"kind": "Secret", "metadata": {"name": "db"}, "data": {"a": CANARY}, "Data": {"a": CANARY}});
        for mut other in [
            secret.clone(),
            json!({"kind": "List", "items": [secret]}),
            json!({"kind": "SecretList", "items": [{"data": {"a": CANARY}}]}),
            json!({"stringData": {"a": CANARY}}),
            json!([{"op": "add", "path": "/spec", "value": secret}]),
            json!({"metadata": {"annotations": {LAST_APPLIED: secret.to_string()}}}),
            json!({"data": {"secret.yaml": format!("kind: Secret\ndata: {{a: {CANARY}}}")}}),
        ] {
            body(&mut other, Some(kind));
            assert!(!other.to_string().contains(CANARY), "{other}");
        }

        let reference = json!({"data": {"a": "b"}, "ref": {"kind": "Secret", "name": "db"}});
        let mut shown = reference.clone();
        body(&mut shown, Some(kind));
        assert_eq!(shown, reference);
    }

    /// Credentials are hidden in all bodies, and ordinary values are shown.
    #[test]
    fn credentials_are_hidden_everywhere() {
        let key = crate::access::authn::secret::Secret::generate(crate::access::authn::secret::SecretKind::ApiKey);
        let jwt = format!("eyJhbGciOiJFUzI1NiJ9.{}.sig", "a".repeat(40));
        for secret in [key.plain(), &jwt, "-----BEGIN EC PRIVATE KEY-----\nabc", "apiVersion: v1\ncurrent-context: a"] {
            assert!(looks_secret(&format!("x {secret}")), "{secret}");
            let mut config = json!({"data": {"a": [secret], "b": "sk_live and eyJ are short"}});
            body(&mut config, None);
            assert_eq!(config, json!({"data": {"a": ["***"], "b": "sk_live and eyJ are short"}}));
        }

        let mut review = json!({"spec": {"token": "opaque", "audiences": ["a"]}, "status": {"token": null}});
        body(&mut review, None);
        assert_eq!(review, json!({"spec": {"token": "***", "audiences": ["a"]}, "status": {"token": null}}));
    }
}
