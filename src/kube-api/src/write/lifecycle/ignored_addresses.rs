//! Warns about addresses in Services, Endpoints and EndpointSlices that the Pod network of agents ignores, such as IPv6
//! or loopback addresses.
//!
//! A node is run by either a Quilt *agent* or a kubelet. The addresses are not refused, because earlier releases of
//! quiltd accept them, and nodes with kubelets may use some of them.

use quilt_objects::admission::warning::Topic;
use quilt_raft::View;
use quilt_values::field;
use serde_json::Value;

use super::Claims;
use crate::access::identity::IdentityKind;
use crate::http::problem::Problem;
use crate::store::agent_networks;
use crate::store::cidr::{Ipv4Block, routable};
use crate::write::ObjectWrite;
use crate::write::admission::Part;

/// Adds the warning to a client's write, if at least one agent in the cluster runs the Pod network. Refuses nothing.
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    _old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    if part == Part::Main
        && write.identity.kind != IdentityKind::ControlPlane
        && let Some(warning) = warning(new)
        && agent_networks::count(write.store(), view, &write.cluster.id)?.0 > 0
    {
        write.attempts.warn(Topic::NoEffect, warning);
    }
    Ok(Claims::default())
}

/// Returns a warning about the first ignored address, if any. The object may be a Service, an Endpoints or an
/// EndpointSlice, so it has only some of the fields read here.
fn warning(object: &Value) -> Option<String> {
    let external_ips = field::items(object, &["spec", "externalIPs"]).iter();
    let subsets = field::items(object, &["subsets"]).iter();
    let endpoint_ips = subsets.flat_map(|subset| field::items(subset, &["addresses"])).map(|address| &address["ip"]);
    let slice_ips = field::items(object, &["endpoints"]).iter().map(|endpoint| &endpoint["addresses"][0]);

    let mut addresses = external_ips.chain(endpoint_ips).chain(slice_ips).filter_map(Value::as_str);
    if let Some(address) = addresses.find(|address| routable(address).is_none()) {
        return Some(format!(
            "address {address:?} has no effect on nodes of agents: it must be IPv4, and not loopback, link-local or multicast"
        ));
    }

    let mut ranges = field::items(object, &["spec", "loadBalancerSourceRanges"]).iter().filter_map(Value::as_str);
    let range = ranges.find(|range| Ipv4Block::parse_leniently(range).is_none())?;
    Some(format!(
        "source range {range:?} has no effect on nodes of agents: it must be an IPv4 CIDR, such as 10.0.0.0/8"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_kind_has_its_addresses() {
        let objects = |address: &str| {
            [
                json!({"spec": {"externalIPs": ["192.0.2.1", address]}}),
                json!({"spec": {"loadBalancerSourceRanges": [format!("{address}/32")]}}),
                json!({"subsets": [{"addresses": [{"ip": address}]}]}),
                json!({"endpoints": [{"addresses": [address]}]}),
            ]
        };

        assert_eq!(objects("10.0.0.1").map(|object| warning(&object)), [None, None, None, None]);
        assert!(objects("::1").iter().all(|object| warning(object).is_some_and(|text| text.contains("\"::1"))));
        assert_eq!(objects("127.0.0.1").map(|object| warning(&object).is_some()), [true, false, true, true]);
    }
}
