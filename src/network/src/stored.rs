//! [`Stored`] keeps the cluster's network and the node's Pods in memory and on disk, so that the *agent*, the program
//! that runs the Pods, can start without the control plane.
//!
//! ```text
//! cluster.jsonl   the node's ID, the cluster's network, and a line for each change since
//! pods.json       the addresses and host ports of the node's Pods
//! wireguard.key   the node's private key
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use quilt_api_types::network::{ClusterNetwork, PodPolicy, Protocol};
use quilt_durable as durable;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

const CLUSTER_FILE: &str = "cluster.jsonl";
const PODS_FILE: &str = "pods.json";
pub(crate) const KEY_FILE: &str = "wireguard.key";
/// The cluster file is compacted once its appended changes are larger than both this and the rest of the file.
const CHANGES_BYTES_MIN: usize = 256 * 1024;

/// A port of the host that leads to a Pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    /// `None` for every address of the host.
    pub address: Option<Ipv4Addr>,
    pub host_port: u16,
    pub container_port: u16,
}

/// A Pod of this node that has an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalPod {
    pub(crate) address: Ipv4Addr,
    pub(crate) host_ports: Vec<HostPort>,
    /// The Pod's last network policy, which stays in force while a Pod that the control plane has deleted is stopping.
    pub(crate) last_policy: Option<PodPolicy>,
}

/// The node's Pods, keyed by uid.
pub(crate) type LocalPods = BTreeMap<String, LocalPod>;

#[derive(Debug)]
pub struct Stored {
    pub(crate) directory: PathBuf,
    node_id: String,
    /// The cluster's complete network. No entry of its maps is `None`: that occurs only in a *delta*, an update that
    /// has just the changes, where it deletes the entry.
    pub(crate) cluster: watch::Sender<Arc<ClusterNetwork>>,
    pub(crate) pods: LocalPods,
    saved_pods: LocalPods,
    /// Lines that the cluster file does not have yet.
    unsaved: Vec<u8>,
    /// How many more bytes may be appended before the file is compacted.
    room: usize,
}

impl Stored {
    /// Reads what an earlier run as the same node has stored. Damaged parts are left out.
    ///
    /// # Errors
    /// The directory cannot be created or read.
    pub fn open(directory: PathBuf, node_id: &str) -> io::Result<Self> {
        durable::private_directory(&directory)?;
        let read = |name| durable::read_optional(&directory.join(name)).map(Option::unwrap_or_default);
        let bytes = read(CLUSTER_FILE)?;
        let mut lines = bytes.split(|byte| *byte == b'\n');

        let mut cluster = ClusterNetwork::default();
        let mut pods = LocalPods::new();
        if lines.next() == Some(node_id.as_bytes()) {
            for change in lines.map_while(|line| serde_json::from_slice(line).ok()) {
                merge(&mut cluster, change);
            }
            pods = serde_json::from_slice(&read(PODS_FILE)?).unwrap_or_default();
        } else {
            // A host that joins again as a new node gets a new key, so that the key of a removed node stays useless.
            for name in [PODS_FILE, KEY_FILE] {
                durable::remove_optional(&directory.join(name))?;
            }
        }

        let node_id = node_id.to_owned();
        let cluster = watch::Sender::new(Arc::new(cluster));
        Ok(Self { directory, node_id, cluster, saved_pods: pods.clone(), pods, unsaved: Vec::new(), room: 0 })
    }

    /// Whether the control plane has never sent the cluster's network.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cluster.borrow().service_cidr.is_empty()
    }

    /// Applies an update from the control plane. Returns the previous values of the entries that have changed.
    pub fn update(&mut self, mut update: ClusterNetwork) -> ClusterNetwork {
        let current = self.cluster.borrow();
        keep_changes(&mut update.nodes, &current.nodes, update.is_delta);
        keep_changes(&mut update.services, &current.services, update.is_delta);
        keep_changes(&mut update.pods, &current.pods, update.is_delta);
        update.dns.take_if(|dns| current.dns.as_ref() == Some(dns));
        let has_same_ranges = (&update.pod_cidr, &update.service_cidr) == (&current.pod_cidr, &current.service_cidr);
        let has_same_zone = update.zone == current.zone;
        let has_same_settings =
            (update.wireguard, update.node_timeout_secs) == (current.wireguard, current.node_timeout_secs);
        drop(current);

        let mut replaced = ClusterNetwork::default();
        if has_same_ranges
            && has_same_zone
            && has_same_settings
            && update.dns.is_none()
            && update.nodes.is_empty()
            && update.services.is_empty()
            && update.pods.is_empty()
        {
            return replaced;
        }

        // When the control plane deletes a Pod, it removes the Pod's entry from `pods`. The Pod may still be running
        // here, so it keeps its last policy until it has stopped.
        for (uid, _) in update.pods.iter().filter(|(_, policy)| policy.is_none()) {
            if let Some(pod) = self.pods.get_mut(uid) {
                pod.last_policy = self.cluster.borrow().pods.get(uid).cloned().flatten();
            }
        }

        push_line(&mut self.unsaved, &update);
        self.cluster.send_modify(|cluster| replaced = merge(Arc::make_mut(cluster), update));
        replaced
    }

    /// Writes what has changed. A crash of the host may lose the last changes.
    pub(crate) async fn save(&mut self) -> io::Result<()> {
        if self.pods != self.saved_pods {
            durable::replace_unsynced(&self.directory.join(PODS_FILE), &serde_json::to_vec(&self.pods)?)?;
            self.saved_pods.clone_from(&self.pods);
        }

        if self.unsaved.is_empty() {
            return Ok(());
        }

        let path = self.directory.join(CLUSTER_FILE);
        // Set `self.room` to zero until the write has succeeded. After an error the file may end within a line, and
        // without room the next attempt rewrites the whole file.
        let room = std::mem::take(&mut self.room);
        if let Some(room) = room.checked_sub(self.unsaved.len()) {
            File::options().append(true).open(path)?.write_all(&self.unsaved)?;
            self.room = room;
        } else {
            self.unsaved = vec![b'\n'];
            let mut bytes = format!("{}\n", self.node_id).into_bytes();
            push_line(&mut bytes, &self.cluster.borrow());
            let room = bytes.len().max(CHANGES_BYTES_MIN);
            tokio::task::spawn_blocking(move || durable::replace(&path, &bytes)).await??;
            self.room = room;
        }

        self.unsaved = Vec::new();
        Ok(())
    }
}

