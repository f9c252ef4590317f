//! The records of hosts, which say that a replica, a node of the built-in cluster and some admin keys are on one
//! machine. They are in the tenant range, where only operators can change them.
//!
//! A record names these *parts* by IDs that are never used again. It grants nothing and owns nothing: each part is
//! removed by its own route, and a host exists for as long as one of its parts does.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quilt_api_types::admin_keys::{AdminRole, NewAdminKey};
use quilt_api_types::hosts::{Host, HostNode, HostParts};
use quilt_proto::{ClusterId, Compare, Key, KeyPrefix, Op, Revision};
use quilt_raft::View;
use quilt_values::{field, well_known};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Roster, RosterError, Standing};
use crate::access::authn::secret::Digest;
use crate::access::authn::token::internal;
use crate::store::cidr::Ipv4Block;
use crate::store::commit::WritePlan;
use crate::store::subnets::subnet_name;
use crate::store::{
    NODES, StoredObject, TENANT_RANGE_GROUP, directory, put_record, read_oldest_first, record, tenant_range,
    typed_record,
};

const RESOURCE: &str = "hosts";

/// Why a host cannot join or be recorded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostConflict {
    #[error("the cluster has a host {0} already")]
    Name(String),
    #[error("the cluster has a node {0} already")]
    NodeName(String),
    #[error("the host {host} has the address {address} already")]
    Address { host: String, address: String },
    #[error("replica {0} on this host was removed from the control plane")]
    RemovedReplica(u64),
    #[error("replica {0} of this host is still a member, but its data is gone")]
    LostReplica(u64),
    #[error("no /{prefix} subnet is left for another node in the range of Pods, {range}")]
    NoSubnet { range: String, prefix: u8 },
    #[error("the token gives a key that can only read")]
    ReadOnlyToken,
    #[error("this admin key has been used before")]
    UsedKey,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct HostRecord {
    name: String,
    address: String,
    replica: Option<u64>,
    /// The epoch in which the replica was recorded. A restore can give its ID to a replica on another machine.
    epoch: u64,
    node_id: Option<String>,
    keys: Vec<String>,
}

/// A record, with the parts that still exist.
struct StoredHost {
    key: Key,
    unchanged: Compare,
    record: HostRecord,
    host: Host,
}

impl StoredHost {
    fn exists(&self) -> bool {
        self.host.replica.is_some() || self.host.node.is_some() || !self.host.keys.is_empty()
    }

    fn shares_part(&self, parts: &HostParts) -> bool {
        let Host { replica, node, keys, .. } = &self.host;
        let has_replica = replica.is_some() && *replica == parts.replica;
        let has_node = node.as_ref().is_some_and(|node| parts.node_id.as_ref() == Some(&node.uid));
        has_replica || has_node || keys.iter().any(|key| parts.keys.contains(key))
    }
}

