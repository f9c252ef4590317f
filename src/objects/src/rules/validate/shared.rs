//! The formats and checks that the rule tables of many kinds use: IP addresses, CIDR ranges, and names and amounts of
//! resources.
//!
//! A rule table is a text file that lists the rules of each field, and calls functions by name. A *format* is such a
//! function that returns the problems of a text.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use quilt_values::field_error::FieldError;
use quilt_values::names;
pub(super) use quilt_values::names::is_extended_resource;
use quilt_values::quantity::Quantity;
use serde_json::Value;

use super::NOT_NEGATIVE;
use super::tables::{Findings, Module, Subject};

pub(super) const RULES: Module = Module {
    tables: &[include_str!("../../../kinds/rules/shared.rules")],
    formats: &[
        ("ip", ip),
        ("cidr", cidr),
        ("strict-ip", strict_ip),
        ("strict-cidr", strict_cidr),
        ("absolute-path", absolute_path),
        ("condition-reason", condition_reason),
    ],
    checks: &[
        ("annotations", check_annotations),
        ("not-negative-quantity", check_not_negative),
        ("unusual-ip", warn_of_unusual_ip),
        ("unusual-cidr", warn_of_unusual_cidr),
    ],
    setters: &[],
};

/// Returns `detail` as the only problem, unless the value is valid.
pub(super) fn unless(is_valid: bool, detail: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![detail.to_owned()] }
}

fn parse_decimal(text: &str) -> Option<u8> {
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}

/// Parses an address as Kubernetes does in its older fields: leading zeros are allowed, and IPv4-mapped addresses are
/// kept.
pub(super) fn parse_lenient_ip(text: &str) -> Option<IpAddr> {
    let parse_v4 = |text: &str| {
        let bytes: Vec<u8> = text.splitn(5, '.').map(parse_decimal).collect::<Option<_>>()?;
        <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from)
    };

    match text.rsplit_once(':') {
        None => parse_v4(text).map(IpAddr::V4),
        Some((head, tail)) if tail.contains('.') => format!("{head}:{}", parse_v4(tail)?).parse().ok(),
        Some(_) => text.parse().ok(),
    }
}

/// Parses a CIDR range, allowing leading zeros. Returns the address with its host bits, and the length of the prefix.
pub(super) fn parse_lenient_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/')?;
    let address = parse_lenient_ip(address)?;
    let length = parse_decimal(length)?;
    (length <= count_bits(address)).then_some((address, length))
}

const fn count_bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Clears the bits after the prefix.
pub(super) fn mask(address: IpAddr, length: u8) -> IpAddr {
    let free = u32::from(count_bits(address).saturating_sub(length));
    match address {
        IpAddr::V4(address) => Ipv4Addr::from(address.to_bits() & u32::MAX.checked_shl(free).unwrap_or(0)).into(),
        IpAddr::V6(address) => Ipv6Addr::from(address.to_bits() & u128::MAX.checked_shl(free).unwrap_or(0)).into(),
    }
}

fn ip(text: &str) -> Vec<String> {
    unless(parse_lenient_ip(text).is_some(), "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)")
}

/// Refuses a valid address that programs read in different ways.
pub(super) fn strict_ip(text: &str) -> Vec<String> {
    match (parse_lenient_ip(text), text.parse::<IpAddr>()) {
        (Some(_), Err(_)) => vec!["must not have leading 0s".to_owned()],
        (Some(ip), Ok(_)) => unless(ip.to_canonical() == ip, "must not be an IPv4-mapped IPv6 address"),
        (None, _) => Vec::new(),
    }
}

/// Refuses a valid CIDR range that programs read in different ways.
pub(super) fn strict_cidr(text: &str) -> Vec<String> {
    let Some((ip, length)) = parse_lenient_cidr(text) else { return Vec::new() };
    let is_plain = |address: &str| address.parse::<IpAddr>().is_ok();

    if !text.strip_suffix(&format!("/{length}")).is_some_and(is_plain) {
        vec!["must not have leading 0s in IP or prefix length".to_owned()]
    } else if ip.to_canonical() == ip {
        unless(mask(ip, length) == ip, "must not have bits set beyond the prefix length")
    } else {
        vec!["must not have an IPv4-mapped IPv6 address".to_owned()]
    }
}

fn cidr(text: &str) -> Vec<String> {
    unless(parse_lenient_cidr(text).is_some(), "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)")
}

pub(super) fn api_version(text: &str) -> Vec<String> {
    unless(text.matches('/').count() < 2, &format!("unexpected GroupVersion string: {text}"))
}

/// Resources without a domain that only quotas have, apart from [`COUNTED`] objects.
const QUOTA_ONLY_RESOURCES: [&str; 7] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
    "requests.storage",
];
/// The kinds of objects that quotas count, which are also names of resources.
pub(super) const COUNTED: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];

