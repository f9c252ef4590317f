//! [`Exits`]: the nodes through whose tunnels a replica can reach the other addresses of a cluster's network.

use std::net::IpAddr;
use std::ops::ControlFlow;

use quilt_api_types::tunnel;
use quilt_proto::ClusterId;
use quilt_raft::{ReadError, View};
use quilt_values::condition;

use super::KubeletEndpoint;
use crate::store::{self, NODES};

/// The most Nodes that are parsed.
const CANDIDATES_MAX: usize = 64;
/// The most nodes through which one address is tried.
const TRIED_MAX: usize = 2;

/// Nodes that are ready and have a tunnel.
pub(super) struct Exits(Vec<KubeletEndpoint>);

impl Exits {
    pub(super) fn read(view: &View, cluster: &str) -> Result<Self, ReadError> {
        let Some(prefix) = NODES.prefix(cluster) else { return Ok(Self(Vec::new())) };
        let cluster = ClusterId(cluster.to_owned());

        let mut exits = Vec::new();
        let mut parsed = 0;
        store::visit(view, &prefix, |key, record| {
            if !store::contains(&record.value, tunnel::ANNOTATION.as_bytes()) {
                return Ok(ControlFlow::Continue(()));
            }

            let node = store::parse(key, record)?.value;
            if condition::is_true(&node, "Ready") {
                let endpoint = KubeletEndpoint::for_node(view, &cluster, &node).ok();
                exits.extend(endpoint.filter(KubeletEndpoint::expects_tunnel));
            }

            parsed += 1;
            Ok(if parsed < CANDIDATES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;

        Ok(Self(exits))
    }

    /// Returns the nodes whose addresses have the longest prefix in common with `target`. In a cluster with several
    /// sites, they are most likely in its network.
    pub(super) fn find_nearest(&self, target: IpAddr) -> Vec<&KubeletEndpoint> {
        let measure_distance = |node: &&KubeletEndpoint| {
            let own = node.host().parse().map(into_bits);
            own.map_or(u32::MAX, |own| u128::BITS - (own ^ into_bits(target)).leading_zeros())
        };

        let mut nodes: Vec<_> = self.0.iter().collect();
        nodes.sort_by_cached_key(measure_distance);
        nodes.truncate(TRIED_MAX);
        nodes
    }
}

fn into_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}
