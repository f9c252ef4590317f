//! The rule tables of the networking kinds, and the functions that they call for Ingresses, NetworkPolicies,
//! ServiceCIDRs and IPAddresses. The functions for Services and their endpoints are in [`super::service`].

use std::net::IpAddr;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{field, names};
use serde_json::{Value, json};

use super::shared::{mask, parse_lenient_cidr, parse_lenient_ip};
use super::tables::{Findings, Module, Subject};
use super::{IMMUTABLE, invalid, service};

pub(super) const NOT_AN_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
pub(super) const NOT_A_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
pub(super) const NOT_A_PORT: &str = "must be between 1 and 65535, inclusive";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

pub(super) const RULES: Module = Module {
    tables: &[include_str!("../../../kinds/rules/service.rules"), include_str!("../../../kinds/rules/network.rules")],
    formats: &[
        ("canonical-ip", canonical_ip),
        ("clean-url-path", clean_url_path),
        ("domain", domain),
        ("host", host),
        ("no-ip", no_ip),
    ],
    checks: &[
        ("address-family", service::check_address_family),
        ("cidr-exceptions", check_exceptions),
        ("cluster-ips", service::check_cluster_ips),
        ("distinct-ports", service::check_distinct_ports),
        ("end-port", check_end_port),
        ("endpoint-ip", service::check_endpoint_ip),
        ("endpoint-port-names", service::require_port_names),
        ("external-name", service::check_external_name),
        ("ingress-backend", check_backend),
        ("ingress-class-annotation", check_class_annotation),
        ("ingress-class-namespace", check_class_namespace),
        ("ingress-controller", check_controller),
        ("ingress-controller-unchanged", check_same_controller),
        ("ingress-path-type", check_absent_path_type),
        ("ingress-routes", check_routes),
        ("parent-unchanged", check_parent),
        ("port-names", service::check_port_names),
        ("port-or-name", service::check_port_or_name),
        ("routable-ip", service::check_routable_ip),
        ("service-annotations", service::check_annotations),
        ("service-change", service::check_change),
        ("service-cidrs", check_service_cidrs),
        ("service-selector", service::check_selector),
        ("slice-port-names", service::check_slice_port_names),
        ("source-ranges", service::check_source_ranges),
    ],
    setters: &[],
};

pub(super) fn canonical_ip(text: &str) -> Vec<String> {
    let problem = match (text.parse::<IpAddr>(), parse_lenient_ip(text)) {
        (Err(_), None) => NOT_AN_IP.into(),
        (Err(_), Some(_)) => "must not have leading 0s".into(),
        (Ok(ip), _) if ip.to_canonical() != ip => "must not be an IPv4-mapped IPv6 address".into(),
        (Ok(ip), _) if ip.to_string() != text => format!("must be in canonical form (\"{ip}\")"),
        (Ok(_), _) => return Vec::new(),
    };
    vec![problem]
}

fn canonical_cidr(text: &str) -> Vec<String> {
    let Some((ip, length)) = parse_lenient_cidr(text) else { return vec![NOT_A_CIDR.into()] };

    let canonical = format!("{ip}/{length}");
    let problem = match ip {
        IpAddr::V4(_) if canonical != text => "must not have leading 0s in IP or prefix length".into(),
        _ if ip.to_canonical() != ip => "must not have an IPv4-mapped IPv6 address".into(),
        _ if mask(ip, length) != ip => "must not have bits set beyond the prefix length".into(),
        _ if canonical != text => format!("must be in canonical form ({canonical:?})"),
        _ => return Vec::new(),
    };
    vec![problem]
}

fn no_ip(text: &str) -> Vec<String> {
    match parse_lenient_ip(text) {
        Some(_) => vec!["must be a DNS name, not an IP address".into()],
        None => Vec::new(),
    }
}

fn host(text: &str) -> Vec<String> {
    if !text.contains('*') {
        return names::dns1123_subdomain(text);
    }
    if text.strip_prefix("*.").is_some_and(|rest| names::dns1123_subdomain(rest).is_empty()) {
        return Vec::new();
    }

    vec![
        "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of \
         lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', \
         regex used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
            .into(),
    ]
}

fn domain(text: &str) -> Vec<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    match names::dns1123_subdomain(name) {
        _ if text.is_empty() => Vec::new(),
        problems if !problems.is_empty() => vec![problems.join(",")],
        _ if !name.contains('.') => vec!["should be a domain with at least two segments separated by dots".into()],
        _ => name.split('.').flat_map(names::dns1123_label).take(1).collect(),
    }
}