fn is_container_resource(name: &str) -> bool {
    ["cpu", "memory", "ephemeral-storage"].contains(&name) || name.starts_with("hugepages-")
}

pub(super) fn is_quota_resource(name: &str) -> bool {
    is_container_resource(name)
        || QUOTA_ONLY_RESOURCES.contains(&name)
        || COUNTED.contains(&name)
        || name.starts_with("requests.hugepages-")
}

pub(super) fn resource_name(name: &str) -> Vec<String> {
    let details = names::qualified_name(name);
    let is_known = name.contains('/') || name == "storage" || is_quota_resource(name);
    if details.is_empty() { unless(is_known, "must be a standard resource type or fully qualified") } else { details }
}

pub(super) fn container_resource(name: &str) -> Vec<String> {
    let mut details = resource_name(name);
    details.extend(if name.contains('/') {
        let is_valid = name.contains("kubernetes.io/") || is_extended_resource(name);
        unless(is_valid, "doesn't follow extended resource name standard")
    } else {
        unless(is_container_resource(name), "must be a standard resource for containers")
    });
    details
}

/// Returns the problems of an amount of the resource `name`.
pub(super) fn resource_amount(name: &str, amount: &Value) -> Vec<String> {
    let Ok(amount) = Quantity::from_value(amount) else { return Vec::new() };
    let is_counted = COUNTED.contains(&name) || is_extended_resource(name);
    let mut details = unless(!amount.is_negative(), NOT_NEGATIVE);
    details.extend(unless(!is_counted || amount.milli_value() % 1000 == 0, "must be an integer"));
    details
}

fn absolute_path(text: &str) -> Vec<String> {
    unless(text.starts_with('/'), "must be an absolute path")
}

fn condition_reason(text: &str) -> Vec<String> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && !text.ends_with([',', ':'])
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_,:".contains(&byte));

    unless(
        is_valid,
        "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric \
         characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or \
         'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is \
         '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')",
    )
}

fn check_annotations(subject: &Subject<'_>, findings: &mut Findings) {
    let mut bytes = 0;
    for (key, value) in subject.value.as_object().into_iter().flatten() {
        for detail in names::qualified_name(&key.to_lowercase()) {
            findings.errors.push(FieldError::invalid(&subject.path(), &key.as_str().into(), &detail));
        }
        bytes += key.len() + value.as_str().unwrap_or_default().len();
    }

    if bytes > names::ANNOTATIONS_BYTES_MAX {
        findings.errors.push(FieldError::too_long(&subject.path(), names::ANNOTATIONS_BYTES_MAX));
    }
}

fn check_not_negative(subject: &Subject<'_>, findings: &mut Findings) {
    if let Some(amount) = Quantity::from_value(subject.value).ok().filter(|amount| amount.is_negative()) {
        findings.errors.push(FieldError::invalid(&subject.path(), &amount.to_string().into(), NOT_NEGATIVE));
    }
}

const FUTURE: &str = "will be considered invalid in a future Kubernetes release";

fn warn_of_unusual_ip(subject: &Subject<'_>, findings: &mut Findings) {
    let text = subject.text();
    let Some(usual) = parse_lenient_ip(text).map(|address| address.to_canonical()) else { return };
    let problem = match usual {
        _ if usual.to_string() == text => return,
        IpAddr::V4(_) => format!("non-standard IP address {text:?} {FUTURE}: use \"{usual}\""),
        IpAddr::V6(_) => format!("IPv6 address {text:?} should be in RFC 5952 canonical format (\"{usual}\")"),
    };

    findings.warnings.push(format!("{}: {problem}", subject.path()));
}

fn warn_of_unusual_cidr(subject: &Subject<'_>, findings: &mut Findings) {
    let text = subject.text();
    let Some((written, length)) = parse_lenient_cidr(text) else { return };

    let address = written.to_canonical();
    let length = length.saturating_sub(count_bits(written) - count_bits(address));
    let network = format!("{}/{length}", mask(address, length));

    let mut warn = |problem: String| findings.warnings.push(format!("{}: {problem}", subject.path()));
    let is_ambiguous = mask(address, length) != address;
    if is_ambiguous {
        let single = format!("{address}/{}", count_bits(address));
        warn(format!("CIDR value {text:?} is ambiguous in this context (should be {network:?} or {single:?}?)"));
    }

    if address.is_ipv4() && format!("{address}/{length}") != text {
        warn(format!("non-standard CIDR value {text:?} {FUTURE}: use {network:?}"));
    } else if !is_ambiguous && network != text {
        warn(format!("IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({network:?})"));
    }
}
