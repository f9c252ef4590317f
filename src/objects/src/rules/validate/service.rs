//! The functions that the rule table of Services, Endpoints and EndpointSlices calls, for checks that a table cannot
//! express.
//!
//! The rule table is the text file `kinds/rules/service.rules`, which lists the rules of each field.

use std::collections::BTreeSet;
use std::net::IpAddr;

use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::well_known::API_SERVICE;
use quilt_values::{field, names};
use serde_json::Value;

use super::network::{NOT_A_CIDR, NOT_A_PORT, NOT_AN_IP, canonical_ip};
use super::shared::{parse_lenient_cidr, parse_lenient_ip};
use super::tables::{Findings, Rules, Subject};
use super::{ERRORS_MAX, IMMUTABLE, invalid, labels};

const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// The earlier name of [`TOPOLOGY_MODE`].
const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const UNCHANGEABLE: &str = "may not change once set";

pub(super) fn check_annotations(service: &Subject<'_>, findings: &mut Findings) {
    let get = |key: &str| field::get(service.value, &["metadata", "annotations", key]);
    let Some(hints) = get(TOPOLOGY_HINTS) else { return };
    findings.warnings.push(format!("annotation {TOPOLOGY_HINTS} is deprecated, please use {TOPOLOGY_MODE} instead"));
    if let Some(mode) = get(TOPOLOGY_MODE).filter(|mode| *mode != hints) {
        let detail = format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified");
        findings.errors.push(FieldError::invalid(&Path::new("metadata.annotations").key(TOPOLOGY_MODE), mode, &detail));
    }
}

/// Checks that the `clusterIP`, `loadBalancerClass` and `healthCheckNodePort` of a Service do not change as long as its
/// type needs them.
pub(super) fn check_change(service: &Subject<'_>, findings: &mut Findings) {
    let (Some(new), Some(old)) = (service.value.get("spec"), service.old.and_then(|old| old.get("spec"))) else {
        return;
    };

    let both = |field: &str| [new, old].map(|spec| field::text_or_empty(spec, &[field]));
    let types = both("type");
    let [ip, old_ip] = both("clusterIP");
    let errors = &mut findings.errors;
    let value = |field: &str| new.get(field).unwrap_or(&Value::Null);

    let is_readable = ip == "None" || ip.parse::<IpAddr>().is_ok();
    if is_readable && !old_ip.is_empty() && ip != old_ip && !types.contains(&"ExternalName") {
        errors.push(FieldError::invalid(&Path::new("spec.clusterIPs[0]"), value("clusterIPs"), UNCHANGEABLE));
    }

    if service.rules < Rules::LEVEL_2 || types != ["LoadBalancer"; 2] {
        return;
    }

    let changes = |field: &str| field::get(new, &[field]) != field::get(old, &[field]);
    if changes("loadBalancerClass") {
        errors.push(FieldError::invalid(
            &Path::new("spec.loadBalancerClass"),
            value("loadBalancerClass"),
            UNCHANGEABLE,
        ));
    }
    if both("externalTrafficPolicy") == ["Local"; 2] && changes("healthCheckNodePort") {
        errors.push(FieldError::forbidden(&Path::new("spec.healthCheckNodePort"), IMMUTABLE));
    }
}

pub(super) fn check_external_name(spec: &Subject<'_>, findings: &mut Findings) {
    let name = field::text_or_empty(spec.value, &["externalName"]);
    let at = spec.path().child("externalName");
    match name.strip_suffix('.').unwrap_or(name) {
        "" => findings.errors.push(FieldError::required(&at, "")),
        name => invalid(&mut findings.errors, &at, name, names::dns1123_subdomain(name)),
    }
}

pub(super) fn check_selector(selector: &Subject<'_>, findings: &mut Findings) {
    labels(Some(selector.value), &selector.path(), &mut findings.errors);
}

