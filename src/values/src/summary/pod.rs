//! [`PodFacts`]: the fields of a Pod that controllers and the scheduler keep in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use quilt_proto::{Key, Revision};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::table::{self, Facts};
use super::{Meta, Raw, RawCondition, Summary, Text, share, time};
use crate::field;
use crate::node_rules::{Term, Toleration};
use crate::timestamp::Timestamp;
use crate::volumes::ephemeral_claim_name;
use crate::well_known::{FAILING_REASONS, REPLICA_INDEX};

#[derive(Clone, Debug, Default)]
pub struct PodFacts {
    /// `spec.nodeName`, empty while unbound.
    pub node: Text,
    /// `status.nominatedNodeName`: the node on which other Pods were preempted for this Pod.
    pub nominated: Option<Box<str>>,
    pub phase: Phase,
    /// Whether the Pod has failed because its node has evicted it.
    pub evicted: bool,
    /// Since when condition Ready is True.
    pub ready_since: Option<Timestamp>,
    /// `status.podIP`.
    pub ip: Text,
    /// When the Pod was bound to its node.
    pub bound: Option<Timestamp>,
    /// `status.startTime`.
    pub started: Option<Timestamp>,
    /// When the last container ended, if the Pod has succeeded or failed.
    pub ended: Option<Timestamp>,
    /// The sum of the restart counts of all containers, including init containers.
    pub restarts: u64,
    /// The highest restart count among the regular containers, and among the sidecars. A controller that has too many
    /// Pods uses these counts to choose which ones to delete.
    pub most_restarts: (u32, u32),
    /// Whether a regular container has failed, or waits to be started again after a failure.
    pub failing: bool,
    /// Whether the scheduler has found no node for the Pod.
    pub unschedulable: bool,
    /// The Pod's index among the Pods of its owner, once it is assigned.
    pub replica_index: Option<u32>,
    /// `metadata.generation`, which grows with each change of the spec, such as a resize.
    pub generation: i64,
    pub spec: Arc<PodSpec>,
}

/// The summary of a Pod's spec. Most Pods of one template share it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodSpec {
    /// The only node that an unbound Pod's affinity allows, as for the Pod of a `DaemonSet`.
    pub only_node: Option<Box<str>>,
    pub tolerations: Arc<[Toleration]>,
    /// `spec.subdomain`: the Service under which the Pod has a DNS name of its own.
    pub subdomain: Option<Box<str>>,
    /// Names of the PersistentVolumeClaims that the Pod uses.
    pub claims: Box<[Box<str>]>,
    /// How many entries at the start of `claims` belong to `ephemeral` volumes.
    pub ephemeral_claims: usize,
    /// The ports that the Pod takes on its node.
    pub host_ports: Box<[Port]>,
    /// `spec.affinity` as JSON.
    pub affinity: Option<Text>,
    /// The other fields of the spec that affect scheduling, as JSON. The scheduler parses this and `affinity` once per
    /// template.
    pub scheduling: Text,
}

/// `status.phase` of a Pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Not all containers have started.
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub protocol: String,
}

impl Port {
    /// Reads a port whose number is in the field named `field`. The protocol defaults to TCP.
    #[must_use]
    pub fn read(port: &Value, field: &str) -> Option<Self> {
        let number = u16::try_from(field::int(port, &[field])?).ok().filter(|number| *number > 0)?;
        Some(Self { number, protocol: field::text(port, &["protocol"]).unwrap_or("TCP").to_owned() })
    }

    #[must_use]
    pub fn is(&self, protocol: &str, number: u16) -> bool {
        self.number == number && self.protocol == protocol
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol)
    }
}

impl PodFacts {
    /// Returns the summary of a stored Pod. The bytes are parsed only if no other reader holds that summary.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn read(key: &Key, revision: Revision, bytes: &[u8]) -> Result<Arc<Summary<Self>>, serde_json::Error> {
        table::read(key, revision, bytes)
    }

    /// Returns the summary of a stored Pod if another reader holds it. Never parses.
    #[must_use]
    pub fn find(key: &Key, revision: Revision, bytes: &[u8]) -> Option<Arc<Summary<Self>>> {
        table::find(key, revision, bytes)
    }
}

impl Deref for PodFacts {
    type Target = PodSpec;

    fn deref(&self) -> &PodSpec {
        &self.spec
    }
}

