//! Allocates `spec.podCIDR` for Nodes that no Quilt agent (this project's alternative to the kubelet) has registered,
//! such as those of kubelets.
//!
//! The cluster's Pod range is divided into numbered subnets, and each subnet in use has an internal record; the subnets
//! of agents have such records too. A subnet's record is created in the transaction that writes `spec.podCIDR`, and
//! deleted in the transaction that removes the Node.

use quilt_objects::admission::warning::Topic;
use quilt_proto::{Compare, Key, Op};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::well_known::AGENT;
use serde_json::{Value, json};

use super::{AllocationContext, Claims};
use crate::access::authn::token::internal;
use crate::access::authz::node::node_of;
use crate::access::identity::IdentityKind;
use crate::http::problem::Problem;
use crate::store::cidr::Ipv4Block;
use crate::store::directory::Cluster;
use crate::store::subnets::{subnet_name, subnet_record};
use crate::store::{NODES, agent_networks, put_record, record};
use crate::write::admission::Part;
use crate::write::{ObjectWrite, metadata};

const POD_CIDR: [&str; 2] = ["spec", "podCIDR"];
const POD_CIDRS: [&str; 2] = ["spec", "podCIDRs"];

pub(super) fn is_agent_node(node: &Value) -> bool {
    field::get(node, &["metadata", "labels", AGENT]).is_some()
}

/// Returns the subnet that a Node names in `podCIDR` or `podCIDRs`. If it names two, returns the IPv4 subnet.
fn named_subnet(node: &Value) -> Option<&str> {
    let one = field::text(node, &POD_CIDR).filter(|text| !text.is_empty());
    let all = one.into_iter().chain(field::items(node, &POD_CIDRS).iter().filter_map(Value::as_str));
    all.min_by_key(|subnet| subnet.contains(':'))
}

/// Whether the subnet lies entirely outside the cluster's Pod range. The client that has set such a subnet manages it,
/// so it gets no record.
fn is_foreign(cluster: &Cluster, subnet: &str) -> Result<bool, Problem> {
    let range = pod_range(cluster)?;
    Ok(match Ipv4Block::parse_leniently(subnet) {
        Some(subnet) => !range.includes(subnet) && !subnet.includes(range),
        // An IPv6 subnet.
        None => subnet.contains(':'),
    })
}

/// Whether the Node needs a subnet and has none yet.
pub(crate) fn is_missing(node: &Value) -> bool {
    named_subnet(node).is_none() && !is_agent_node(node) && !metadata::is_deleting(node)
}

/// Refuses a subnet that a kubelet has chosen itself. Warns if another client chooses a subnet outside the Pod range
/// while the cluster has nodes of agents, which cannot reach that subnet.
///
/// Also refuses a new Node in a cluster with WireGuard unless an agent registers it, since its traffic would not be
/// encrypted.
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    _: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    if write.cluster.wireguard && old.is_none() && !is_agent_node(new) {
        let why = "the cluster uses WireGuard, which only nodes of quiltd agent support: run the agent on this host, \
            or switch WireGuard off";
        return Err(Problem::forbidden(write.kind, field::text_or_empty(new, &["metadata", "name"]), why));
    }

    if write.identity.kind == IdentityKind::ControlPlane
        || old.and_then(named_subnet).is_some()
        || named_subnet(new).is_none()
    {
        return Ok(Claims::default());
    }

    if let Some(node) = node_of(write.identity) {
        let why = format!("node {node:?} is not allowed to set spec.podCIDR");
        return Err(Problem::forbidden(write.kind, field::text_or_empty(new, &["metadata", "name"]), &why));
    }

    if is_foreign(write.cluster, named_subnet(new).unwrap_or_default())?
        && agent_networks::count(write.store(), view, &write.cluster.id)?.0 > 0
    {
        let range = &write.cluster.pod_cidr;
        write.attempts.warn(Topic::Other, format!("spec.podCIDR: nodes of agents reach only Pods in {range}"));
    }
    Ok(Claims::default())
}