/// Returns the index and the name of each port.
fn list_port_names<'a>(ports: &Subject<'a>) -> impl Iterator<Item = (usize, &'a str)> + use<'a> {
    field::items(ports.value, &[]).iter().map(|port| field::text_or_empty(port, &["name"])).enumerate()
}

pub(super) fn require_port_names(ports: &Subject<'_>, findings: &mut Findings) {
    let is_one_of_several = field::items(ports.value, &[]).len() > 1;
    for (index, _) in list_port_names(ports).filter(|(_, name)| is_one_of_several && name.is_empty()) {
        findings.errors.push(FieldError::required(&ports.path().index(index).child("name"), ""));
    }
}

pub(super) fn check_port_names(ports: &Subject<'_>, findings: &mut Findings) {
    require_port_names(ports, findings);

    let mut seen = BTreeSet::new();
    for (index, name) in list_port_names(ports).filter(|(_, name)| !name.is_empty()) {
        let at = ports.path().index(index).child("name");
        invalid(&mut findings.errors, &at, name, names::dns1123_label(name));
        if !seen.insert(name) {
            findings.errors.push(FieldError::duplicate(&at, &name.into()));
        }
    }
}

/// Refuses duplicate port names of an EndpointSlice. Unlike the table's rule `unique`, this also counts the empty name.
pub(super) fn check_slice_port_names(ports: &Subject<'_>, findings: &mut Findings) {
    let mut seen = BTreeSet::new();
    for (index, name) in list_port_names(ports) {
        if !seen.insert(name) {
            findings.errors.push(FieldError::duplicate(&ports.path().index(index).child("name"), &name.into()));
        }
    }
}

pub(super) fn check_port_or_name(port: &Subject<'_>, findings: &mut Findings) {
    match (port.value.as_str(), port.value.as_i64().unwrap_or(0)) {
        (Some(name), _) => invalid(&mut findings.errors, &port.path(), name, names::port_name(name)),
        (None, 1..=65_535) => {}
        (None, number) => findings.errors.push(FieldError::invalid(&port.path(), &number.into(), NOT_A_PORT)),
    }
}

pub(super) fn check_distinct_ports(ports: &Subject<'_>, findings: &mut Findings) {
    let mut seen = BTreeSet::new();
    for field in ["nodePort", "port"] {
        for (index, port) in field::items(ports.value, &[]).iter().enumerate() {
            let protocol = field::text_or_empty(port, &["protocol"]);
            let number = field::int(port, &[field]).unwrap_or(0);
            let is_node_port = field == "nodePort";
            if is_node_port && (number == 0 || ports.rules < Rules::LEVEL_2) {
                continue;
            }
            let is_first = seen.insert((field, protocol, number));
            if is_first {
                continue;
            }

            let at = ports.path().index(index);
            if is_node_port {
                findings.errors.push(FieldError::duplicate(&at.child(field), &number.into()));
                continue;
            }
            let shown = format!(
                r#"{{"Name":"","Protocol":{protocol:?},"AppProtocol":null,"Port":{number},"TargetPort":0,"NodePort":0}}"#
            );
            findings.errors.push(FieldError::new(FieldErrorReason::Duplicate, &at, Some(&shown), ""));
        }
    }
}

/// Checks the cluster IPs and the address families, in steps. A step runs only if the earlier steps, on which it
/// relies, found no error.
pub(super) fn check_cluster_ips(spec: &Subject<'_>, findings: &mut Findings) {
    let mut errors = check_addresses(spec.value, spec.rules);
    for step in [check_families, check_single_stack, check_supported_families] {
        if errors.is_empty() && spec.rules >= Rules::LEVEL_2 {
            errors = step(spec.value);
        }
    }
    findings.errors.append(&mut errors);
}

fn family_of(ip: &Value) -> Option<&'static str> {
    ip.as_str()?.parse::<IpAddr>().ok().map(|ip| if ip.is_ipv4() { "IPv4" } else { "IPv6" })
}