impl Roster {
    /// Returns the hosts, the oldest first.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn list_hosts(&self, view: &View) -> Result<Vec<Host>, RosterError> {
        Ok(self.read_hosts(view)?.into_iter().filter(StoredHost::exists).map(|stored| stored.host).collect())
    }

    /// Records that these parts are on one host, together with the keys that were recorded for that host before.
    ///
    /// # Errors
    /// See [`RosterError`]; [`HostConflict::Name`].
    pub async fn record_host(&self, parts: &HostParts) -> Result<(), RosterError> {
        self.write_membership(|view| self.plan_record(view, parts)).await
    }

    /// Uses up a login token, stores the admin key with the digest `key`, and records the host, in one transaction. A
    /// host that [`Self::check_host`] refuses changes nothing.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::LoginToken`], [`RosterError::Host`].
    pub async fn admit_host(
        &self,
        token: &Digest,
        parts: &HostParts,
        key_name: &str,
        key: &Digest,
    ) -> Result<(), RosterError> {
        self.write_membership(|view| {
            let (login, compares, spend) = self.plan_spending(view, token)?;
            let role = login.token.admin_role().filter(|role| *role == AdminRole::Admin);
            let role = role.ok_or(HostConflict::ReadOnlyToken)?;
            self.check_host(view, parts)?;

            let new = NewAdminKey { name: key_name.to_owned(), role: Some(role), ttl_secs: login.key_ttl_secs };
            let (id, absent, put) = self.plan_given_key(view, key, &new, login.token.bound)?;

            let mut parts = parts.clone();
            parts.keys = vec![id];
            let plan = self.plan_record(view, &parts)?;
            Ok(plan.with_compares(compares).with_compares(vec![absent]).with_ops(vec![spend, put]))
        })
        .await
    }

    /// Checks that the parts which a host lacks can be created: its name and its address are free, and a subnet is
    /// left.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::Host`], [`RosterError::AddressTaken`].
    pub fn check_host(&self, view: &View, parts: &HostParts) -> Result<(), RosterError> {
        let replicas = self.list_replicas(view)?;
        if let Some(id) = parts.replica.filter(|id| !replicas.contains_key(id)) {
            return Err(HostConflict::RemovedReplica(id).into());
        }

        for stored in self.read_hosts(view)?.into_iter().filter(StoredHost::exists) {
            let is_own = stored.shares_part(parts);
            let Host { name, address, replica, .. } = stored.host;
            let conflict = match replica {
                Some(id) if is_own && parts.replica.is_none() => HostConflict::LostReplica(id),
                _ if is_own => continue,
                _ if name == parts.name => HostConflict::Name(name),
                _ if address == parts.address => HostConflict::Address { host: name, address },
                _ => continue,
            };
            return Err(conflict.into());
        }

        match find_node(view, &parts.name)? {
            Some(node) if parts.node_id.as_deref() == Some(node.uid()) => {}
            // A host that has no record is known by the label of its node.
            Some(node) if node.text(&["metadata", "labels", HOST_LABEL]) == "true" => {
                return Err(HostConflict::Name(parts.name.clone()).into());
            }
            Some(_) => return Err(HostConflict::NodeName(parts.name.clone()).into()),
            None => check_subnet(view)?,
        }

        match replicas.into_iter().find(|(_, address)| parts.replica.is_none() && *address == parts.address) {
            Some((id, address)) => Err(RosterError::AddressTaken { id, address }),
            None => Ok(()),
        }
    }

    /// Plans to record replica `id` as a part of the host `name`.
    pub(super) fn plan_host_replica(&self, view: &View, name: &str, id: u64) -> Result<(Compare, Op), RosterError> {
        let key = host_key(name)?;
        let found = typed_record::<HostRecord>(view, &key)?;
        let (record, revision) = found.ok_or(RosterError::Token)?;

        let record = HostRecord { replica: Some(id), epoch: self.replica.status().epoch, ..record };
        Ok((Compare::at(&key, revision), put_record(&key, &json!(record))))
    }

    /// Plans to store the record of a host. It replaces the earlier records of that host, and those of hosts that no
    /// longer exist are deleted.
    fn plan_record(&self, view: &View, parts: &HostParts) -> Result<WritePlan<()>, RosterError> {
        let HostParts { name, address, replica, node_id, keys } = parts.clone();
        let key = host_key(&name)?;
        let mut new = HostRecord { name, address, replica, epoch: self.replica.status().epoch, node_id, keys };

        let mut own_compare = Compare::absent(&key);
        let mut compares = Vec::new();
        let mut ops = Vec::new();
        for stored in self.read_hosts(view)? {
            let is_replaced = !stored.exists() || stored.shares_part(parts);
            if is_replaced {
                new.keys.extend(stored.host.keys);
            }

            match (stored.key == key, is_replaced) {
                (true, true) => own_compare = stored.unchanged,
                (true, false) => return Err(HostConflict::Name(stored.record.name).into()),
                (false, true) => {
                    compares.push(stored.unchanged);
                    ops.push(Op::delete(&stored.key));
                }
                (false, false) => {}
            }
        }

        new.keys.sort_unstable();
        new.keys.dedup();
        compares.push(own_compare);
        ops.push(put_record(&key, &json!(new)));
        Ok(WritePlan::commit(compares, ops, ()))
    }

    fn read_hosts(&self, view: &View) -> Result<Vec<StoredHost>, RosterError> {
        let prefix = KeyPrefix::resource("", TENANT_RANGE_GROUP, RESOURCE)
            .map_err(|error| RosterError::Stored(error.to_string()))?;
        let replicas = self.list_replicas(view)?;
        let valid_keys = self.list_admin_keys(view, String::new())?.keys;
        let epoch = self.replica.status().epoch;

        let mut hosts = Vec::new();
        for (key, stored) in read_oldest_first(view, &prefix)? {
            let record: HostRecord = serde_json::from_slice(&stored.value).unwrap_or_default();

            let replica = record.replica.and_then(|id| replicas.get_key_value(&id));
            let replica = replica.filter(|(_, address)| record.epoch == epoch || **address == record.address);
            let node = find_node(view, &record.name)?.filter(|node| record.has_node(node));
            let keys = record.keys.iter().filter(|id| valid_keys.iter().any(|valid| valid.id == **id));
            let host = Host {
                name: record.name.clone(),
                address: replica.map_or(&record.address, |(_, address)| address).clone(),
                replica: replica.map(|(id, _)| *id),
                node: node.map(|node| HostNode {
                    name: node.text(&["metadata", "name"]).to_owned(),
                    uid: node.uid().to_owned(),
                }),
                keys: keys.cloned().collect(),
            };

            let unchanged = Compare::at(&key, Revision::new(stored.mod_revision));
            hosts.push(StoredHost { key, unchanged, record, host });
        }
        Ok(hosts)
    }

    /// Returns the addresses of the replicas that are members or have been admitted, by ID.
    fn list_replicas(&self, view: &View) -> Result<BTreeMap<u64, String>, RosterError> {
        let admitted = Self::entries(view)?.into_iter().filter(|entry| entry.standing != Standing::Removed);
        let members = self.replica.status().members.into_iter().map(|member| (member.id.0, member.address));
        Ok(admitted.map(|entry| (entry.id, entry.address)).chain(members).collect())
    }
}

