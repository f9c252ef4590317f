//! [`RangeFlags`]: the address ranges of the *built-in cluster*, the Kubernetes cluster that every control plane has
//! from its first start.

use quilt_host::exit::{Failure, hinted};
use quilt_host::identity::first_start::Ranges;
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