fn check_addresses(spec: &Value, rules: Rules) -> Vec<FieldError> {
    let ip = field::text_or_empty(spec, &["clusterIP"]);
    let ips = field::items(spec, &["clusterIPs"]);
    let at = Path::new("spec.clusterIPs");
    let is_strict = rules >= Rules::LEVEL_2;
    let mut errors = Vec::new();
    let refuse = |detail: &str| FieldError::invalid(&at, &ips.into(), detail);

    match ips.first().and_then(Value::as_str) {
        Some(_) if ip.is_empty() && is_strict => {
            errors.push(refuse("must be empty when `clusterIP` is not specified"));
        }
        Some(first) if !ip.is_empty() && first != ip && (is_strict || !first.is_empty()) => {
            errors.push(refuse("first value must match `clusterIP`"));
        }
        _ => {}
    }

    if is_strict && ips.len() > 2 {
        errors.push(refuse("may only hold up to 2 values"));
    }

    for (index, ip) in ips.iter().enumerate().filter(|(_, ip)| family_of(ip).is_none()) {
        match ip.as_str().unwrap_or_default() {
            "" | "None" if !is_strict => {}
            "None" if index == 0 => {
                if ips.len() > 1 {
                    errors.push(refuse("'None' must be the first and only value"));
                }
            }
            _ => errors.push(FieldError::invalid(&at.index(index), ip, NOT_AN_IP)),
        }
    }

    if is_strict && errors.is_empty() && matches!(ips, [first, second] if family_of(first) == family_of(second)) {
        errors.push(refuse("may specify no more than one IP for each IP family"));
    }

    errors
}

fn check_families(spec: &Value) -> Vec<FieldError> {
    let families = field::items(spec, &["ipFamilies"]);
    let at = Path::new("spec.ipFamilies");
    let mut errors = Vec::new();

    let mut seen = BTreeSet::new();
    for (index, family) in families.iter().enumerate() {
        if *family != "IPv4" && *family != "IPv6" {
            errors.push(FieldError::not_supported(&at.index(index), family, &["IPv4", "IPv6"]));
        }
        if !seen.insert(family.as_str()) {
            errors.push(FieldError::duplicate(&at.index(index), family));
        }
    }

    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    if let Some(policy) = field::text(spec, &["ipFamilyPolicy"]).filter(|policy| !policies.contains(policy)) {
        errors.push(FieldError::not_supported(&Path::new("spec.ipFamilyPolicy"), &policy.into(), &policies));
    }

    for (index, (ip, family)) in field::items(spec, &["clusterIPs"]).iter().zip(families).enumerate() {
        if let Some(family @ ("IPv4" | "IPv6")) = family.as_str()
            && family_of(ip).is_some_and(|own| own != family)
        {
            let detail = format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
            errors.push(FieldError::invalid(&Path::new("spec.clusterIPs").index(index), ip, &detail));
        }
    }

    errors
}

fn check_single_stack(spec: &Value) -> Vec<FieldError> {
    let policy = field::text_or_empty(spec, &["ipFamilyPolicy"]);
    let ips = field::items(spec, &["clusterIPs"]);
    let mut errors = Vec::new();
    for (field, words) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if policy == "SingleStack" && field::items(spec, &[field]).len() == 2 {
            let detail = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {words} are specified");
            errors.push(FieldError::invalid(&Path::new("spec.ipFamilyPolicy"), &policy.into(), &detail));
        }
    }

    let without_family = ips.iter().enumerate().skip(field::items(spec, &["ipFamilies"]).len());
    for (index, _) in without_family.filter(|(_, ip)| family_of(ip) == Some("IPv6")) {
        let detail = "IPv6 is not configured on this cluster";
        errors.push(FieldError::invalid(&Path::new("spec.clusterIPs").index(index), &ips.into(), detail));
    }

    errors
}

/// Refuses IPv6 and dual-stack Services, since clusters have IPv4 only. A headless Service without a selector may have
/// both families.
fn check_supported_families(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if crate::rules::hooks::service::has_any_family(spec) {
        return errors;
    }

    if let Some(policy @ "RequireDualStack") = field::text(spec, &["ipFamilyPolicy"]) {
        let detail = "this cluster is not configured for dual-stack services";
        errors.push(FieldError::invalid(&Path::new("spec.ipFamilyPolicy"), &policy.into(), detail));
    }
    for (index, family) in field::items(spec, &["ipFamilies"]).iter().enumerate().filter(|(_, own)| *own == "IPv6") {
        let at = Path::new("spec.ipFamilies").index(index);
        errors.push(FieldError::invalid(&at, family, "not configured on this cluster"));
    }

    errors
}

