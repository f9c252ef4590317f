//! NetworkPolicies: their rules are validated, and their author is told about nodes that do not enforce them.

use std::net::IpAddr;

use quilt_objects::select::LabelSelector;
use quilt_objects::status::Status;
use quilt_objects::validate::{FieldError, Path};
use quilt_objects::{names, place};
use quilt_raft::{Feature, View};
use serde_json::Value;

use super::Claims;
use crate::http::problem::Problem;
use crate::store::agent_networks;
use crate::write::ObjectWrite;
use crate::write::admission::Part;

const NOT_A_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
const NOT_A_PORT: &str = "must be between 1 and 65535, inclusive";

/// See [`super::Lifecycle::admit`].
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    _part: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    // Releases without a Pod network accept any rules, and what they have stored can still be changed.
    if write.store().replica.is_active(Feature::NodeLoadBalancers) {
        let known = old.map(validate).unwrap_or_default();
        let errors: Vec<FieldError> = validate(new).into_iter().filter(|error| !known.contains(error)).collect();
        if !errors.is_empty() {
            let name = place::text_or_empty(new, &["metadata", "name"]);
            return Err(Status::invalid(write.kind.into(), name, &errors).into());
        }
    }
    match agent_networks::count(write.store(), view, &write.cluster.id)? {
        (0, _) => write.attempts.warn(
            "NetworkPolicy has no effect here yet: it needs agents with --runtime cri, or a network plugin of kubelets"
                .to_owned(),
        ),
        (_, 0) => {}
        (_, others) => write
            .attempts
            .warn(format!("NetworkPolicy has no effect on {others} node(s) whose agents run without --runtime cri")),
    }
    Ok(Claims::default())
}

fn validate(policy: &Value) -> Vec<FieldError> {
    let (spec, at, mut errors) = (&policy["spec"], Path::new("spec"), Vec::new());
    check_selector(spec, "podSelector", &at, &mut errors);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (rule, at) in each(spec, direction, &at) {
            each(rule, "ports", &at).for_each(|(port, at)| errors.extend(check_port(port, &at)));
            each(rule, peers, &at).for_each(|(peer, at)| check_peer(peer, &at, &mut errors));
        }
    }
    errors
}

