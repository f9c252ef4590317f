//! The rule table of dynamic resource allocation (device classes, resource claims and resource slices), and the
//! functions that it calls.

use quilt_values::field_error::FieldError;
use quilt_values::{field, names};
use serde_json::Value;

use super::shared::{is_extended_resource, parse_lenient_cidr, unless};
use super::tables::{Findings, Module, Subject};
use super::{IMMUTABLE, invalid};
use crate::rules::cel::program::Program;
use crate::rules::cel::types::Type;

pub(super) const RULES: Module = Module {
    tables: &[include_str!("../../../kinds/rules/devices.rules")],
    formats: &[
        ("device-driver", |text| names::dns1123_subdomain(&text.to_lowercase())),
        ("extended-resource", |text| unless(is_extended_resource(text), "must be a valid extended resource name")),
        ("interface-address", interface_address),
        ("semantic-version", semantic_version),
    ],
    checks: &[
        ("device-expression", check_expression),
        ("device-parameters", check_parameters),
        ("both-requests", refuse_both_requests),
        ("same-claim", check_same_spec),
        ("same-allocation", check_same_allocation),
        ("device-template-metadata", check_template_metadata),
        ("request-name", check_request_name),
        ("pool-name", check_pool_name),
        ("allocated-device", check_allocated),
        ("slice-nodes", check_nodes),
        ("attribute-count", check_attribute_count),
        ("attribute-name", check_attribute_name),
        ("qualified-attribute", check_qualified_attribute),
        ("attribute-value", check_attribute_value),
    ],
    setters: &[],
};

/// The most bytes of a CEL expression, and of the parameters of a driver.
const BYTES_MAX: usize = 10 << 10;
const ATTRIBUTES_MAX: usize = 32;
const ID_BYTES_MAX: usize = 32;

fn interface_address(text: &str) -> Vec<String> {
    match parse_lenient_cidr(text).map(|(address, length)| format!("{address}/{length}")) {
        Some(usual) => unless(usual == text, &format!("must be in canonical form ({usual:?})")),
        None => unless(false, "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)"),
    }
}

fn semantic_version(text: &str) -> Vec<String> {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
    let is_short = |word: &str| is_word(word) && !(is_number(word) && word.len() > 1 && word.starts_with('0'));

    let (rest, build) = text.split_once('+').unwrap_or((text, "0"));
    let (core, prerelease) = rest.split_once('-').unwrap_or((rest, "0"));
    let is_valid = core.split('.').count() == 3
        && core.split('.').all(|word| is_number(word) && is_short(word))
        && prerelease.split('.').all(is_short)
        && build.split('.').all(is_word);
    unless(is_valid, "must be a string compatible with semver.org spec 2.0.0")
}

/// Checks that a CEL device selector compiles and returns a boolean. The fields of the variable `device` are not
/// checked.
fn check_expression(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.text().len() > BYTES_MAX || subject.old == Some(subject.value) {
        return;
    }

    let detail = match Program::compile(subject.text(), &[("device", Type::Dyn)]) {
        Ok(program) if matches!(program.root.ty, Type::Bool | Type::Dyn) => return,
        Ok(program) => format!("must evaluate to bool or the unknown type, not {}", program.root.ty),
        Err(errors) => format!("compilation failed: {errors}"),
    };
    findings.errors.push(FieldError::invalid(&subject.path(), &subject.text().into(), &detail));
}

fn check_parameters(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.value.to_string().len() > BYTES_MAX {
        findings.errors.push(FieldError::too_long(&subject.path(), BYTES_MAX));
    }
}

fn refuse_both_requests(subject: &Subject<'_>, findings: &mut Findings) {
    let detail = "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
    findings.errors.push(FieldError::invalid(&subject.path(), &Value::Null, detail));
}

/// The fields of Kubernetes' Go struct for tolerations, in the notation of `quilt_values::go_struct`. Errors use them
/// to print a value as Kubernetes does.
const TOLERATIONS: &str = "Tolerations? { Key Operator Value Effect TolerationSeconds? }";

