//! Validation of Nodes, ConfigMaps, Secrets, service accounts and role bindings.
//!
//! This file also registers the rule table of the core group, `core.rules`: a text file that lists the rules of each
//! field, and calls functions by the names in `RULES`.

use std::collections::HashSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::quantity::Quantity;
use quilt_values::{field, go_struct, names};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::shared::{parse_lenient_cidr, resource_amount, unless};
use super::tables::{Findings, Module, Subject};
use super::{IMMUTABLE, events, invalid, metadata, one_of, policy, required_text};

pub(super) const RULES: Module = Module {
    tables: &[include_str!("../../../kinds/rules/core.rules")],
    formats: &[("standard-finalizer", metadata::standard_finalizer)],
    checks: &[
        ("one-cidr-per-family", check_cidr_families),
        ("node-resources", check_node_resources),
        ("unique-addresses", check_addresses),
        ("docker-config", check_docker_config),
        ("ssh-key", require_ssh_key),
        ("key-pair", warn_of_key_pair),
        ("mountable-secrets", warn_of_mountable_secrets),
        ("limit", policy::check_limit),
        ("quota-scopes", policy::check_scopes),
        ("quota-resources", policy::check_quota_resources),
        ("requests-below-limits", policy::warn_of_high_requests),
        ("core-event", events::check_core),
        ("event", events::check),
    ],
    setters: &[
        ("pod-cidrs", match_pod_cidrs),
        ("no-dynamic-config", drop_dynamic_config),
        ("only-name", keep_only_name),
    ],
};

/// Limit for all values of a ConfigMap or Secret together.
const DATA_BYTES_MAX: usize = 1 << 20;
const IMMUTABLE_SET: &str = "field is immutable when `immutable` is set";

pub(crate) fn node(object: &Value, errors: &mut Vec<FieldError>) {
    // Kubernetes reports the errors of `spec.taints` at this path.
    let at = Path::new("metadata.taints");
    let mut known = HashSet::new();
    for (index, taint) in field::items(object, &["spec", "taints"]).iter().enumerate() {
        let at = at.index(index);
        let [key, value] = ["key", "value"].map(|field| field::text_or_empty(taint, &[field]));
        invalid(errors, &at.child("key"), key, names::qualified_name(key));
        let details = names::label_value(value);
        invalid(errors, &at.child("value"), value, unless(details.is_empty(), &details.join(";")));
        let effect = required_text(taint, "effect", &at, errors).unwrap_or_default();
        one_of(taint, "effect", &["NoSchedule", "PreferNoSchedule", "NoExecute"], &at, errors);
        if !known.insert((key, effect)) {
            let detail = "taints must be unique by key and effect pair";
            errors.push(go_struct::duplicate(&at, taint, "Key Value Effect TimeAdded?", detail));
        }
    }

    for list in ["capacity", "allocatable"] {
        for (resource, amount) in field::map(object, &["status", list]).into_iter().flatten() {
            let detail = match Quantity::from_value(amount) {
                Ok(quantity) if quantity.is_negative() => super::NOT_NEGATIVE.to_owned(),
                Ok(_) => continue,
                Err(error) => error.to_string(),
            };
            errors.push(FieldError::invalid(&Path::new("status").child(list).child(resource), amount, &detail));
        }
    }
}

pub(crate) fn node_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let is_changed = |field: &&str| {
        let before = field::get(old, &["spec", *field]).filter(|value| value.as_str() != Some(""));
        before.is_some() && before != field::get(new, &["spec", *field])
    };

    for (fields, at, word) in [
        (["podCIDR", "podCIDRs"].as_slice(), "spec.podCIDRs", "podCIDR"),
        (["providerID"].as_slice(), "spec.providerID", "providerID"),
    ] {
        if fields.iter().any(is_changed) {
            let detail = format!("node updates may not change {word} except from \"\" to valid");
            errors.push(FieldError::forbidden(&Path::new(at), &detail));
        }
    }
}

/// Makes `podCIDR` the first of `podCIDRs`. `podCIDR` wins if they differ.
fn match_pod_cidrs(spec: &mut Value) {
    let first = field::items(spec, &["podCIDRs"]).first().cloned();
    match (field::get(spec, &["podCIDR"]).cloned(), first) {
        (Some(one), first) if first.as_ref() != Some(&one) => field::set(spec, &["podCIDRs"], json!([one])),
        (None, Some(first)) => field::set(spec, &["podCIDR"], first),
        _ => {}
    }
}