fn clean_url_path(text: &str) -> Vec<String> {
    let parts = ["//", "/./", "/../", "%2f", "%2F"].into_iter().filter(|part| text.contains(part));
    let ends = ["/..", "/."].into_iter().filter(|end| text.ends_with(end));
    let parts = parts.map(|part| format!("must not contain '{part}'"));
    parts.chain(ends.map(|end| format!("cannot end with '{end}'"))).collect()
}

fn check_routes(spec: &Subject<'_>, findings: &mut Findings) {
    if field::items(spec.value, &["rules"]).is_empty() && field::get(spec.value, &["defaultBackend"]).is_none() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        findings.errors.push(FieldError::invalid(&spec.path(), &Value::Null, detail));
    }
}

fn check_absent_path_type(path_type: &Subject<'_>, findings: &mut Findings) {
    findings.errors.push(match path_type.value {
        Value::Null => FieldError::required(&path_type.path(), "pathType must be specified"),
        empty => FieldError::not_supported(&path_type.path(), empty, &["Exact", "ImplementationSpecific", "Prefix"]),
    });
}

fn check_backend(backend: &Subject<'_>, findings: &mut Findings) {
    let has = |field: &str| field::get(backend.value, &[field]).is_some();
    let has_name = !field::text_or_empty(backend.value, &["service", "port", "name"]).is_empty();
    let has_number = field::int(backend.value, &["service", "port", "number"]).is_some_and(|number| number != 0);
    let invalid = |detail: &str| FieldError::invalid(&backend.path(), &"".into(), detail);

    findings.errors.push(match (has("service"), has("resource")) {
        (true, true) => invalid("cannot set both resource and service backends"),
        (false, false) => invalid("resource or service backend is required"),
        (true, false) if has_name && has_number => invalid("cannot set both port name & port number"),
        (true, false) if !has_name && !has_number => {
            FieldError::required(&backend.path(), "port name or number is required")
        }
        _ => return,
    });
}

fn check_class_annotation(ingress: &Subject<'_>, findings: &mut Findings) {
    let Some(annotation) = field::get(ingress.value, &["metadata", "annotations", CLASS_ANNOTATION]) else { return };
    match field::get(ingress.value, &["spec", "ingressClassName"]) {
        None => findings
            .warnings
            .push(format!("annotation {CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' instead")),
        Some(class) if class != annotation => {
            let detail = "must match `ingressClassName` when both are specified";
            let at = Path::new("annotations").child(CLASS_ANNOTATION);
            findings.errors.push(FieldError::invalid(&at, annotation, detail));
        }
        Some(_) => {}
    }
}

fn check_same_controller(controller: &Subject<'_>, findings: &mut Findings) {
    if controller.old.is_some_and(|old| old.as_str().unwrap_or_default() != controller.text()) {
        findings.errors.push(FieldError::invalid(&controller.path(), &controller.text().into(), IMMUTABLE));
    }
}

fn check_controller(controller: &Subject<'_>, findings: &mut Findings) {
    let text = controller.text();
    let at = controller.path();
    let errors = &mut findings.errors;
    let Some((domain, path)) = text.split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty())
    else {
        return invalid(errors, &at, text, vec!["must be a domain-prefixed path (such as \"acme.io/foo\")".into()]);
    };

    invalid(errors, &at, domain, names::dns1123_subdomain(domain));
    if !path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte)) {
        let detail = r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')";
        invalid(errors, &at, path, vec![detail.into()]);
    }
}

fn check_class_namespace(namespace: &Subject<'_>, findings: &mut Findings) {
    match namespace.value.as_str() {
        None => {
            findings.errors.push(FieldError::required(&namespace.path(), "`parameters.scope` is set to 'Namespace'"));
        }
        Some(name) => invalid(&mut findings.errors, &namespace.path(), name, names::dns1123_label(name)),
    }
}

fn check_end_port(port: &Subject<'_>, findings: &mut Findings) {
    let Some(last) = field::int(port.value, &["endPort"]) else { return };
    let mut refuse = |shown: i64, detail: &str| {
        findings.errors.push(FieldError::invalid(&port.path().child("endPort"), &shown.into(), detail));
    };

    match field::get(port.value, &["port"]).map(Value::as_i64) {
        None => refuse(last, "may not be specified when `port` is not specified"),
        Some(None) => refuse(last, "may not be specified when `port` is non-numeric"),
        Some(Some(first)) => {
            if last < first {
                refuse(first, "must be greater than or equal to `port`");
            }
            if !(1..=65_535).contains(&last) {
                refuse(last, NOT_A_PORT);
            }
        }
    }
}