/// Refuses a change of the spec of a ResourceClaim or a ResourceClaimTemplate.
fn check_same_spec(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.old.is_none_or(|old| old == subject.value) {
        return;
    }

    let class = "DeviceClassName Selectors? { CEL? { Expression } } AllocationMode Count=0";
    let claim = format!(
        "Devices {{ Requests? {{ Name Exactly? {{ {class} AdminAccess? {TOLERATIONS} Capacity? }} \
         FirstAvailable? {{ Name {class} {TOLERATIONS} Capacity? }} }} \
         Constraints? {{ Requests? MatchAttribute? DistinctAttribute? }} \
         Config? {{ Requests? Opaque? {{ Driver Parameters? }} }} }}"
    );

    let Some(spec) = subject.value.get("spec") else { return findings.refuse_struct(subject, &claim, IMMUTABLE) };
    let mut shown = subject.value.get("metadata").cloned().unwrap_or_default();
    field::set(&mut shown, &["spec"], spec.clone());
    let shape = format!("labels annotations Spec {{ {claim} }}");
    findings.errors.push(quilt_values::go_struct::invalid(&subject.path(), &shown, &shape, IMMUTABLE));
}

/// Refuses a changed allocation if the claim had one before. The other errors in the allocation are then dropped.
fn check_same_allocation(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.old.is_some_and(|old| !old.is_null()) {
        findings.errors.retain(|error| !error.field.starts_with("status.allocation"));
        let shape = format!(
            "Devices {{ Results? {{ Request Driver Pool Device AdminAccess? {TOLERATIONS} BindingConditions? \
             BindingFailureConditions? ShareID? ConsumedCapacity? }} Config? }} NodeSelector? AllocationTimestamp?"
        );
        findings.refuse_struct(subject, &shape, IMMUTABLE);
    }
}

fn check_template_metadata(subject: &Subject<'_>, findings: &mut Findings) {
    let fields = subject.value.as_object().into_iter().flat_map(serde_json::Map::keys);
    for field in fields.filter(|field| !["labels", "annotations"].contains(&field.as_str())) {
        findings.errors.push(FieldError::forbidden(&subject.path().child(field), "cannot be set"));
    }
}

/// Checks that the text is `REQUEST` or `REQUEST/SUBREQUEST`, and names a request of the same claim.
fn check_request_name(subject: &Subject<'_>, findings: &mut Findings) {
    let text = subject.text();
    let spec = field::get(subject.object, &["spec", "spec"]).or_else(|| subject.object.get("spec"));
    let find = |list: &'_ [Value], name: &str| {
        // Search only the first 64 items, because a longer list is refused anyway.
        list.iter().take(64).position(|item| field::text_or_empty(item, &["name"]) == name)
    };

    let requests = field::items(spec.unwrap_or(&Value::Null), &["devices", "requests"]);
    let (name, subrequest) = text.split_once('/').map_or((text, None), |(name, rest)| (name, Some(rest)));
    let exists = find(requests, name).and_then(|index| requests.get(index)).is_some_and(|request| {
        subrequest.is_none_or(|name| find(field::items(request, &["firstAvailable"]), name).is_some())
    });

    if text.matches('/').count() < 2 {
        for part in text.split('/') {
            invalid(&mut findings.errors, &subject.path(), part, names::dns1123_label(part));
        }
    }

    let detail =
        "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
    invalid(&mut findings.errors, &subject.path(), text, unless(exists, detail));
}

fn check_pool_name(subject: &Subject<'_>, findings: &mut Findings) {
    if subject.text().len() > names::SUBDOMAIN_BYTES_MAX {
        findings.errors.push(FieldError::too_long(&subject.path(), names::SUBDOMAIN_BYTES_MAX));
    }
    for part in subject.text().split('/').take(names::SUBDOMAIN_BYTES_MAX) {
        invalid(&mut findings.errors, &subject.path(), part, names::dns1123_subdomain(part));
    }
}