/// The label of a node on a replica's host. k3s sets it too, and Helm charts select such nodes by it.
pub const HOST_LABEL: &str = "node-role.kubernetes.io/control-plane";

impl HostRecord {
    fn has_node(&self, node: &StoredObject) -> bool {
        if let Some(id) = &self.node_id {
            return node.uid() == id;
        }

        // The join has ended before it recorded its node. The name was free when the host was admitted, so a node with
        // that name and with the host's address is the one that the host has registered.
        let Ok(own) = self.address.parse::<SocketAddr>() else { return false };
        let own = own.ip().to_string();
        field::items(&node.value, &["status", "addresses"]).iter().any(|address| address["address"] == own.as_str())
    }
}

/// Returns the Node of the built-in cluster that keeps an agent from registering with this name.
fn find_node(view: &View, name: &str) -> Result<Option<StoredObject>, RosterError> {
    let cluster = ClusterId::built_in();
    let held = match internal(cluster.as_str(), "nodenames", name) {
        Some(key) => record(view, &key)?,
        None => None,
    };
    let object_name = held.as_ref().map_or(name, |(held, _)| field::text_or_empty(held, &["node"]));

    let node = NODES.get(view, cluster.as_str(), "", &object_name.to_lowercase())?;
    let has_name =
        |node: &StoredObject| ["", name].contains(&node.text(&["metadata", "annotations", well_known::NAME]));
    Ok(node.filter(|node| !node.is_terminating() && has_name(node)))
}

fn check_subnet(view: &View) -> Result<(), RosterError> {
    let id = ClusterId::built_in();
    let cluster =
        directory::find(view, id.as_str())?.ok_or_else(|| RosterError::NoCluster(id.as_str().into()))?.cluster;
    let count = Ipv4Block::parse(&cluster.pod_cidr).map_or(0, |range| range.subnets(cluster.node_cidr_prefix));

    // Nodes take the lowest subnets, so the last one is nearly always free.
    for key in (0..count).rev().filter_map(|index| internal(id.as_str(), "subnets", &subnet_name(index))) {
        if view.get(&key)?.is_none() {
            return Ok(());
        }
    }
    Err(HostConflict::NoSubnet { range: cluster.pod_cidr, prefix: cluster.node_cidr_prefix }.into())
}

fn host_key(name: &str) -> Result<Key, RosterError> {
    tenant_range(RESOURCE, "", name).ok_or_else(|| RosterError::Stored("the name of a host cannot be in a key".into()))
}
