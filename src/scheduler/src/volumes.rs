//! [`VolumeIndex`]: the claims of a cluster, and on which nodes their volumes can be used.

use std::collections::HashMap;
use std::sync::Arc;

use quilt_objects::node_rules::Term;
use quilt_proto::{Key, Record};
use serde::Deserialize;

use crate::node::Node;
use crate::pod::Pod;

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeIndex {
    claims: HashMap<Key, Claim>,
    /// By name.
    volumes: HashMap<String, Volume>,
    /// The nodes of the bound Pods that use each claim, once for each Pod.
    users: HashMap<Key, Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Its volume; empty until it is bound.
    volume: String,
    terminating: bool,
    /// Its access mode is `ReadWriteOncePod`.
    pub(crate) is_for_one_pod: bool,
}

/// Any of its terms must hold for a node, if there are any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume(Option<Arc<[Term]>>);

/// Where a Pod can use its volumes.
#[derive(Debug, Default)]
pub(crate) struct Usable<'a> {
    /// Why it can do so nowhere.
    nowhere: Option<String>,
    terms: Vec<&'a [Term]>,
    /// A claim is bound where the first Pod that uses it runs.
    nodes: Vec<&'a str>,
    /// Another Pod uses one of its claims that is for one Pod only.
    pub(crate) is_taken: bool,
}

impl VolumeIndex {
    /// Returns whether the claim has changed. `None` removes it.
    pub(crate) fn put_claim(&mut self, key: &Key, claim: Option<Claim>) -> bool {
        match claim {
            Some(claim) if self.claims.get(key) == Some(&claim) => false,
            Some(claim) => {
                self.claims.insert(key.clone(), claim);
                true
            }
            None => self.claims.remove(key).is_some(),
        }
    }

    /// Returns whether the volume has changed. `None` removes it.
    pub(crate) fn put_volume(&mut self, name: &str, volume: Option<Volume>) -> bool {
        match volume {
            Some(volume) if self.volumes.get(name) == Some(&volume) => false,
            Some(volume) => {
                self.volumes.insert(name.to_owned(), volume);
                true
            }
            None => self.volumes.remove(name).is_some(),
        }
    }

    /// Counts a bound Pod.
    pub(crate) fn add(&mut self, pod: &Pod) {
        for claim in &*pod.claims {
            self.users.entry(claim.clone()).or_default().push(pod.node.clone());
        }
    }

    /// Undoes [`VolumeIndex::add`].
    pub(crate) fn remove(&mut self, pod: &Pod) {
        for claim in &*pod.claims {
            let Some(nodes) = self.users.get_mut(claim) else { continue };
            if let Some(place) = nodes.iter().position(|node| *node == pod.node) {
                nodes.swap_remove(place);
            }
            if nodes.is_empty() {
                self.users.remove(claim);
            }
        }
    }

    /// Where `pod` could use its volumes if the Pods in `without` were gone.
    pub(crate) fn usable<'a>(&'a self, pod: &Pod, without: &[&Pod]) -> Usable<'a> {
        let mut usable = Usable::default();
        for key in &*pod.claims {
            let name = key.parts().name;
            let claim = match self.claims.get(key) {
                None => {
                    usable.nowhere = Some(format!("{CLAIM}\"{name}\" not found"));
                    break;
                }
                Some(claim) if claim.terminating => {
                    usable.nowhere = Some(format!("{CLAIM}\"{name}\" is being deleted"));
                    break;
                }
                Some(claim) => claim,
            };
            usable.is_taken |= claim.is_for_one_pod && self.is_used(key, without);
            if claim.volume.is_empty() {
                usable.nodes.extend(self.users.get(key).and_then(|nodes| nodes.first()).map(String::as_str));
                continue;
            }
            match self.volumes.get(&claim.volume) {
                Some(Volume(terms)) => usable.terms.extend(terms.as_deref()),
                None => {
                    let reason = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
                    usable.nowhere = Some(reason.to_owned());
                }
            }
        }
        usable
    }

    fn is_used(&self, claim: &Key, without: &[&Pod]) -> bool {
        let counted = without.iter().filter(|pod| !pod.node.is_empty() && !pod.ended);
        let gone = counted.flat_map(|pod| &*pod.claims).filter(|used| *used == claim).count();
        self.users.get(claim).is_some_and(|users| users.len() > gone)
    }
}

/// What reasons begin with that are about a claim.
const CLAIM: &str = "persistentvolumeclaim ";

/// Whether this reason is about the Pod, and so the same for all nodes.
pub(crate) fn is_about_a_claim(reason: &str) -> bool {
    reason.starts_with(CLAIM)
}

impl Usable<'_> {
    /// Whether the Pod has no volumes that limit where it can run.
    pub(crate) const fn are_everywhere(&self) -> bool {
        self.nowhere.is_none() && self.terms.is_empty() && self.nodes.is_empty() && !self.is_taken
    }

    /// Why the Pod could not use its volumes on this node.
    pub(crate) fn refuse(&self, node: &Node) -> Option<String> {
        if self.nowhere.is_some() {
            return self.nowhere.clone();
        }
        let is_there = self.terms.iter().all(|terms| terms.iter().any(|term| term.holds(&node.name, &node.labels)))
            && self.nodes.iter().all(|name| *name == node.name);
        (!is_there).then(|| "node(s) didn't match PersistentVolume's node affinity".to_owned())
    }
}

impl Claim {
    /// Reads a stored `PersistentVolumeClaim`.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(record: &Record) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct Raw {
            metadata: Option<Metadata>,
            spec: Option<Spec>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata {
            deletion_timestamp: Option<String>,
        }
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Spec {
            volume_name: Option<String>,
            access_modes: Option<Vec<String>>,
        }
        let Raw { metadata, spec } = serde_json::from_slice(&record.value)?;
        let spec = spec.unwrap_or_default();
        Ok(Self {
            volume: spec.volume_name.unwrap_or_default(),
            is_for_one_pod: spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod"),
            terminating: metadata.is_some_and(|metadata| metadata.deletion_timestamp.is_some()),
        })
    }
}

impl Volume {
    /// Reads a stored `PersistentVolume`.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(record: &Record) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct Raw {
            spec: Option<Spec>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Spec {
            node_affinity: Option<Affinity>,
        }
        #[derive(Deserialize)]
        struct Affinity {
            required: Option<Selector>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Selector {
            node_selector_terms: Option<Vec<Term>>,
        }
        let Raw { spec } = serde_json::from_slice(&record.value)?;
        let required = spec.and_then(|spec| spec.node_affinity).and_then(|affinity| affinity.required);
        Ok(Self(required.and_then(|selector| selector.node_selector_terms).map(Arc::from)))
    }
}