fn check_allocated(subject: &Subject<'_>, findings: &mut Findings) {
    let identify = |device| ["driver", "pool", "device"].map(|field| field::text_or_empty(device, &[field]));
    let results = field::items(subject.object, &["status", "allocation", "devices", "results"]);
    let own = identify(subject.value);
    if !results.iter().take(64).any(|result| identify(result) == own) {
        let detail = "must be an allocated device in the claim";
        findings.errors.push(FieldError::invalid(&subject.path(), &own.join("/").into(), detail));
    }
}

fn check_nodes(subject: &Subject<'_>, findings: &mut Findings) {
    const DETAIL: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    let is_set =
        |field: &&str| field::get(subject.value, &[*field]).is_some_and(|value| *value != false && *value != "");
    let fields = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"].into_iter().filter(is_set);
    let fields: Vec<String> = fields.map(|field| format!("`{field}`")).collect();

    match fields.len() {
        0 => findings.errors.push(FieldError::required(&subject.path(), DETAIL)),
        1 => {}
        _ => {
            let shown = format!("{{{}}}", fields.join(", "));
            let detail = format!("{DETAIL}, but multiple fields are set");
            findings.errors.push(FieldError::invalid(&subject.path(), &shown.into(), &detail));
        }
    }
}

fn check_attribute_count(subject: &Subject<'_>, findings: &mut Findings) {
    let maps = ["attributes", "capacity"].into_iter().filter_map(|field| field::map(subject.value, &[field]));
    let count: usize = maps.map(serde_json::Map::len).sum();
    if count > ATTRIBUTES_MAX {
        let detail = format!("the total number of attributes and capacities must not exceed {ATTRIBUTES_MAX}");
        findings.errors.push(FieldError::invalid(&subject.path(), &count.into(), &detail));
    }
}

/// Checks that the name of an attribute has the form `[DOMAIN/]IDENTIFIER`.
fn check_attribute_name(subject: &Subject<'_>, findings: &mut Findings) {
    const FORM: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of \
                        alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for \
                        validation is '[A-Za-z_][A-Za-z0-9_]*')";
    let text = subject.text();
    let at = subject.path();
    let errors = &mut findings.errors;
    let (domain, id) = text.split_once('/').map_or((None, text), |(domain, id)| (Some(domain), id));

    match domain {
        _ if subject.value.is_null() => return errors.push(FieldError::required(&at, "")),
        _ if text.is_empty() => return errors.push(FieldError::required(&at, "name required")),
        Some("") => errors.push(FieldError::required(&at, "the domain must not be empty")),
        Some(domain) => {
            if domain.len() > names::LABEL_BYTES_MAX {
                errors.push(FieldError::too_long(&at, names::LABEL_BYTES_MAX));
            }
            invalid(errors, &at, domain, names::dns1123_subdomain(&domain.to_lowercase()));
        }
        None => {}
    }

    if id.is_empty() {
        return errors.push(FieldError::required(&at, "the name must not be empty"));
    }
    if id.len() > ID_BYTES_MAX {
        errors.push(FieldError::too_long(&at, ID_BYTES_MAX));
    }
    let is_valid = !id.starts_with(|first: char| first.is_ascii_digit())
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    invalid(errors, &at, id, unless(is_valid, FORM));
}

fn check_qualified_attribute(subject: &Subject<'_>, findings: &mut Findings) {
    check_attribute_name(subject, findings);
    if !subject.text().is_empty() && !subject.text().contains('/') {
        findings.refuse(subject, "must include a domain");
    }
}

fn check_attribute_value(subject: &Subject<'_>, findings: &mut Findings) {
    const DETAIL: &str = "exactly one value must be specified";
    match subject.value.as_object().map_or(0, serde_json::Map::len) {
        0 => findings.errors.push(FieldError::required(&subject.path(), DETAIL)),
        1 => {}
        _ => findings.refuse_struct(
            subject,
            "IntValue:int? BoolValue:bool? StringValue:string? VersionValue:version?",
            DETAIL,
        ),
    }
}