impl Facts for PodFacts {
    fn parse(key: &Key, revision: Revision, bytes: &[u8]) -> Result<(Meta, Self), serde_json::Error> {
        let raw: Raw<RawSpec<'_>, RawStatus<'_>> = serde_json::from_slice(bytes)?;
        let meta = raw.metadata.unwrap_or_default();
        let mut spec = raw.spec.unwrap_or_default();
        let status = raw.status.unwrap_or_default();

        let conditions = status.conditions.unwrap_or_default();
        let has_type = |condition: &RawCondition, kind: &str| condition.r#type.as_deref() == Some(kind);
        let true_since = |kind: &str| {
            let found = conditions.iter().find(|one| has_type(one, kind) && one.status.as_deref() == Some("True"));
            found.map(|condition| time(condition.last_transition_time.as_deref()))
        };

        let containers = status.container_statuses.unwrap_or_default();
        let init_containers = status.init_container_statuses.unwrap_or_default();
        let all = || containers.iter().chain(&init_containers);

        // Add the status's `allocatedResources` only if the spec has changed since the Pod was created, because they
        // differ from the spec only after a resize. Leaving them out otherwise lets the Pods of one template share
        // their `PodSpec`.
        if meta.generation.is_some_and(|generation| generation > 1) {
            spec.add_allocations(status.allocated_resources, all());
            spec.is_infeasible = conditions
                .iter()
                .any(|one| has_type(one, "PodResizePending") && one.reason.as_deref() == Some("Infeasible"));
        }

        let phase = match status.phase.as_deref().unwrap_or_default() {
            "Running" => Phase::Running,
            "Succeeded" => Phase::Succeeded,
            "Failed" => Phase::Failed,
            "Unknown" => Phase::Unknown,
            _ => Phase::Pending,
        };

        let facts = Self {
            node: spec.node_name.as_deref().unwrap_or_default().into(),
            nominated: status.nominated_node_name.filter(|node| !node.is_empty()),
            phase,
            evicted: phase == Phase::Failed && status.reason.as_deref() == Some("Evicted"),
            ready_since: true_since("Ready").map(Option::unwrap_or_default),
            ip: status.pod_ip.unwrap_or_default().into(),
            bound: true_since("PodScheduled").flatten(),
            started: time(status.start_time.as_deref()),
            ended: if phase >= Phase::Succeeded { all().filter_map(RawContainer::ended_at).max() } else { None },
            restarts: all().map(|container| u64::from(container.restarts())).sum(),
            most_restarts: (
                containers.iter().map(RawContainer::restarts).fold(0, u32::max),
                spec.find_most_sidecar_restarts(&init_containers),
            ),
            failing: containers.iter().any(RawContainer::is_failing),
            unschedulable: conditions
                .iter()
                .any(|one| has_type(one, "PodScheduled") && one.reason.as_deref() == Some("Unschedulable")),
            replica_index: meta.annotations.as_ref().and_then(|all| all.get(REPLICA_INDEX)?.parse().ok()),
            generation: meta.generation.unwrap_or_default(),
            spec: Arc::new(spec.summarize(key.parts().name)?),
        };
        Ok((Meta::new(key, revision, meta), facts))
    }

    fn share(&mut self, other: &Self) {
        share(&mut self.node, &other.node);
        share(&mut self.ip, &other.ip);
        share(&mut self.spec, &other.spec);
        if let Some(spec) = Arc::get_mut(&mut self.spec) {
            share(&mut spec.tolerations, &other.tolerations);
            share(&mut spec.affinity, &other.affinity);
            share(&mut spec.scheduling, &other.scheduling);
        }
    }
}

/// A Pod's `spec`, as it is deserialized. Serializing it again gives [`PodSpec::scheduling`].
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct RawSpec<'a> {
    #[serde(skip_serializing)]
    node_name: Option<String>,
    #[serde(skip_serializing)]
    subdomain: Option<Box<str>>,
    #[serde(skip_serializing)]
    tolerations: Option<Vec<Toleration>>,
    #[serde(skip_serializing)]
    volumes: Option<Vec<RawVolume>>,
    #[serde(borrow, skip_serializing)]
    affinity: Option<&'a RawValue>,
    containers: Option<Vec<Option<RawContainerSpec<'a>>>>,
    init_containers: Option<Vec<Option<RawContainerSpec<'a>>>>,
    scheduler_name: Option<&'a RawValue>,
    node_selector: Option<&'a RawValue>,
    overhead: Option<&'a RawValue>,
    resources: Option<&'a RawValue>,
    topology_spread_constraints: Option<&'a RawValue>,
    scheduling_gates: Option<&'a RawValue>,
    priority: Option<&'a RawValue>,
    priority_class_name: Option<&'a RawValue>,
    preemption_policy: Option<&'a RawValue>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    allocated: Option<&'a RawValue>,
    /// Whether the Pod's node will never grant its resize.
    #[serde(skip_deserializing, skip_serializing_if = "std::ops::Not::not")]
    is_infeasible: bool,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct RawContainerSpec<'a> {
    #[serde(borrow)]
    image: Option<&'a RawValue>,
    resources: Option<&'a RawValue>,
    ports: Option<&'a RawValue>,
    restart_policy: Option<&'a RawValue>,
    #[serde(skip_serializing)]
    name: Option<&'a RawValue>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    allocated: Option<&'a RawValue>,
}

