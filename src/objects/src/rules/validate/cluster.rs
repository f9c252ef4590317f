//! The rule tables of the kinds that configure a cluster, and the functions that these tables call: for leases, roles,
//! disruption budgets, signing requests, API services, flow control and access reviews, among others.

use std::collections::{BTreeSet, HashSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::label_selector::LabelSelector;
use quilt_values::{field, go_struct, names};
use serde_json::Value;

use super::shared::{api_version, container_resource, unless};
use super::tables::{Findings, Module, Subject};
use super::{NOT_NEGATIVE, autoscaling, invalid, policy};
use crate::kinds::registry::registry;
use crate::rules::custom::{definition, values};

pub(super) const RULES: Module = Module {
    tables: &[
        include_str!("../../../kinds/rules/cluster.rules"),
        include_str!("../../../kinds/rules/flow.rules"),
        include_str!("../../../kinds/rules/reviews.rules"),
    ],
    formats: &[
        ("api-version", api_version),
        ("container-resource", container_resource),
        ("flow-namespace", flow_namespace),
        ("flow-url", flow_url),
    ],
    checks: &[
        ("lease-strategy", check_lease_strategy),
        ("role-selector", check_role_selector),
        ("overhead", policy::check_overhead),
        ("budget", check_budget),
        ("scale-target", autoscaling::check_scale_target),
        ("annotated-metrics", autoscaling::check_annotated),
        ("scale-to-zero", autoscaling::check_scale_to_zero),
        ("usage", check_usage),
        ("review-metadata", check_review_metadata),
        ("distinguisher", check_distinguisher),
        ("signer-name", check_signer_name),
        ("api-service-name", check_api_service_name),
        ("no-local-ca-bundle", refuse_local_ca_bundle),
        ("schema-formats", warn_of_formats),
        ("accepted-names", check_accepted_names),
        ("flow-verbs", check_flow_verbs),
        ("hand-size", check_hand_size),
        ("both-budgets", refuse_both_budgets),
        ("unique-tolerations", check_tolerations),
        ("second-attributes", refuse_second_attributes),
        ("no-attributes", require_attributes),
        ("local-review", refuse_local_path),
    ],
    setters: &[("stored-version", default_stored_version), ("cpu-target", autoscaling::default_cpu_target)],
};

fn check_lease_strategy(subject: &Subject<'_>, findings: &mut Findings) {
    const KNOWN: &str = "OldestEmulationVersion";
    if !subject.text().contains('/') && subject.text() != KNOWN {
        findings.errors.push(FieldError::not_supported(&subject.path(), subject.value, &[KNOWN]));
    }
}

fn check_role_selector(subject: &Subject<'_>, findings: &mut Findings) {
    if LabelSelector::from_object(Some(subject.value)).is_err() {
        findings.errors.push(FieldError::invalid(&subject.path(), &Value::Null, "invalid label selector."));
    }
}

/// Refuses duplicate tolerations in a RuntimeClass. Also moves the errors of single tolerations to the path at which
/// Kubernetes reports them, which has `tolerations` twice.
fn check_tolerations(subject: &Subject<'_>, findings: &mut Findings) {
    for error in &mut findings.errors {
        error.field = error.field.replacen(".tolerations[", ".tolerations.tolerations[", 1);
    }

    let mut seen = HashSet::new();
    for (index, toleration) in field::items(subject.value, &[]).iter().enumerate() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|field| field::text_or_empty(toleration, &[field])))
        {
            let shape = "Key Operator Value Effect TolerationSeconds?";
            findings.errors.push(go_struct::duplicate(&subject.path().index(index), toleration, shape, ""));
        }
    }
}

fn refuse_both_budgets(subject: &Subject<'_>, findings: &mut Findings) {
    let shape = "MinAvailable Selector? MaxUnavailable UnhealthyPodEvictionPolicy?";
    findings.refuse_struct(subject, shape, "minAvailable and maxUnavailable cannot be both set");
}

fn refuse_second_attributes(subject: &Subject<'_>, findings: &mut Findings) {
    findings.refuse_struct(subject, "Path Verb", "cannot be specified in combination with resourceAttributes");
}

fn refuse_local_path(subject: &Subject<'_>, findings: &mut Findings) {
    findings.refuse_struct(subject, "Path Verb", "disallowed on this kind of request");
}

