//! Checks `spec.conversion` of a CustomResourceDefinition (a *definition*). The checks of `clientConfig` and of the
//! list of review versions are also used for admission webhooks.

use std::collections::HashSet;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::shorten::shortened;
use quilt_values::{field, names};
use serde_json::Value;

use super::require_one_of;
use crate::rules::custom::ca_bundle;
use crate::rules::validate::invalid;

/// Versions of `ConversionReview` and `AdmissionReview` that Kubernetes knows.
const REVIEWS: [&str; 2] = ["v1", "v1beta1"];

pub(super) fn check(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(conversion) = field::get(spec, &["conversion"]) else { return };
    require_one_of(conversion, "strategy", &["None", "Webhook"], at, errors);

    let config_at = at.child("webhookClientConfig");
    let versions_at = at.child("conversionReviewVersions");
    let config = field::get(conversion, &["webhook", "clientConfig"]);
    let versions = field::items(conversion, &["webhook", "conversionReviewVersions"]);

    if field::text(conversion, &["strategy"]) != Some("Webhook") {
        let detail = "should not be set when strategy is not set to Webhook";
        if config.is_some() {
            errors.push(FieldError::forbidden(&config_at, detail));
        }
        if !versions.is_empty() {
            errors.push(FieldError::forbidden(&versions_at, detail));
        }
        return;
    }

    match config {
        None => errors.push(FieldError::required(&config_at, "required when strategy is set to Webhook")),
        Some(config) => check_client(config, &config_at, errors),
    }

    if versions.is_empty() {
        errors.push(FieldError::required(&versions_at, ""));
    } else {
        check_review_versions(versions, &versions_at, errors);
    }
}

/// Checks the `clientConfig` of any webhook.
pub(crate) fn check_client(config: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    match (field::text(config, &["url"]), field::get(config, &["service"])) {
        (Some(address), None) => check_url(address, &at.child("url"), errors),
        (None, Some(reference)) => check_service(reference, &at.child("service"), errors),
        _ => errors.push(FieldError::required(at, "exactly one of url or service is required")),
    }
}

pub(crate) fn check_review_versions(versions: &[Value], versions_at: &Path, errors: &mut Vec<FieldError>) {
    let mut seen = HashSet::new();
    for (index, version) in versions.iter().enumerate() {
        let at = versions_at.index(index);
        if !seen.insert(version) {
            errors.push(FieldError::invalid(&at, version, "duplicate version"));
            continue;
        }
        let name = version.as_str().unwrap_or_default();
        invalid(errors, &at, name, names::dns1035_label(name));
    }

    if !versions.iter().any(|version| REVIEWS.iter().any(|known| version == known)) {
        let detail = format!("must include at least one of {}", REVIEWS.join(", "));
        errors.push(FieldError::invalid(versions_at, &versions.into(), &detail));
    }
}

/// Refuses to replace a valid `caBundle` of an established definition by an invalid one. Until a definition is
/// established, it may have any bundle: another program may set the right one later.
pub(super) fn check_update(new: &Value, old: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    const BUNDLE: [&str; 4] = ["conversion", "webhook", "clientConfig", "caBundle"];
    let [new, old] = [new, old].map(|spec| field::text(spec, &BUNDLE).filter(|bundle| !bundle.is_empty()));
    let Some(new) = new else { return };

    let was_invalid = old.is_some_and(|old| ca_bundle::certificates(old).is_err());
    if was_invalid {
        return;
    }

    if let Err(why) = ca_bundle::certificates(new) {
        let at = at.child("webhookClientConfig").child("caBundle");
        errors.push(FieldError::invalid(&at, &shortened(&new, 100).into(), &why));
    }
}

fn check_url(address: &str, at: &Path, errors: &mut Vec<FieldError>) {
    const FORM: &str = "; desired format: https://host[/path]";
    let mut refuse = |part: &str, detail: &str, form: &str| {
        errors.push(FieldError::invalid(at, &part.into(), &format!("{detail}{form}")));
    };

    let (scheme, rest) = address.split_once("://").unwrap_or(("", address));
    if !scheme.eq_ignore_ascii_case("https") {
        refuse(scheme, "'https' is the only allowed URL scheme", FORM);
    }

    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let authority = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or_default() };
    let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));

    if host.is_empty() {
        refuse("", "host must be specified", FORM);
    }
    if let Some(user) = user {
        refuse(user, "user information is not permitted in the URL", "");
    }
    if !fragment.is_empty() {
        refuse(fragment, "fragments are not permitted in the URL", "");
    }
    if !query.is_empty() {
        refuse(query, "query parameters are not permitted in the URL", "");
    }
}

fn check_service(reference: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for key in ["name", "namespace"] {
        if field::text_or_empty(reference, &[key]).is_empty() {
            errors.push(FieldError::required(&at.child(key), ""));
        }
    }
    if let Some(port) = field::int(reference, &["port"]).filter(|port| !(1..=65535).contains(port)) {
        let detail = "port is not valid: must be between 1 and 65535, inclusive";
        errors.push(FieldError::invalid(&at.child("port"), &port.into(), detail));
    }

    let path = field::text_or_empty(reference, &["path"]);
    if path.is_empty() || path == "/" {
        return;
    }

    let at = at.child("path");
    let mut refuse = |detail: &str| errors.push(FieldError::invalid(&at, &path.into(), detail));
    if !path.starts_with('/') {
        refuse("must start with a '/'");
    }

    let inner = path.strip_prefix(|_: char| true).unwrap_or(path);
    for (index, segment) in inner.strip_suffix('/').unwrap_or(inner).split('/').enumerate() {
        if segment.is_empty() {
            refuse(&format!("segment[{index}] may not be empty"));
            continue;
        }
        for problem in names::dns1123_subdomain(segment) {
            refuse(&format!("segment[{index}]: {problem}"));
        }
    }
}
