//! [`VolumeIndex`] tracks the PersistentVolumeClaims, PersistentVolumes and storage classes of a cluster. It answers on
//! which nodes a Pod can use the volumes of its bound claims, and where its unbound claims can get a volume.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::labels::Labels;
use quilt_values::volumes::{Claim, Class, Volume, bytes, read_selector};
use quilt_values::well_known::AGENT;
use serde_json::Value;

use crate::node::Node;
use crate::peers::ZONE;
use crate::pod::Pod;

const UNBOUND: &str = "pod has unbound immediate PersistentVolumeClaims";
const MISSING_VOLUME: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";
/// The labels by which a volume without node affinity says where it is. Each is paired with the label's non-deprecated
/// name, which a node may have instead.
const ZONE_LABELS: [(&str, &str); 4] = [
    (ZONE, ZONE),
    (REGION, REGION),
    ("failure-domain.beta.kubernetes.io/zone", ZONE),
    ("failure-domain.beta.kubernetes.io/region", REGION),
];
const REGION: &str = "topology.kubernetes.io/region";

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeIndex {
    claims: HashMap<Key, Claim>,
    /// Keyed by name, like the other maps with a `String` key.
    volumes: HashMap<String, Volume>,
    /// The labels of volumes that name a zone or a region.
    zones: HashMap<String, Labels>,
    /// The names of the volumes that are not in the phase `Bound`. A volume gets that phase together with its claim.
    unbound: BTreeSet<String>,
    classes: HashMap<String, Class>,
    /// The CSI drivers that report their capacity.
    reporting: HashMap<String, ()>,
    capacities: HashMap<Key, Capacity>,
    /// For each node, how many volumes of each driver it takes.
    limits: HashMap<String, BTreeMap<String, i64>>,
    /// The nodes of the bound Pods that use each claim, once for each Pod.
    users: HashMap<Key, Vec<String>>,
    /// The claims that the Pods of each node use, once for each Pod.
    used: HashMap<String, Vec<Key>>,
}

/// A CSIStorageCapacity.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Capacity {
    class: String,
    nodes: LabelSelector,
    bytes_max: i64,
}

/// What the volumes of one Pod demand of its node.
#[derive(Debug, Default)]
pub(crate) struct VolumeDemands<'a> {
    /// Why the Pod can use its volumes on no node.
    nowhere: Option<VolumeProblem>,
    /// The Pod's bound volumes that have node affinity.
    bound: Vec<&'a Volume>,
    /// The zones and regions of the Pod's volumes.
    zones: Vec<&'a Labels>,
    /// The Pod's unbound claims, the smallest first.
    unbound: Vec<UnboundClaim<'a>>,
    /// The Pod's claims with the CSI drivers of their volumes. Filled only if some node limits its number of volumes.
    limited: Vec<(&'a Key, &'a str)>,
    /// The claims of the Pods that are assumed to be gone, such as those that preemption would evict, each with its
    /// node. Filled only if `limited` is.
    freed: Vec<(String, Key)>,
    index: Option<&'a VolumeIndex>,
    /// Whether another Pod uses one of the Pod's claims with the access mode `ReadWriteOncePod`.
    pub(crate) is_taken: bool,
}

/// Why a Pod can use its volumes on no node.
#[derive(Debug)]
enum VolumeProblem {
    /// The Pod cannot use one of its claims, for this reason.
    Claim(String),
    /// A claim is bound to a volume that does not exist. Kubernetes reports this as a reason of each node.
    MissingVolume,
}

/// An unbound claim that gets its volume only once its Pod's node is chosen.
#[derive(Debug)]
struct UnboundClaim<'a> {
    key: &'a Key,
    claim: &'a Claim,
    class: &'a Class,
    /// The volumes that suit the claim, the best first.
    volumes: Vec<&'a Volume>,
    /// The reported capacities that are large enough for the claim. `None` if its driver reports no capacity.
    capacities: Option<Vec<&'a Capacity>>,
}

/// How a claim gets its volume on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) claim: Key,
    /// The name of an existing volume, or `None` if a volume is to be provisioned.
    pub(crate) volume: Option<String>,
}

/// Sets or removes an entry of a map. Returns whether the entry has changed.
fn replace<K: Hash + Eq, T: PartialEq>(map: &mut HashMap<K, T>, key: K, value: Option<T>) -> bool {
    let is_changed = map.get(&key) != value.as_ref();
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
    is_changed
}