fn require_attributes(subject: &Subject<'_>, findings: &mut Findings) {
    let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
    findings.errors.push(FieldError::invalid(&subject.path().child("resourceAttributes"), &Value::Null, detail));
}

/// Checks a disruption budget, which is a number of Pods or a percentage.
fn check_budget(subject: &Subject<'_>, findings: &mut Findings) {
    let digits = subject.text().strip_suffix('%');
    let digits = digits.filter(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()));

    let detail = match (subject.value.as_i64(), digits) {
        (Some(..0), _) => NOT_NEGATIVE,
        (Some(_), _) => return,
        (None, Some(digits)) if digits.parse::<u8>().is_ok_and(|percent| percent <= 100) => return,
        (None, Some(_)) => "must not be greater than 100%",
        (None, None) => {
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used \
             for validation is '[0-9]+%')"
        }
    };

    findings.refuse(subject, detail);
}

fn check_signer_name(subject: &Subject<'_>, findings: &mut Findings) {
    const BYTES_MAX: usize = 571;
    // Skip a name without a slash. The API's handler for CertificateSigningRequests refuses such a name, and reports
    // that error together with the others.
    let Some((domain, path)) = subject.text().split_once('/') else { return };
    if path.contains('/') {
        let detail = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return findings.refuse(subject, detail);
    }

    let at = subject.path();
    let errors = &mut findings.errors;
    let check_labels = |text: &str, check: fn(&str) -> Vec<String>| -> Vec<String> {
        let first = text.split('.').map(|label| (label, check(label))).find(|(_, details)| !details.is_empty());
        let Some((label, details)) = first else { return Vec::new() };
        details.iter().map(|detail| format!("validating label {label:?}: {detail}")).collect()
    };

    if domain.len() > names::SUBDOMAIN_BYTES_MAX {
        errors.push(FieldError::too_long(&at, names::SUBDOMAIN_BYTES_MAX));
    }
    invalid(errors, &at, domain, check_labels(domain, names::dns1123_label));
    let detail = "should be a domain with at least two segments separated by dots";
    invalid(errors, &at, domain, unless(domain.contains('.'), detail));
    invalid(errors, &at, path, check_labels(path, names::dns1123_subdomain));

    if subject.text().len() > BYTES_MAX {
        errors.push(FieldError::too_long(&at, BYTES_MAX));
    }
}

/// Refuses an empty usage in a CertificateSigningRequest. Other unknown usages are refused by the general check of
/// enumerations, which skips the empty text.
fn check_usage(subject: &Subject<'_>, findings: &mut Findings) {
    if !subject.text().is_empty() {
        return;
    }

    let kind = registry().kind("certificates.k8s.io", "v1", "CertificateSigningRequest");
    if let Some((field, _)) = kind.and_then(|kind| kind.node().path("spec.usages")) {
        let usages: Vec<&str> = field.enumeration.iter().map(|usage| &**usage).collect();
        findings.errors.push(FieldError::not_supported(&subject.path(), subject.value, &usages));
    }
}

fn check_review_metadata(subject: &Subject<'_>, findings: &mut Findings) {
    let mut fields = subject.value.as_object().into_iter().flatten();
    if fields.any(|(field, _)| !["namespace", "managedFields"].contains(&field.as_str())) {
        let is_local = field::text(subject.object, &["kind"]) == Some("LocalSubjectAccessReview");
        findings.refuse(subject, if is_local { "must be empty except for namespace" } else { "must be empty" });
    }
}

fn check_api_service_name(subject: &Subject<'_>, findings: &mut Findings) {
    let text = |path: [&str; 2]| field::text_or_empty(subject.value, &path);
    let wanted = format!("{}.{}", text(["spec", "version"]), text(["spec", "group"]));
    for field in ["generateName", "name"] {
        let name = text(["metadata", field]);
        if name != wanted && !name.is_empty() && names::path_segment(name).is_empty() {
            let detail = format!("must be `spec.version+\".\"+spec.group`: {wanted:?}");
            findings.errors.push(FieldError::invalid(&Path::new("metadata").child(field), &name.into(), &detail));
        }
    }
}

fn refuse_local_ca_bundle(subject: &Subject<'_>, findings: &mut Findings) {
    let shown = format!("{} bytes", STANDARD.decode(subject.text()).unwrap_or_default().len());
    findings.errors.push(FieldError::invalid(
        &subject.path(),
        &shown.into(),
        "local APIServices may not have a caBundle",
    ));
}