fn push_line(bytes: &mut Vec<u8>, cluster: &ClusterNetwork) {
    let _cannot_fail = serde_json::to_writer(&mut *bytes, cluster);
    bytes.push(b'\n');
}

type Entries<T> = BTreeMap<String, Option<T>>;

/// Reduces `update` to the smallest delta against `current`, in which `None` deletes an entry.
fn keep_changes<T: PartialEq>(update: &mut Entries<T>, current: &Entries<T>, is_delta: bool) {
    if !is_delta {
        for key in current.keys() {
            update.entry(key.clone()).or_default();
        }
    }
    update.retain(|key, value| current.get(key).and_then(Option::as_ref) != value.as_ref());
}

/// Applies a delta, and returns the entries that it has replaced.
fn merge(cluster: &mut ClusterNetwork, delta: ClusterNetwork) -> ClusterNetwork {
    fn entries<T>(current: &mut Entries<T>, mut delta: Entries<T>) -> Entries<T> {
        for (key, value) in &mut delta {
            let previous =
                if value.is_some() { current.insert(key.clone(), value.take()) } else { current.remove(key) };
            *value = previous.flatten();
        }
        delta
    }

    ClusterNetwork {
        is_delta: true,
        pod_cidr: std::mem::replace(&mut cluster.pod_cidr, delta.pod_cidr),
        service_cidr: std::mem::replace(&mut cluster.service_cidr, delta.service_cidr),
        wireguard: std::mem::replace(&mut cluster.wireguard, delta.wireguard),
        node_timeout_secs: std::mem::replace(&mut cluster.node_timeout_secs, delta.node_timeout_secs),
        zone: std::mem::replace(&mut cluster.zone, delta.zone),
        dns: delta.dns.and_then(|dns| cluster.dns.replace(dns)),
        nodes: entries(&mut cluster.nodes, delta.nodes),
        services: entries(&mut cluster.services, delta.services),
        pods: entries(&mut cluster.pods, delta.pods),
    }
}

#[cfg(test)]
mod tests {
    use quilt_api_types::network::Service;

    use super::*;

    fn services(is_delta: bool, services: &[(&str, Option<u32>)]) -> ClusterNetwork {
        let service = |secs| Service { affinity_secs: Some(secs), ..Service::default() };
        let services = services.iter().map(|(name, secs)| ((*name).to_owned(), secs.map(service))).collect();
        ClusterNetwork { is_delta, service_cidr: "10.96.0.0/12".to_owned(), services, ..ClusterNetwork::default() }
    }

    #[tokio::test]
    async fn changes_are_appended_and_read_again() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = |id| Stored::open(directory.path().to_owned(), id).expect("opens");
        let file = directory.path().join(CLUSTER_FILE);
        let mut stored = open("one");
        assert!(stored.is_empty());

        for update in [
            services(false, &[("a", Some(1)), ("b", Some(1)), ("c", Some(1))]),
            services(true, &[("a", None), ("b", Some(2))]),
            services(true, &[("b", Some(2))]),
            services(false, &[("b", Some(2)), ("d", Some(1))]),
        ] {
            stored.update(update);
            stored.save().await.expect("saves");
        }

        let expected = services(false, &[("b", Some(2)), ("d", Some(1))]);
        assert_eq!(**stored.cluster.borrow(), expected);
        let text = std::fs::read_to_string(&file).expect("reads");
        assert_eq!(text.lines().count(), 4, "the ID, the whole and two changes:\n{text}");

        std::fs::write(&file, text + "{\"services\":{\"b\"").expect("writes");
        let mut stored = open("one");
        assert_eq!(**stored.cluster.borrow(), expected, "a torn line is left out");

        stored.update(services(true, &[("b", None)]));
        stored.save().await.expect("saves");
        assert_eq!(**open("one").cluster.borrow(), services(false, &[("d", Some(1))]));
        assert!(open("two").is_empty(), "another node starts anew");
    }

    #[tokio::test]
    async fn a_deleted_pod_keeps_its_policy() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = || Stored::open(directory.path().to_owned(), "one").expect("opens");
        let mut stored = open();
        let policy = Some(PodPolicy { ingress: Some(Vec::new()), egress: None });
        stored.update(ClusterNetwork { pods: [("uid".to_owned(), policy.clone())].into(), ..services(false, &[]) });
        let pod = LocalPod { address: Ipv4Addr::new(10, 42, 0, 2), host_ports: Vec::new(), last_policy: None };
        stored.pods.insert("uid".to_owned(), pod);

        stored.update(services(false, &[]));
        stored.save().await.expect("saves");
        assert_eq!(open().pods["uid"].last_policy, policy);
    }
}