/// Gives a Node without a subnet the one that it asks for, or else a free one. If none is free, the Node gets no
/// subnet.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    node: &mut Value,
) -> Result<Claims, Problem> {
    let AllocationContext { writer, view, cluster, .. } = *context;
    if old.and_then(named_subnet).is_some() || is_agent_node(node) {
        return Ok(Claims::default());
    }

    let name = field::text_or_empty(node, &["metadata", "name"]).to_owned();
    let range = pod_range(cluster)?;
    let index = if let Some(wanted) = named_subnet(node) {
        if is_foreign(cluster, wanted)? { None } else { Some(check_wanted_subnet(context, node, wanted)?) }
    } else if is_missing(node) {
        // All requests share the in-memory index of used subnets, so it is updated from the committed state only. If
        // this write is one of several objects of a manifest, `is_usable` excludes the subnets that the earlier, still
        // uncommitted objects have taken.
        let is_usable = |index| !subnet_key(cluster, index).is_ok_and(|key| view.is_pending(&key));
        let count = range.subnets(cluster.node_cidr_prefix);
        let committed = view.at(view.revision())?;
        writer.store.subnets.newest(&committed, &cluster.id, |subnets| subnets.offer(&name, count, is_usable))?
    } else {
        None
    };
    let Some(index) = index else { return Ok(Claims::default()) };
    let Some(subnet) = range.subnet(cluster.node_cidr_prefix, index) else { return Ok(Claims::default()) };

    if named_subnet(node).is_none() {
        field::set(node, &POD_CIDR, subnet.to_string());
        field::set(node, &POD_CIDRS, json!([subnet.to_string()]));
    }

    let key = subnet_key(cluster, index)?;
    let holder = subnet_record(&name, field::text_or_empty(node, &["metadata", "uid"]));
    Ok(Claims { compares: vec![Compare::absent(&key)], ops: vec![put_record(&key, &holder)] })
}

/// Returns the number of the subnet that a client asks for. Fails unless it is a free subnet of the cluster.
fn check_wanted_subnet(context: &AllocationContext<'_>, node: &Value, wanted: &str) -> Result<u64, Problem> {
    let cluster = context.cluster;
    let invalid = |why: &str| {
        let errors = [FieldError::invalid(&Path::new("spec.podCIDR"), &wanted.into(), why)];
        Problem::invalid(NODES.kind(), field::text_or_empty(node, &["metadata", "name"]), &errors)
    };

    let Some(index) = index_of(cluster, wanted)? else {
        let Cluster { node_cidr_prefix, pod_cidr, .. } = cluster;
        let why = format!("must be a /{node_cidr_prefix} subnet of {pod_cidr}; leave it out to get a free one");
        return Err(invalid(&why));
    };

    if let Some((holder, _)) = record(context.view, &subnet_key(cluster, index)?)? {
        let why = format!("node {} has this subnet; leave it out to get a free one", holder["node"]);
        return Err(invalid(&why));
    }
    Ok(index)
}

/// Releases the subnet of a Node that is removed. This must not happen earlier: while a finalizer keeps the Node, its
/// Pods may still have addresses.
pub(super) fn release(context: &AllocationContext<'_>, node: &Value) -> Result<Claims, Problem> {
    let Some(index) = index_of(context.cluster, named_subnet(node).unwrap_or_default())? else {
        return Ok(Claims::default());
    };
    let key = subnet_key(context.cluster, index)?;
    Ok(match record(context.view, &key)? {
        Some((holder, revision)) if holder["node_id"] == node["metadata"]["uid"] => {
            Claims { compares: vec![Compare::at(&key, revision)], ops: vec![Op::delete(&key)] }
        }
        _ => Claims::default(),
    })
}

fn pod_range(cluster: &Cluster) -> Result<Ipv4Block, Problem> {
    Ipv4Block::parse(&cluster.pod_cidr).map_err(|error| Problem::internal(&format!("the cluster's pod_cidr: {error}")))
}

fn index_of(cluster: &Cluster, subnet: &str) -> Result<Option<u64>, Problem> {
    let range = pod_range(cluster)?;
    Ok(Ipv4Block::parse(subnet).ok().and_then(|subnet| range.index_of(cluster.node_cidr_prefix, subnet)))
}

fn subnet_key(cluster: &Cluster, index: u64) -> Result<Key, Problem> {
    internal(&cluster.id, "subnets", &subnet_name(index)).ok_or_else(|| Problem::internal("the key of a subnet"))
}