/// Drops the fields of dynamic kubelet configuration. Kubelets no longer read their configuration from the API.
fn drop_dynamic_config(node: &mut Value) {
    field::remove(node, &["spec", "configSource"]);
    field::remove(node, &["status", "config"]);
}

fn check_cidr_families(subject: &Subject<'_>, findings: &mut Findings) {
    let cidrs = field::items(subject.value, &[]);
    let parsed = cidrs.iter().filter_map(|cidr| parse_lenient_cidr(cidr.as_str()?));
    let families: HashSet<bool> = parsed.map(|(address, _)| address.is_ipv4()).collect();
    if cidrs.len() > families.len().max(1) {
        findings.refuse(subject, "may specify no more than one CIDR for each IP family");
    }
}

fn check_node_resources(subject: &Subject<'_>, findings: &mut Findings) {
    for (name, amount) in subject.value.as_object().into_iter().flatten() {
        for detail in resource_amount(name, amount) {
            findings.errors.push(FieldError::invalid(&subject.path().child(name), amount, &detail));
        }
    }
}

fn check_addresses(subject: &Subject<'_>, findings: &mut Findings) {
    let mut seen = HashSet::new();
    for (index, address) in field::items(subject.value, &[]).iter().enumerate() {
        if !seen.insert(address) {
            findings.errors.push(go_struct::duplicate(&subject.path().index(index), address, "Type Address", ""));
        }
    }
}

fn check_data_keys(object: &Value, list: &str, errors: &mut Vec<FieldError>) {
    for (key, _) in field::map(object, &[list]).into_iter().flatten() {
        invalid(errors, &Path::new(list).key(key), key, names::config_map_key(key));
    }
}

/// Returns the number of bytes that base64 text encodes, or `None` if the text is not valid.
fn decoded_bytes(value: &Value) -> Option<usize> {
    STANDARD.decode(value.as_str().unwrap_or_default()).ok().map(|bytes| bytes.len())
}

/// Returns the decoded size of all values in the map `list`. Adds an error for values that are not base64, without
/// showing them.
fn base64_bytes(object: &Value, list: &str, errors: &mut Vec<FieldError>) -> usize {
    let mut bytes = 0;
    for (key, value) in field::map(object, &[list]).into_iter().flatten() {
        match decoded_bytes(value) {
            Some(length) => bytes += length,
            None => {
                let at = Path::new(list).key(key);
                errors.push(FieldError::invalid(&at, &"<omitted>".into(), "must be valid base64"));
            }
        }
    }

    bytes
}

pub(crate) fn config_map(object: &Value, errors: &mut Vec<FieldError>) {
    check_data_keys(object, "data", errors);
    check_data_keys(object, "binaryData", errors);

    let mut bytes = base64_bytes(object, "binaryData", errors);
    for (key, value) in field::map(object, &["data"]).into_iter().flatten() {
        bytes += value.as_str().unwrap_or_default().len();
        if field::get(object, &["binaryData", key]).is_some() {
            let at = Path::new("data").key(key);
            errors.push(FieldError::invalid(&at, &key.as_str().into(), "duplicate of key present in binaryData"));
        }
    }

    if bytes > DATA_BYTES_MAX {
        errors.push(FieldError::too_long(&Path::new("[]"), DATA_BYTES_MAX));
    }
}

/// Refuses changes of `fields` if the stored object has `immutable` set.
fn check_immutable_data(new: &Value, old: &Value, fields: &[&str], errors: &mut Vec<FieldError>) {
    if !field::flag(old, &["immutable"]) {
        return;
    }

    if !field::flag(new, &["immutable"]) {
        errors.push(FieldError::forbidden(&Path::new("immutable"), IMMUTABLE_SET));
    }
    for field in fields {
        if field::get(new, &[field]) != field::get(old, &[field]) {
            errors.push(FieldError::forbidden(&Path::new(field), IMMUTABLE_SET));
        }
    }
}

pub(crate) fn config_map_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    check_immutable_data(new, old, &["data", "binaryData"], errors);
}