fn each<'a>(parent: &'a Value, field: &str, at: &Path) -> impl Iterator<Item = (&'a Value, Path)> + use<'a> {
    let at = at.child(field);
    place::items(parent, &[field]).iter().enumerate().map(move |(index, item)| (item, at.index(index)))
}

fn check_selector(parent: &Value, field: &str, at: &Path, errors: &mut Vec<FieldError>) {
    if let Err(error) = LabelSelector::from_object(place::get(parent, &[field])) {
        errors.push(FieldError::invalid(&at.child(field), &parent[field], &error.to_string()));
    }
}

fn check_port(value: &Value, at: &Path) -> Option<FieldError> {
    let invalid = |field: &str, why: &str| Some(FieldError::invalid(&at.child(field), &value[field], why));
    let is_valid = |number: i64| (1..=65_535).contains(&number);
    match (place::get(value, &["port"]), place::int(value, &["endPort"])) {
        (None, None) => None,
        (None, Some(_)) => invalid("endPort", "may not be specified when `port` is not specified"),
        (Some(Value::String(_)), Some(_)) => invalid("endPort", "may not be specified when `port` is non-numeric"),
        (Some(Value::String(name)), None) => invalid("port", names::port_name(name).first()?),
        (Some(port), last) => match (port.as_i64().filter(|first| is_valid(*first)), last) {
            (None, _) => invalid("port", NOT_A_PORT),
            (Some(first), Some(last)) if last < first => invalid("endPort", "must be greater than or equal to `port`"),
            (_, Some(last)) if !is_valid(last) => invalid("endPort", NOT_A_PORT),
            _ => None,
        },
    }
}

fn check_peer(peer: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let selectors = ["podSelector", "namespaceSelector"];
    selectors.iter().for_each(|field| check_selector(peer, field, at, errors));
    match (place::get(peer, &["ipBlock"]), selectors.iter().any(|field| place::get(peer, &[field]).is_some())) {
        (None, false) => errors.push(FieldError::required(at, "must specify a peer")),
        (Some(_), true) => errors.push(FieldError::forbidden(at, "may not specify both ipBlock and another peer")),
        (Some(block), false) => check_block(block, &at.child("ipBlock"), errors),
        (None, true) => {}
    }
}

fn check_block(block: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(whole) = Cidr::parse(&block["cidr"]) else {
        errors.push(FieldError::invalid(&at.child("cidr"), &block["cidr"], NOT_A_CIDR));
        return;
    };
    for (except, at) in each(block, "except", at) {
        match Cidr::parse(except) {
            None => errors.push(FieldError::invalid(&at, except, NOT_A_CIDR)),
            Some(part) if part.is_within(&whole) => {}
            Some(_) => errors.push(FieldError::invalid(&at, except, "must be a strict subset of `cidr`")),
        }
    }
}

/// A network of either family.
struct Cidr {
    is_ipv4: bool,
    /// The address, from the highest bit on.
    bits: u128,
    prefix: u32,
}

impl Cidr {
    fn parse(value: &Value) -> Option<Self> {
        let (address, prefix) = value.as_str()?.split_once('/')?;
        let number: u32 = prefix.parse().ok().filter(|number: &u32| number.to_string() == prefix)?;
        let (bits, length) = match address.parse().ok()? {
            IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
            IpAddr::V6(address) => (address.to_bits(), 128),
        };
        (number <= length).then_some(Self { is_ipv4: length == 32, bits, prefix: number })
    }

    /// Whether it is a part of `whole`, and smaller.
    fn is_within(&self, whole: &Self) -> bool {
        let common_bits = (self.bits ^ whole.bits).leading_zeros();
        self.is_ipv4 == whole.is_ipv4 && self.prefix > whole.prefix && common_bits >= whole.prefix
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rules_are_validated() {
        let port = |port: Value| json!({"ports": [port]});
        let peer = |peer: Value| json!({"to": [peer]});
        let block = |cidr: &str, except: &str| peer(json!({"ipBlock": {"cidr": cidr, "except": [except]}}));
        let expression = json!({"matchExpressions": [{"key": "a", "operator": "In"}]});
        for (rule, field) in [
            (json!({}), None),
            (port(json!({"protocol": "UDP"})), None),
            (port(json!({"port": "http"})), None),
            (port(json!({"port": 80, "endPort": 80})), None),
            (port(json!({"port": 0})), Some("ports[0].port")),
            (port(json!({"port": "80"})), Some("ports[0].port")),
            (port(json!({"port": 80, "endPort": 79})), Some("ports[0].endPort")),
            (port(json!({"port": 80, "endPort": 65_536})), Some("ports[0].endPort")),
            (port(json!({"port": "http", "endPort": 90})), Some("ports[0].endPort")),
            (port(json!({"endPort": 90})), Some("ports[0].endPort")),
            (peer(json!({"podSelector": {}, "namespaceSelector": {}})), None),
            (peer(json!({})), Some("to[0]")),
            (peer(json!({"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}})), Some("to[0]")),
            (peer(json!({"namespaceSelector": expression})), Some("to[0].namespaceSelector")),
            (block("0.0.0.0/0", "10.0.0.0/8"), None),
            (block("2001:db8::/32", "2001:db8:1::/48"), None),
            (block("10.0.0.1", "10.0.0.0/8"), Some("to[0].ipBlock.cidr")),
            (block("10.0.0.0/33", "10.0.0.0/8"), Some("to[0].ipBlock.cidr")),
            (block("10.0.0.0/8", "10.0.0.0/8"), Some("to[0].ipBlock.except[0]")),
            (block("10.0.0.0/8", "11.0.0.0/16"), Some("to[0].ipBlock.except[0]")),
            (block("::/0", "10.0.0.0/16"), Some("to[0].ipBlock.except[0]")),
        ] {
            let errors = validate(&json!({"spec": {"egress": [rule]}}));
            let fields: Vec<String> = errors.iter().map(|error| error.field.to_string()).collect();
            assert_eq!(fields, Vec::from_iter(field.map(|field| format!("spec.egress[0].{field}"))), "{rule}");
        }
    }
}
