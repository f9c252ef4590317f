//! The canonical form of the subsets of Endpoints: each port is in one subset, with all addresses that serve it.

use std::collections::BTreeMap;

use quilt_values::field;
use serde_json::{Value, json};

use crate::plan::size;
use crate::typed;

/// The lists of a subset, each with whether its addresses are ready.
pub(super) const ADDRESS_LISTS: [(&str, bool); 2] = [("addresses", true), ("notReadyAddresses", false)];
/// The canonical form can repeat each address for each port. Subsets that could grow beyond this size stay as they are.
const REPACKED_BYTES_MAX: usize = 1 << 20;

/// Whether each address is ready. An address is identified by its IP and the uid in its `targetRef`.
type Readiness<'a> = BTreeMap<(&'a str, &'a str), bool>;

/// Returns the canonical form. An address that is listed both as ready and as not ready is not ready.
pub(super) fn repack(subsets: Vec<Value>) -> Vec<Value> {
    let bound_size = |subset: &Value| size(subset) * typed::EndpointSubset(subset).ports().len().max(1);
    if subsets.iter().map(bound_size).sum::<usize>() > REPACKED_BYTES_MAX {
        return subsets;
    }

    // First find the addresses that serve each port, then merge the ports that have the same addresses.
    let mut addresses = BTreeMap::new();
    let mut by_port: BTreeMap<String, (&Value, Readiness<'_>)> = BTreeMap::new();
    for subset in &subsets {
        let ports = typed::EndpointSubset(subset).ports();
        for port in if ports.is_empty() { &[Value::Null] } else { ports } {
            let (_, readiness) = by_port.entry(port.to_string()).or_insert_with(|| (port, Readiness::new()));
            for (list, is_ready) in ADDRESS_LISTS {
                for address in field::items(subset, &[list]) {
                    let identity =
                        (typed::EndpointAddress(address).ip(), typed::EndpointAddress(address).target_ref_uid());
                    addresses.entry(identity).or_insert(address);
                    *readiness.entry(identity).or_insert(true) &= is_ready;
                }
            }
        }
    }

    let mut repacked: BTreeMap<Readiness<'_>, Value> = BTreeMap::new();
    for (port, readiness) in by_port.into_values() {
        let subset = repacked.entry(readiness).or_insert_with(|| json!({}));
        if !port.is_null() {
            field::push(subset, &["ports"], port.clone());
        }
    }

    for (readiness, subset) in &mut repacked {
        for (identity, is_ready) in readiness {
            let list = if *is_ready { "addresses" } else { "notReadyAddresses" };
            field::push(subset, &[list], addresses[identity].clone());
        }
    }
    repacked.into_values().collect()
}