/// Removes one occurrence of `item` from the list at `key`, and the list itself if it becomes empty.
fn remove_one<K: Hash + Eq, T: PartialEq>(map: &mut HashMap<K, Vec<T>>, key: &K, item: &T) {
    let Some(items) = map.get_mut(key) else { return };
    if let Some(place) = items.iter().position(|known| known == item) {
        items.swap_remove(place);
    }
    if items.is_empty() {
        map.remove(key);
    }
}

impl VolumeIndex {
    /// Adds or updates a storage object, such as a PersistentVolumeClaim, or removes it if `object` is `None`. Returns
    /// whether anything that the scheduler uses has changed.
    pub(crate) fn put(&mut self, key: &Key, object: Option<&Value>) -> bool {
        let name = key.parts().name.to_owned();
        match key.parts().resource {
            "persistentvolumeclaims" => replace(&mut self.claims, key.clone(), object.map(Claim::read)),
            "persistentvolumes" => {
                let is_unbound =
                    object.is_some_and(|volume| field::text(volume, &["status", "phase"]) != Some("Bound"));
                let has_moved = if is_unbound { self.unbound.insert(name.clone()) } else { self.unbound.remove(&name) };
                replace(&mut self.zones, name.clone(), object.and_then(read_zones));
                let is_changed = replace(&mut self.volumes, name, object.map(Volume::read));
                is_changed || has_moved
            }
            "storageclasses" => replace(&mut self.classes, name, object.map(Class::read)),
            "csidrivers" => {
                let reporting = object.filter(|driver| field::flag(driver, &["spec", "storageCapacity"]));
                replace(&mut self.reporting, name, reporting.map(drop))
            }
            "csistoragecapacities" => replace(&mut self.capacities, key.clone(), object.and_then(read_capacity)),
            "csinodes" => replace(&mut self.limits, name, object.map(read_limits).filter(|limits| !limits.is_empty())),
            _ => false,
        }
    }

    /// Records that a Pod that is bound to a node uses its claims there.
    pub(crate) fn add(&mut self, pod: &Pod) {
        for claim in &*pod.claims {
            self.users.entry(claim.clone()).or_default().push(pod.node.to_string());
            self.used.entry(pod.node.to_string()).or_default().push(claim.clone());
        }
    }

    /// Undoes [`VolumeIndex::add`].
    pub(crate) fn remove(&mut self, pod: &Pod) {
        for claim in &*pod.claims {
            remove_one(&mut self.users, claim, &pod.node.to_string());
            remove_one(&mut self.used, &pod.node.to_string(), claim);
        }
    }