/// Checks the source ranges of a load balancer. The field takes precedence over the annotation.
pub(super) fn check_source_ranges(spec: &Subject<'_>, findings: &mut Findings) {
    let listed = field::items(spec.value, &["loadBalancerSourceRanges"]);
    let (at, ranges): (Path, Vec<&str>) = match field::text(spec.object, &["metadata", "annotations", SOURCE_RANGES]) {
        // Kubernetes' errors spell the field with a capital letter.
        _ if !listed.is_empty() => {
            (Path::new("spec.LoadBalancerSourceRanges"), listed.iter().filter_map(Value::as_str).collect())
        }
        Some(text) => {
            let ranges = if text.trim().is_empty() { Vec::new() } else { text.split(',').collect() };
            (Path::new("metadata.annotations").key(SOURCE_RANGES), ranges)
        }
        None => return,
    };

    if field::text(spec.value, &["type"]) != Some("LoadBalancer") {
        findings.errors.push(FieldError::forbidden(&at, "may only be used when `type` is 'LoadBalancer'"));
    }

    let ranges = ranges.into_iter().map(str::trim).enumerate();
    let find_problem = |range: &str| match parse_lenient_cidr(range) {
        None => Some(NOT_A_CIDR.to_owned()),
        Some(_) if spec.rules >= Rules::LEVEL_3 => super::shared::strict_cidr(range).pop(),
        Some(_) => None,
    };
    let problems = ranges.filter_map(|(index, range)| Some((index, range, find_problem(range)?)));
    for (index, range, problem) in problems.take(ERRORS_MAX) {
        let at = if listed.is_empty() { at.clone() } else { at.index(index) };
        findings.errors.push(FieldError::invalid(&at, &range.into(), &problem));
    }
}

/// Refuses an endpoint address or external IP that is unspecified, loopback or link-local.
///
/// The Service `default/kubernetes` may have loopback addresses, because control-plane replicas that run on one host
/// listen on them.
pub(super) fn check_routable_ip(ip: &Subject<'_>, findings: &mut Findings) {
    let Some(address) = parse_lenient_ip(ip.text()).map(|address| address.to_canonical()) else { return };
    let metadata = |field: &str| field::text_or_empty(ip.object, &["metadata", field]);
    let (is_local, is_local_multicast) = match address {
        IpAddr::V4(own) => (own.is_link_local(), matches!(own.octets(), [224, 0, 0, _])),
        IpAddr::V6(own) => (own.is_unicast_link_local(), matches!(own.octets(), [0xff, scope, ..] if scope & 0xf == 2)),
    };

    let detail = match address {
        _ if address.is_unspecified() => format!("may not be unspecified ({})", ip.text()),
        _ if address.is_loopback() && (metadata("namespace"), metadata("name")) != API_SERVICE => {
            "may not be in the loopback range (127.0.0.0/8, ::1/128)".into()
        }
        _ if is_local => "may not be in the link-local range (169.254.0.0/16, fe80::/10)".into(),
        _ if is_local_multicast => "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".into(),
        _ => return,
    };

    findings.errors.push(FieldError::invalid(&ip.path(), ip.value, &detail));
}

pub(super) fn check_endpoint_ip(ip: &Subject<'_>, findings: &mut Findings) {
    if parse_lenient_ip(ip.text()).is_none() {
        findings.errors.push(FieldError::invalid(&ip.path(), &ip.text().into(), "must be a valid IP address"));
    }
    check_routable_ip(ip, findings);
}

pub(super) fn check_address_family(addresses: &Subject<'_>, findings: &mut Findings) {
    let family = field::text_or_empty(addresses.object, &["addressType"]);
    for (index, text) in field::items(addresses.value, &[]).iter().filter_map(Value::as_str).enumerate() {
        let Some(ip) = parse_lenient_ip(text) else { continue };
        if ip.to_canonical().is_ipv4() != (family == "IPv4") {
            invalid(&mut findings.errors, &addresses.path(), text, vec![format!("must be an {family} address")]);
        } else if family == "IPv6" {
            invalid(&mut findings.errors, &addresses.path().index(index), text, canonical_ip(text));
        }
    }
}