fn check_exceptions(block: &Subject<'_>, findings: &mut Findings) {
    let text = field::text_or_empty(block.value, &["cidr"]);
    let Some((whole, length)) = parse_lenient_cidr(text) else { return };

    // Refuse a range with leading zeros. The agents that enforce NetworkPolicies on the nodes skip such a range, and
    // would then allow or deny other addresses than the author means.
    let has_zeros = |text: &str| {
        let (address, length) = text.split_once('/').unwrap_or_default();
        address.parse::<IpAddr>().is_err() || (length.len() > 1 && length.starts_with('0'))
    };
    let zeros = "must not have leading 0s in IP or prefix length";
    if has_zeros(text) {
        findings.errors.push(FieldError::invalid(&block.path().child("cidr"), &text.into(), zeros));
    }

    for (index, except) in field::items(block.value, &["except"]).iter().enumerate() {
        let text = except.as_str().unwrap_or_default();
        let detail = match parse_lenient_cidr(text) {
            None => NOT_A_CIDR,
            Some(_) if has_zeros(text) => zeros,
            Some((part, own)) if own > length && mask(part, length) == mask(whole, length) => continue,
            Some(_) => "must be a strict subset of `cidr`",
        };
        findings.errors.push(FieldError::invalid(&block.path().child("except").index(index), except, detail));
    }
}

/// Checks the ranges of a ServiceCIDR. An update can only add a range of the other address family.
fn check_service_cidrs(spec: &Subject<'_>, findings: &mut Findings) {
    let cidrs = field::items(spec.value, &["cidrs"]);
    let at = spec.path().child("cidrs");
    let errors = &mut findings.errors;

    if let Some(old) = spec.old.map(|old| field::items(old, &["cidrs"])) {
        if old.len() != cidrs.len() && (old.len(), cidrs.len()) != (1, 2) {
            return errors.push(FieldError::invalid(&at, &cidrs.into(), IMMUTABLE));
        }
        let changed = cidrs.iter().zip(old).enumerate().filter(|(_, (new, old))| new != old);
        errors.extend(changed.map(|(index, (new, _))| FieldError::invalid(&at.index(index), new, IMMUTABLE)));
        if !cidrs.starts_with(old) {
            return;
        }
    }

    if cidrs.iter().filter_map(Value::as_str).any(|cidr| cidr.contains(':')) {
        findings
            .without_effect
            .push("spec.cidrs: an IPv6 range has no effect here: Services get IPv4 addresses".into());
    }

    let is_ipv4 = |cidr: &Value| parse_lenient_cidr(cidr.as_str()?).map(|(ip, _)| ip.is_ipv4());
    match cidrs {
        [] => return errors.push(FieldError::required(&at, "at least one CIDR required")),
        [_, _, _, ..] => {
            return errors.push(FieldError::invalid(&at, &json!({"CIDRs": cidrs}), "may only hold up to 2 values"));
        }
        _ => {}
    }

    for (index, cidr) in cidrs.iter().filter_map(Value::as_str).enumerate() {
        invalid(errors, &at.index(index), cidr, canonical_cidr(cidr));
    }
    if matches!(cidrs, [first, second] if is_ipv4(first).zip(is_ipv4(second)).is_some_and(|(one, other)| one == other))
    {
        let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errors.push(FieldError::invalid(&at, &cidrs.into(), detail));
    }
}

fn check_parent(parent: &Subject<'_>, findings: &mut Findings) {
    let show = |parent: &Value| {
        if parent.is_null() {
            return parent.to_string();
        }
        let [group, resource, namespace, name] =
            ["group", "resource", "namespace", "name"].map(|field| field::text_or_empty(parent, &[field]));
        format!("{{\"Group\":{group:?},\"Resource\":{resource:?},\"Namespace\":{namespace:?},\"Name\":{name:?}}}")
    };

    let shown = show(parent.value);
    if parent.old.is_some_and(|old| show(old) != shown) {
        let reason = quilt_values::field_error::FieldErrorReason::Invalid;
        findings.errors.push(FieldError::new(reason, &parent.path(), Some(&shown), IMMUTABLE));
    }
}

#[cfg(test)]
mod tests;