    /// Returns what the volumes of `pod` would demand of a node if the Pods in `without` were gone.
    pub(crate) fn usable<'a>(&'a self, pod: &Pod, without: &[&Pod]) -> VolumeDemands<'a> {
        let mut usable = VolumeDemands { index: Some(self), ..VolumeDemands::default() };
        for (position, key) in pod.claims.iter().enumerate() {
            let is_ephemeral = position < pod.ephemeral_claims;
            let added = match self.find(key, pod, is_ephemeral) {
                Ok((key, claim)) => {
                    let is_for_one_pod = claim.storage.has_mode("ReadWriteOncePod");
                    usable.is_taken |= is_for_one_pod && self.is_used(key, without);
                    self.add_demands(key, claim, &mut usable)
                }
                Err(reason) => Err(VolumeProblem::Claim(reason)),
            };
            if let Err(problem) = added {
                usable.nowhere = Some(problem);
                break;
            }
        }

        if !usable.limited.is_empty() {
            for gone in without.iter().filter(|gone| !gone.ended) {
                usable.freed.extend(gone.claims.iter().map(|claim| (gone.node.to_string(), claim.clone())));
            }
        }

        usable.unbound.sort_by_key(|unbound| (unbound.claim.storage.bytes, unbound.key));
        usable.unbound.dedup_by_key(|unbound| unbound.key);
        usable
    }

    /// Finds one of the Pod's claims. The error says why the Pod cannot use the claim.
    fn find(&self, key: &Key, pod: &Pod, is_ephemeral: bool) -> Result<(&Key, &Claim), String> {
        let name = key.parts().name;
        let Some((key, claim)) = self.claims.get_key_value(key) else {
            return Err(if is_ephemeral {
                format!("waiting for ephemeral volume controller to create the persistentvolumeclaim \"{name}\"")
            } else {
                format!("persistentvolumeclaim \"{name}\" not found")
            });
        };

        if claim.is_lost {
            Err(format!("persistentvolumeclaim \"{name}\" bound to non-existent persistentvolume \"{}\"", claim.volume))
        } else if claim.is_terminating {
            Err(format!("persistentvolumeclaim \"{name}\" is being deleted"))
        } else if is_ephemeral && claim.owner != *pod.uid {
            let namespace = pod.namespace();
            let pod = pod.key.parts().name;
            Err(format!("PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"))
        } else {
            Ok((key, claim))
        }
    }

    /// Adds what a claim demands of a node. The error says why no node can meet the demands.
    fn add_demands<'a>(
        &'a self,
        key: &'a Key,
        claim: &'a Claim,
        usable: &mut VolumeDemands<'a>,
    ) -> Result<(), VolumeProblem> {
        if !self.limits.is_empty()
            && let Some(driver) = self.driver(key)
        {
            usable.limited.push((key, driver));
        }

        if claim.is_bound {
            let volume = self.volumes.get(&claim.volume).ok_or(VolumeProblem::MissingVolume)?;
            if volume.node_terms.is_some() {
                usable.bound.push(volume);
            }
            if let Some(zones) = self.zones.get(&claim.volume) {
                usable.zones.push(zones);
            }
        } else {
            let class = self.classes.get(&claim.storage.class);
            let class = class.filter(|class| class.needs_node() && claim.volume.is_empty());
            let class = class.ok_or_else(|| VolumeProblem::Claim(UNBOUND.to_owned()))?;
            let unbound = self.unbound.iter().filter_map(|name| self.volumes.get(name));
            let mut volumes: Vec<&Volume> = unbound.filter(|volume| volume.suits(claim)).collect();
            volumes.sort_by_key(|volume| volume.rank());

            let has_room =
                |room: &&Capacity| room.class == claim.storage.class && room.bytes_max >= claim.storage.bytes;
            let reports = self.reporting.contains_key(&class.provisioner);
            let capacities = reports.then(|| self.capacities.values().filter(has_room).collect());
            usable.unbound.push(UnboundClaim { key, claim, class, volumes, capacities });
        }
        Ok(())
    }

    /// Whether a choice is already recorded in the claim or in its volume.
    pub(crate) fn has_taken(&self, choice: &Choice) -> bool {
        match &choice.volume {
            Some(volume) => self.volumes.get(volume).is_some_and(|volume| volume.claim.is_some()),
            None => self.claims.get(&choice.claim).is_some_and(|claim| !claim.selected_node.is_empty()),
        }
    }

    /// The CSI driver of the volume that a claim has, or will get.
    fn driver(&self, claim: &Key) -> Option<&str> {
        let claim = self.claims.get(claim)?;
        let of_class = || self.classes.get(&claim.storage.class).map(|class| class.provisioner.as_str());
        self.volumes.get(&claim.volume).map(|volume| volume.driver.as_str()).or_else(of_class)
    }

    /// Whether a bound Pod other than those in `without` uses the claim.
    fn is_used(&self, claim: &Key, without: &[&Pod]) -> bool {
        let counted = without.iter().filter(|pod| !pod.node.is_empty() && !pod.ended);
        let gone = counted.flat_map(|pod| &*pod.claims).filter(|used| *used == claim).count();
        self.users.get(claim).is_some_and(|users| users.len() > gone)
    }

    /// Whether the node would have more volumes of a driver than it takes.
    fn exceeds_limits(&self, node: &str, added: &[(&Key, &str)], freed: &[(String, Key)]) -> bool {
        let mut uses: HashMap<&Key, usize> = HashMap::new();
        for claim in self.used.get(node).into_iter().flatten() {
            *uses.entry(claim).or_default() += 1;
        }
        for (_, claim) in freed.iter().filter(|(place, _)| place == node) {
            uses.entry(claim).and_modify(|count| *count = count.saturating_sub(1));
        }
        uses.retain(|_, count| *count > 0);

        self.limits.get(node).into_iter().flatten().any(|(driver, limit)| {
            let mut claims: BTreeSet<&Key> =
                uses.keys().copied().filter(|claim| self.driver(claim) == Some(driver.as_str())).collect();
            let before = claims.len();
            claims.extend(added.iter().filter(|(_, own)| *own == driver.as_str()).map(|(claim, _)| *claim));
            claims.len() > before.max(usize::try_from(*limit).unwrap_or_default())
        })
    }
}

fn read_zones(volume: &Value) -> Option<Labels> {
    let read = |label: &str| Some((label.to_owned(), field::text(volume, &["metadata", "labels", label])?.to_owned()));
    let zones: Labels = ZONE_LABELS.into_iter().filter_map(|(label, _)| read(label)).collect();
    (!zones.is_empty()).then_some(zones)
}

