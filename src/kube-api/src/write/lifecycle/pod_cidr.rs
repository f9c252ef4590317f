//! The subnet of a Node that no agent has registered, such as a kubelet's. It is taken from the same records as those of
//! agents, in the transaction that writes `spec.podCIDR`, and released in the one that removes the Node.

use quilt_objects::admission::warning::Topic;
use quilt_proto::{Compare, Key, Op};
use quilt_raft::{Feature, View};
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

const ONE: [&str; 2] = ["spec", "podCIDR"];
const ALL: [&str; 2] = ["spec", "podCIDRs"];

pub(super) fn is_of_agent(node: &Value) -> bool {
    field::get(node, &["metadata", "labels", AGENT]).is_some()
}

/// The subnet that a Node names in either field; of two, that of IPv4.
fn named(node: &Value) -> Option<&str> {
    let one = field::text(node, &ONE).filter(|text| !text.is_empty());
    let all = one.into_iter().chain(field::items(node, &ALL).iter().filter_map(Value::as_str));
    all.min_by_key(|subnet| subnet.contains(':'))
}

/// Whether the subnet has no address of the cluster's range. Such a one is its author's to manage.
fn is_foreign(cluster: &Cluster, subnet: &str) -> Result<bool, Problem> {
    let range = range(cluster)?;
    Ok(Ipv4Block::parse_leniently(subnet)
        .map_or_else(|| subnet.contains(':'), |subnet| !range.includes(subnet) && !subnet.includes(range)))
}

/// Whether the Node is to get a subnet.
pub(crate) fn is_missing(node: &Value) -> bool {
    named(node).is_none() && !is_of_agent(node) && !metadata::is_deleting(node)
}

/// Refuses a subnet that a kubelet has chosen itself, and any while a replica would not release it.
pub(super) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    _: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    if write.identity.kind == IdentityKind::ControlPlane || old.and_then(named).is_some() || named(new).is_none() {
        return Ok(Claims::default());
    }
    let why = match node_of(write.identity) {
        Some(node) => format!("node {node:?} is not allowed to set spec.podCIDR"),
        None if write.store().replica.is_active(Feature::KubeletSubnets) => {
            if is_foreign(write.cluster, named(new).unwrap_or_default())?
                && agent_networks::count(write.store(), view, &write.cluster.id)?.0 > 0
            {
                let range = &write.cluster.pod_cidr;
                write.attempts.warn(Topic::Other, format!("spec.podCIDR: nodes of agents reach only Pods in {range}"));
            }
            return Ok(Claims::default());
        }
        None => "spec.podCIDR cannot be set while a replica of an earlier release is a member".to_owned(),
    };
    Err(Problem::forbidden(write.kind, field::text_or_empty(new, &["metadata", "name"]), &why))
}

/// Gives a Node without a subnet the one that it asks for, or else a free one. If none is free, it stays without.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    node: &mut Value,
) -> Result<Claims, Problem> {
    let AllocationContext { writer, view, cluster, .. } = *context;
    if old.and_then(named).is_some() || is_of_agent(node) || !writer.store.replica.is_active(Feature::KubeletSubnets) {
        return Ok(Claims::default());
    }
    let name = field::text_or_empty(node, &["metadata", "name"]).to_owned();
    let range = range(cluster)?;
    let index = if let Some(wanted) = named(node) {
        if is_foreign(cluster, wanted)? { None } else { Some(check_wanted(context, node, wanted)?) }
    } else if is_missing(node) {
        // All requests share the index, so it must not see what the earlier parts of a manifest are to write.
        let is_usable = |index| !key(cluster, index).is_ok_and(|key| view.is_pending(&key));
        let count = range.subnets(cluster.node_cidr_prefix);
        let committed = view.at(view.revision())?;
        writer.store.subnets.newest(&committed, &cluster.id, |subnets| subnets.offer(&name, count, is_usable))?
    } else {
        None
    };
    let Some((index, subnet)) = index.and_then(|index| Some((index, range.subnet(cluster.node_cidr_prefix, index)?)))
    else {
        return Ok(Claims::default());
    };
    if named(node).is_none() {
        field::set(node, &ONE, subnet.to_string());
        field::set(node, &ALL, json!([subnet.to_string()]));
    }
    let key = key(cluster, index)?;
    let holder = subnet_record(&name, field::text_or_empty(node, &["metadata", "uid"]));
    Ok(Claims { compares: vec![Compare::absent(&key)], ops: vec![put_record(&key, &holder)] })
}

/// The index of the subnet that a client asks for, if it is a free one of the cluster.
fn check_wanted(context: &AllocationContext<'_>, node: &Value, wanted: &str) -> Result<u64, Problem> {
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
    if let Some((holder, _)) = record(context.view, &key(cluster, index)?)? {
        let why = format!("node {} has this subnet; leave it out to get a free one", holder["node"]);
        return Err(invalid(&why));
    }
    Ok(index)
}

/// Releases the subnet of a Node that is removed. While a finalizer keeps the Node, its Pods may still have addresses.
pub(super) fn release(context: &AllocationContext<'_>, node: &Value) -> Result<Claims, Problem> {
    let Some(index) = index_of(context.cluster, named(node).unwrap_or_default())? else { return Ok(Claims::default()) };
    let key = key(context.cluster, index)?;
    Ok(match record(context.view, &key)? {
        Some((holder, revision)) if holder["node_id"] == node["metadata"]["uid"] => {
            Claims { compares: vec![Compare::at(&key, revision)], ops: vec![Op::delete(&key)] }
        }
        _ => Claims::default(),
    })
}

fn range(cluster: &Cluster) -> Result<Ipv4Block, Problem> {
    Ipv4Block::parse(&cluster.pod_cidr).map_err(|error| Problem::internal(&format!("the cluster's pod_cidr: {error}")))
}

fn index_of(cluster: &Cluster, subnet: &str) -> Result<Option<u64>, Problem> {
    let range = range(cluster)?;
    Ok(Ipv4Block::parse(subnet).ok().and_then(|subnet| range.index_of(cluster.node_cidr_prefix, subnet)))
}

fn key(cluster: &Cluster, index: u64) -> Result<Key, Problem> {
    internal(&cluster.id, "subnets", &subnet_name(index)).ok_or_else(|| Problem::internal("the key of a subnet"))
}