impl<'a> RawSpec<'a> {
    fn find_most_sidecar_restarts(&self, statuses: &[RawContainer<'_>]) -> u32 {
        let all = self.init_containers.iter().flatten().flatten();
        let sidecars = all.filter(|container| container.restart_policy.map(RawValue::get) == Some(r#""Always""#));
        let names: BTreeSet<_> = sidecars.map(|sidecar| sidecar.name.map(RawValue::get)).collect();

        let of_sidecars = statuses.iter().filter(|status| names.contains(&status.name.map(RawValue::get)));
        of_sidecars.map(RawContainer::restarts).fold(0, u32::max)
    }

    /// Adds the `allocatedResources` of the status.
    fn add_allocations<'b>(
        &mut self,
        of_pod: Option<&'a RawValue>,
        statuses: impl Iterator<Item = &'b RawContainer<'a>>,
    ) where
        'a: 'b,
    {
        let by_name: BTreeMap<_, _> =
            statuses.filter_map(|it| Some((it.name?.get(), it.allocated_resources?))).collect();
        for container in self.containers.iter_mut().chain(&mut self.init_containers).flatten().flatten() {
            container.allocated = container.name.and_then(|name| by_name.get(name.get()).copied());
        }
        self.allocated = of_pod;
    }

    fn summarize(self, pod: &str) -> Result<PodSpec, serde_json::Error> {
        let scheduling = Text::from(serde_json::to_string(&self)?);

        let mut host_ports = Vec::new();
        let containers = self.containers.iter().chain(&self.init_containers).flatten().flatten();
        // Few Pods have host ports, so a list of ports is parsed only if its text mentions one.
        for ports in containers.filter_map(|one| one.ports).filter(|ports| ports.get().contains("\"hostPort\"")) {
            let ports: Value = serde_json::from_str(ports.get())?;
            host_ports.extend(field::items(&ports, &[]).iter().filter_map(|port| Port::read(port, "hostPort")));
        }

        let volumes = self.volumes.unwrap_or_default();
        let ephemeral = volumes.iter().filter(|volume| volume.ephemeral.is_some());
        let ephemeral = ephemeral.map(|volume| ephemeral_claim_name(pod, volume.name.as_deref().unwrap_or_default()));
        let mut claims: Vec<Box<str>> = ephemeral.map(Box::from).collect();
        let ephemeral_claims = claims.len();
        claims.extend(volumes.into_iter().filter_map(|volume| volume.persistent_volume_claim?.claim_name));

        let only_node = match (self.affinity, self.node_name) {
            (Some(affinity), None) => serde_json::from_str::<RawAffinity>(affinity.get())?.only_node(),
            _ => None,
        };
        Ok(PodSpec {
            only_node,
            subdomain: self.subdomain,
            tolerations: self.tolerations.unwrap_or_default().into(),
            claims: claims.into(),
            ephemeral_claims,
            host_ports: host_ports.into(),
            affinity: self.affinity.map(|affinity| affinity.get().into()),
            scheduling,
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawVolume {
    name: Option<String>,
    persistent_volume_claim: Option<RawClaim>,
    ephemeral: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawClaim {
    claim_name: Option<Box<str>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawAffinity {
    node_affinity: Option<RawNodeAffinity>,
}

#[derive(Deserialize)]
struct RawNodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: Option<RawNodeSelector>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawNodeSelector {
    node_selector_terms: Option<Vec<Term>>,
}

impl RawAffinity {
    fn only_node(self) -> Option<Box<str>> {
        match self.node_affinity?.required?.node_selector_terms?.as_slice() {
            [term] => term.only_node().map(Box::from),
            _ => None,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStatus<'a> {
    #[serde(borrow)]
    allocated_resources: Option<&'a RawValue>,
    phase: Option<String>,
    reason: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    start_time: Option<String>,
    nominated_node_name: Option<Box<str>>,
    conditions: Option<Vec<RawCondition>>,
    container_statuses: Option<Vec<RawContainer<'a>>>,
    init_container_statuses: Option<Vec<RawContainer<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawContainer<'a> {
    #[serde(borrow)]
    name: Option<&'a RawValue>,
    allocated_resources: Option<&'a RawValue>,
    restart_count: Option<i64>,
    state: Option<RawContainerState>,
}

#[derive(Deserialize)]
struct RawContainerState {
    waiting: Option<RawWaiting>,
    terminated: Option<RawTerminated>,
}

#[derive(Deserialize)]
struct RawWaiting {
    reason: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawTerminated {
    exit_code: Option<i64>,
    finished_at: Option<String>,
}

impl RawContainer<'_> {
    fn restarts(&self) -> u32 {
        self.restart_count.and_then(|count| count.try_into().ok()).unwrap_or_default()
    }

    fn ended_at(&self) -> Option<Timestamp> {
        time(self.state.as_ref()?.terminated.as_ref()?.finished_at.as_deref())
    }

    fn is_failing(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let reason = state.waiting.as_ref().and_then(|waiting| waiting.reason.as_deref());
        state.terminated.as_ref().is_some_and(|end| end.exit_code.unwrap_or_default() != 0)
            || reason.is_some_and(|reason| FAILING_REASONS.contains(&reason))
    }
}
