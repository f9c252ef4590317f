//! Chooses the Service CIDR of a new cluster. Pods reach the API at the first address of this range, so that address
//! goes into the certificate of every replica. To keep the certificates small, the number of different ranges is
//! limited.

use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::cidr::{Ipv4Block, SERVICE_PREFIXES};
use quilt_kube_api::store::directory::{self, SERVICE_CIDR, SERVICE_RANGES_EACH_MAX, SERVICE_RANGES_MAX};
use quilt_raft::{Feature, View};

use crate::request::call::Call;
use crate::response::refuse::{self, clip};

const FIELD: &str = "service_cidr";

/// The ranges that a cluster gets if it asks for none, in the order of preference. No Pod CIDR overlaps all of them.
const DEFAULTS: [&str; 3] = [SERVICE_CIDR, "10.43.0.0/16", "172.30.0.0/16"];

/// Validates the `wanted` range, or returns a default. Neither overlaps the Pod CIDR `pods`.
pub(crate) async fn choose_range(call: &Call<'_>, wanted: Option<&str>, pods: Ipv4Block) -> Result<String, Problem> {
    let Some(text) = wanted else {
        let is_apart = |range: &&str| Ipv4Block::parse(range).is_ok_and(|range| !range.overlaps(pods));
        let range = DEFAULTS.into_iter().find(is_apart).unwrap_or(SERVICE_CIDR);
        // Clients that name no range are not refused, so they get the usual one while no other can be set.
        let is_possible = range == SERVICE_CIDR || call.has_feature(Feature::ServiceRanges).await;
        return Ok(if is_possible { range } else { SERVICE_CIDR }.to_owned());
    };

    let expected = ["an IPv4 network with a prefix of 12 to 27, outside of pod_cidr"];
    let invalid = |message: String| refuse::invalid(FIELD, message, &expected, clip(text));
    let block = Ipv4Block::parse_range(text, SERVICE_PREFIXES).map_err(|why| invalid(format!("{FIELD}: {why}")))?;
    if block.overlaps(pods) {
        return Err(invalid(format!("{FIELD} {block} overlaps pod_cidr {pods}")));
    }

    if block.to_string() != SERVICE_CIDR && !call.has_feature(Feature::ServiceRanges).await {
        return Err(Problem::unavailable(
            "service_cidr cannot be set while a replica of an earlier release is a member",
        )
        .hint("finish the upgrade of all replicas; quiltd status shows their releases"));
    }

    Ok(block.to_string())
}

/// Refuses a range that would exceed the number of different ranges that the replicas' certificates may cover.
pub(crate) fn check_room(view: &View, tenant: &str, range: &str) -> Result<(), Problem> {
    if range == SERVICE_CIDR {
        return Ok(());
    }

    let clusters = directory::all(view)?;
    let ranges = clusters.iter().map(|cluster| (cluster.tenant_id.as_str(), cluster.service_cidr.as_str()));
    if directory::limit_service_ranges(ranges.chain([(tenant, range)])).contains(range) {
        return Ok(());
    }

    let message = format!(
        "too many different values of {FIELD}: a tenant may have {SERVICE_RANGES_EACH_MAX}, and all tenants together \
         {SERVICE_RANGES_MAX}"
    );
    Err(refuse::invalid(FIELD, message, &["a range that another cluster has"], range)
        .hint("use the range of another of your clusters: clusters do not share their Services"))
}