fn default_stored_version(definition: &mut Value) {
    if field::items(definition, &["status", "storedVersions"]).is_empty() {
        let mut versions = field::items(definition, &["spec", "versions"]).iter();
        if let Some(name) =
            versions.find(|version| field::flag(version, &["storage"])).and_then(|own| own.get("name")).cloned()
        {
            field::push(definition, &["status", "storedVersions"], name);
        }
    }
}

/// Returns the string formats that the schemas of `versions` name and that validation does not know.
fn list_unknown_formats(versions: &Value) -> BTreeSet<&str> {
    let versions = field::items(versions, &[]).iter();
    let mut open: Vec<&Value> =
        versions.filter_map(|version| field::get(version, &["schema", "openAPIV3Schema"])).collect();
    let mut formats = BTreeSet::new();

    while let Some(schema) = open.pop() {
        if field::text(schema, &["type"]) == Some("string") {
            formats.extend(field::text(schema, &["format"]).filter(|format| !values::is_text_format(format)));
        }
        open.extend(field::map(schema, &["properties"]).into_iter().flat_map(serde_json::Map::values));
        open.extend(["items", "additionalProperties"].into_iter().filter_map(|keyword| schema.get(keyword)));
    }

    formats
}

fn warn_of_formats(subject: &Subject<'_>, findings: &mut Findings) {
    let formats = list_unknown_formats(subject.value);
    let before = subject.old.map(list_unknown_formats).unwrap_or_default();
    findings.warnings.extend(formats.difference(&before).map(|format| format!("unrecognized format {format:?}")));
}

fn check_accepted_names(subject: &Subject<'_>, findings: &mut Findings) {
    definition::check_names(subject.value, &subject.path(), &mut findings.errors);
}

fn check_distinguisher(subject: &Subject<'_>, findings: &mut Findings) {
    const METHODS: [&str; 2] = ["ByNamespace", "ByUser"];
    let method = field::text_or_empty(subject.value, &["type"]);
    if !METHODS.contains(&method) {
        let shown = serde_json::json!({"Type": method});
        findings.errors.push(FieldError::not_supported(&subject.path().child("type"), &shown, &METHODS));
    }
}

fn flow_namespace(text: &str) -> Vec<String> {
    let details = names::dns1123_label(text).into_iter();
    details.map(|detail| format!("each member of this list must be '*' or a DNS-1123 label; {detail}")).collect()
}

fn flow_url(text: &str) -> Vec<String> {
    let problems = [
        (text.is_empty(), "must not be empty"),
        (!text.starts_with('/'), "must start with slash"),
        (text.contains(' '), "must not contain white-space"),
        (text.contains("//"), "must not contain double slash"),
        (text.strip_suffix("/*").unwrap_or(text).contains('*'), "wildcard can only do suffix matching"),
    ];
    problems.into_iter().filter(|(applies, _)| *applies).take(1).map(|(_, detail)| detail.to_owned()).collect()
}

fn check_flow_verbs(subject: &Subject<'_>, findings: &mut Findings) {
    const VERBS: [&str; 9] =
        ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
    if !field::items(subject.value, &[]).iter().all(|verb| VERBS.iter().any(|known| verb == known)) {
        findings.errors.push(FieldError::not_supported(&subject.path(), subject.value, &VERBS));
    }
}

/// Checks the `handSize` of a priority level: the number of queues (the *hand*) that shuffle sharding picks for a flow
/// of requests. A hand is chosen by 60 bits of a hash, so at most 2^60 hands may exist.
fn check_hand_size(subject: &Subject<'_>, findings: &mut Findings) {
    let [size, queues] = ["handSize", "queues"].map(|field| field::int(subject.value, &[field]).unwrap_or(0));
    let hands = u32::try_from(size).ok().map(|size| u128::from(queues.unsigned_abs()).checked_pow(size));
    let detail = match hands {
        None => return,
        Some(_) if size > queues => format!("should not be greater than queues ({queues})"),
        Some(Some(hands)) if hands <= 1 << 60 => return,
        Some(_) => {
            format!("required entropy bits of deckSize {queues} and handSize {size} should not be greater than 60")
        }
    };

    findings.errors.push(FieldError::invalid(&subject.path().child("handSize"), &size.into(), &detail));
}