pub(crate) fn secret(object: &Value, errors: &mut Vec<FieldError>) {
    check_data_keys(object, "data", errors);
    let at = Path::new("data");
    if base64_bytes(object, "data", errors) > DATA_BYTES_MAX {
        errors.push(FieldError::too_long(&at, DATA_BYTES_MAX));
    }

    let has = |key: &str| field::get(object, &["data", key]).is_some();
    let secret_type = field::text_or_empty(object, &["type"]);
    let needed: &[&str] = match secret_type {
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
        _ => &[],
    };
    for key in needed.iter().filter(|key| !has(key)) {
        errors.push(FieldError::required(&at.key(key), ""));
    }

    if secret_type == "kubernetes.io/basic-auth" && !has("username") && !has("password") {
        errors.push(FieldError::required(&at.key("username"), ""));
        errors.push(FieldError::required(&at.key("password"), ""));
    }

    if secret_type == "kubernetes.io/service-account-token" {
        let key = "kubernetes.io/service-account.name";
        if field::text_or_empty(object, &["metadata", "annotations", key]).is_empty() {
            errors.push(FieldError::required(&Path::new("metadata.annotations").key(key), ""));
        }
    }
}

fn decode(data: &Value, key: &str) -> Option<Vec<u8>> {
    STANDARD.decode(field::text(data, &[key])?).ok()
}

fn check_docker_config(subject: &Subject<'_>, findings: &mut Findings) {
    let key = format!(".{}", field::text_or_empty(subject.object, &["type"]).trim_start_matches("kubernetes.io/"));
    let Some(bytes) = decode(subject.value, &key) else { return };

    let wrong_type =
        |name: &str| format!("json: cannot unmarshal {name} into Go value of type map[string]interface {{}}");
    let detail = match serde_json::from_slice::<IgnoredAny>(&bytes).map(|_| bytes.trim_ascii_start().first()) {
        Ok(Some(b'{' | b'n')) => return,
        Ok(Some(b'[')) => wrong_type("array"),
        Ok(Some(b'"')) => wrong_type("string"),
        Ok(Some(b't' | b'f')) => wrong_type("bool"),
        Ok(_) => wrong_type("number"),
        Err(error) if error.is_eof() => "unexpected end of JSON input".to_owned(),
        Err(error) => match bytes.first() {
            Some(first) if error.line() == 1 && error.column() == 1 => {
                format!("invalid character '{}' looking for beginning of value", first.escape_ascii())
            }
            _ => error.to_string(),
        },
    };

    findings.errors.push(FieldError::invalid(&subject.path().key(&key), &"<secret contents redacted>".into(), &detail));
}

fn require_ssh_key(subject: &Subject<'_>, findings: &mut Findings) {
    if field::text(subject.value, &["ssh-privatekey"]) == Some("") {
        findings.errors.push(FieldError::required(&subject.path().key("ssh-privatekey"), ""));
    }
}

fn warn_of_key_pair(subject: &Subject<'_>, findings: &mut Findings) {
    let has_block =
        |key| decode(subject.value, key).is_some_and(|bytes| String::from_utf8_lossy(&bytes).contains("-----BEGIN "));
    if let Some((_, input)) =
        [("tls.crt", "certificate"), ("tls.key", "key")].into_iter().find(|(key, _)| !has_block(*key))
    {
        findings.warnings.push(format!("tls: failed to find any PEM data in {input} input"));
    }
}

fn warn_of_mountable_secrets(subject: &Subject<'_>, findings: &mut Findings) {
    const KEY: &str = "kubernetes.io/enforce-mountable-secrets";
    if subject.value.get(KEY).is_some() && subject.old.is_none_or(|old| old.get(KEY).is_none()) {
        let advice = "prefer separate namespaces to isolate access to mounted secrets";
        findings.warnings.push(format!("{}: deprecated in v1.32+; {advice}", subject.path().key(KEY)));
    }
}

fn keep_only_name(reference: &mut Value) {
    if let Some(fields) = reference.as_object_mut() {
        fields.retain(|field, _| field == "name");
    }
}

pub(crate) fn secret_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    immutable_text(new, old, "type", errors);
    check_immutable_data(new, old, &["data"], errors);
}

fn immutable_text(new: &Value, old: &Value, field: &str, errors: &mut Vec<FieldError>) {
    let before = field::get(old, &[field]);
    if before.is_some() && before != field::get(new, &[field]) {
        let value = field::get(new, &[field]).unwrap_or(&Value::Null);
        errors.push(FieldError::invalid(&Path::new(field), value, IMMUTABLE));
    }
}

pub(crate) fn role_ref_immutable(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let new = field::get(new, &["roleRef"]);
    let old = field::get(old, &["roleRef"]);
    if new != old {
        let at = Path::new("roleRef");
        let new = new.unwrap_or(&Value::Null);
        errors.push(go_struct::invalid(&at, new, "APIGroup Kind Name", "cannot change roleRef"));
    }
}
