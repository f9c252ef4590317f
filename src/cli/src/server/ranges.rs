//! [`RangeFlags`]: the address ranges of the *built-in cluster*, the Kubernetes cluster that every control plane has
//! from its first start.

use quilt_host::exit::{Failure, hinted};
use quilt_host::identity::first_start::Ranges;
use quilt_host::output;
use quilt_kube_api::directory::NODE_CIDR_PREFIX;
use quilt_kube_api::store::cidr::{Ipv4Block, SERVICE_PREFIXES};

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct RangeFlags {
    /// Address range for the Pods of the built-in cluster 'default'; 10.244.0.0/16 by default. Each node gets a /24.
    /// The range is fixed at the first start of the control plane.
    #[arg(long, visible_alias = "cluster-cidr", value_name = "CIDR")]
    #[arg(value_parser = |text: &str| Ipv4Block::parse_range(text, 8..=NODE_CIDR_PREFIX))]
    pod_cidr: Option<Ipv4Block>,
    /// Address range for the Services of the built-in cluster 'default'; 10.96.0.0/12 by default. The range is fixed at
    /// the first start of the control plane.
    #[arg(long, value_parser = |text: &str| Ipv4Block::parse_range(text, SERVICE_PREFIXES), value_name = "CIDR")]
    service_cidr: Option<Ipv4Block>,
}

/// The number of nodes that a cluster needs to survive the loss of a host.
const NODES_MIN: u64 = 3;

/// Warns if the Pod range of a new control plane has room for too few nodes.
pub(crate) fn warn_of_small_range(ranges: Ranges) {
    if let Some(warning) = ranges.pods.and_then(|pods| describe_small_range(pods, NODE_CIDR_PREFIX.into())) {
        output::note(&format!("warning: {warning}"));
    }
}

/// Describes a Pod range that has subnets of this prefix length for fewer than three nodes.
pub(crate) fn describe_small_range(pods: Ipv4Block, node_prefix: u32) -> Option<String> {
    let nodes = pods.subnets(node_prefix.try_into().ok()?);
    let counted = output::counted(nodes, "node", "nodes");
    (nodes < NODES_MIN).then(|| {
        format!("--pod-cidr {pods} has room for only {counted}, since each gets a /{node_prefix}, and it cannot be changed later")
    })
}

impl RangeFlags {
    /// Returns the ranges, and refuses them if they overlap.
    pub(crate) fn read(self) -> anyhow::Result<Ranges> {
        let ranges = Ranges { pods: self.pod_cidr, services: self.service_cidr };
        let [(_, pods), (_, services)] = ranges.or_defaults();
        if pods.overlaps(services) {
            let error = Failure::Usage(format!("the range of Pods, {pods}, overlaps that of Services, {services}"));
            return Err(hinted(
                error,
                "choose two ranges, such as --pod-cidr 10.42.0.0/16 --service-cidr 10.43.0.0/16",
            ));
        }
        Ok(ranges)
    }

    /// The flags that were given, as lines `NAME=VALUE` for a file of environment variables.
    pub(crate) fn format_variables(self) -> String {
        let ranges = [("POD", self.pod_cidr), ("SERVICE", self.service_cidr)].into_iter();
        ranges.filter_map(|(name, range)| Some(format!("QUILTD_{name}_CIDR={}\n", range?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_for_fewer_than_three_nodes_is_small() {
        let describe = |range, prefix| describe_small_range(Ipv4Block::parse(range).expect("a range"), prefix);
        assert!(describe("10.42.0.0/24", 24).is_some_and(|text| text.contains("only 1 node,")));
        assert!(describe("10.42.0.0/23", 24).is_some_and(|text| text.contains("only 2 nodes,")));
        assert_eq!(describe("10.42.0.0/22", 24), None);
        assert_eq!(describe("10.42.0.0/24", 26), None);
    }
}