/// Whether a node is in the zone and region that the labels of a volume name. A node without any such label matches
/// every volume.
fn is_in_zones(node: &Node, volume: &Labels) -> bool {
    let matches = |(label, successor): (&str, &str)| {
        let Some(wanted) = volume.get(label).filter(|wanted| !wanted.is_empty()) else { return true };
        let own = node.labels.get(label).or_else(|| node.labels.get(successor));
        own.is_some_and(|own| wanted.split("__").any(|zone| zone == own))
    };
    ZONE_LABELS.into_iter().all(matches) || !ZONE_LABELS.iter().any(|(label, _)| node.labels.contains_key(label))
}

fn read_capacity(capacity: &Value) -> Option<Capacity> {
    Some(Capacity {
        class: field::text_or_empty(capacity, &["storageClassName"]).to_owned(),
        nodes: read_selector(field::get(capacity, &["nodeTopology"])?),
        bytes_max: bytes(capacity, &["maximumVolumeSize"]).or_else(|| bytes(capacity, &["capacity"]))?,
    })
}

fn read_limits(node: &Value) -> BTreeMap<String, i64> {
    let limit = |driver: &Value| {
        Some((field::text(driver, &["name"])?.to_owned(), field::int(driver, &["allocatable", "count"])?))
    };
    field::items(node, &["spec", "drivers"]).iter().filter_map(limit).collect()
}

impl VolumeDemands<'_> {
    /// Whether the Pod has no volumes that limit where it can run.
    pub(crate) const fn are_everywhere(&self) -> bool {
        self.nowhere.is_none()
            && self.bound.is_empty()
            && self.zones.is_empty()
            && self.unbound.is_empty()
            && self.limited.is_empty()
            && !self.is_taken
    }

    /// Why the Pod cannot use one of its claims. This reason is about the Pod, and so the same for all nodes.
    pub(crate) fn claim_problem(&self) -> Option<&str> {
        match &self.nowhere {
            Some(VolumeProblem::Claim(reason)) => Some(reason),
            Some(VolumeProblem::MissingVolume) | None => None,
        }
    }

    /// Why the Pod could not use its volumes on this node.
    pub(crate) fn refuse(&self, node: &Node) -> Option<String> {
        match &self.nowhere {
            Some(VolumeProblem::Claim(reason)) => return Some(reason.clone()),
            Some(VolumeProblem::MissingVolume) => return Some(MISSING_VOLUME.to_owned()),
            None => {}
        }

        if !self.limited.is_empty()
            && self.index.is_some_and(|index| index.exceeds_limits(&node.name, &self.limited, &self.freed))
        {
            return Some("node(s) exceed max volume count".to_owned());
        }

        let is_there = self.bound.iter().all(|volume| volume.is_usable_on(&node.name, &node.labels));
        if !is_there {
            return Some("node(s) didn't match PersistentVolume's node affinity".to_owned());
        }

        if !self.zones.iter().all(|zones| is_in_zones(node, zones)) {
            return Some("node(s) had no available volume zone".to_owned());
        }

        self.choose(node).err().map(str::to_owned)
    }

    /// Chooses how the Pod's unbound claims get their volumes on this node. The error says why one of them cannot get a
    /// volume.
    pub(crate) fn choose(&self, node: &Node) -> Result<Vec<Choice>, &'static str> {
        let mut choices: Vec<Choice> = Vec::new();
        for UnboundClaim { key, claim, class, volumes, capacities } in &self.unbound {
            let is_provisioned = !claim.selected_node.is_empty();
            if is_provisioned && claim.selected_node != node.name {
                return Err(NO_VOLUME);
            }

            let is_usable = |volume: &Volume| volume.is_usable_on(&node.name, &node.labels);
            let is_chosen = |volume: &Volume| choices.iter().any(|choice| choice.volume.as_ref() == Some(&volume.name));
            let volume = match volumes.first() {
                Some(&reserved) if reserved.claim.is_some() => {
                    if !is_usable(reserved) {
                        return Err(NO_VOLUME);
                    }
                    Some(reserved)
                }
                _ if is_provisioned => None,
                _ => volumes.iter().copied().find(|volume| is_usable(volume) && !is_chosen(volume)),
            };

            if volume.is_none() && !is_provisioned {
                if !class.provisions_for(&node.labels) {
                    return Err(NO_VOLUME);
                }
                if class.is_local() && !node.labels.contains_key(AGENT) {
                    return Err("node(s) have no Quilt agent, which the StorageClass of a claim needs");
                }
                let has_room = capacities
                    .as_ref()
                    .is_none_or(|all| all.iter().any(|room| room.nodes.matches_labels(&node.labels)));
                if !has_room {
                    return Err("node(s) did not have enough free storage");
                }
            }

            choices.push(Choice { claim: (*key).clone(), volume: volume.map(|volume| volume.name.clone()) });
        }
        Ok(choices)
    }
}
