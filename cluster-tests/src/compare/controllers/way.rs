//! [`Way`]: checks what the controllers do on the way from one step of a scenario to the next.
//!
//! The states in between depend on timing, so they are not compared with those of Kubernetes ("upstream"). They are
//! checked against the *promises* in the specs of the Pods' owners instead, such as a Deployment's `maxSurge`. quiltd
//! must keep each promise that upstream has kept.
//!
//! Events of different watches have no common order, so a Pod's change cannot be matched with the owner's spec at that
//! moment. Therefore the *extremes*, such as the fewest ready Pods, are noted as Pods come and go, and judged at the
//! end by the most generous spec that the owner has had. A Pod is *active* if it is neither terminating nor ended.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::facts::Fields;
use super::normal::Normaliser;
use crate::cluster::{elements, text};

#[derive(Debug, Default)]
pub(super) struct Way {
    /// Whether the order of creations and deletions is compared.
    pub is_ordered: bool,
    /// Whether the scenario itself takes Pods away, so that their owners cannot keep them available.
    pub is_disrupted: bool,
    /// Whether refused writes are retried. The ReplicaSets of a Deployment then catch up in any order.
    pub has_retries: bool,
    /// The checks of the scenario itself that have failed, such as a bound on a number of objects.
    pub broken: BTreeSet<String>,
    /// The UIDs of the Pods that were running at the start. Only their deletions are compared, since other Pods may be
    /// deleted before or after they get a node.
    running: BTreeSet<String>,
    /// The names of the running Pods that were deleted, each with its grace period and the reason of its disruption.
    deleted: Vec<(String, Fields)>,
    /// The names of the Pods in the order in which they were created (`+`) and deleted (`-`).
    order: Vec<(char, String)>,
    /// The extremes of each owner. The key is the owner's kind and name.
    extremes: BTreeMap<String, Extremes>,
    /// The promises of every version of each owner's spec, with the same keys.
    promises: BTreeMap<String, Vec<Promise>>,
}

/// What the Pods of one owner have gone through.
#[derive(Debug, Default)]
struct Extremes {
    active_at_start: usize,
    ready_at_start: usize,
    /// The most active Pods after a creation.
    most_active: usize,
    /// The fewest ready Pods after the deletion of a ready one.
    fewest_ready: Option<usize>,
    /// Whether a Pod was created while a Pod of another ReplicaSet had not ended.
    has_overlapped: bool,
    /// Whether a Pod was created while a Pod with a lower ordinal was not ready.
    has_overtaken: bool,
}

/// What one version of an owner's spec promises.
#[derive(Debug, Default)]
struct Promise {
    most_active: usize,
    fewest_ready: usize,
    forbids_overlap: bool,
    forbids_overtaking: bool,
}

impl Way {
    pub(super) fn begin<'a>(pods: impl Iterator<Item = &'a Value>) -> Self {
        let mut way = Self::default();
        for pod in pods.filter(|pod| is_active(pod)) {
            let extremes = way.extremes.entry(describe_owner(pod)).or_default();
            extremes.active_at_start += 1;
            extremes.ready_at_start += usize::from(is_ready(pod));
            if pod["status"]["phase"] == "Running" {
                way.running.insert(text(&pod["metadata"]["uid"]));
            }
        }

        way
    }

    pub(super) fn note_owner(&mut self, kind: &str, object: &Value) {
        if let Some(promise) = read_promise(kind, object) {
            self.promises.entry(format!("{kind} {}", text(&object["metadata"]["name"]))).or_default().push(promise);
        }
    }

    pub(super) fn note_creation<'a>(&mut self, pod: &Value, others: impl Iterator<Item = &'a Value>) {
        self.order.push(('+', text(&pod["metadata"]["name"])));

        let owner = describe_owner(pod);
        let siblings: Vec<&Value> = others.filter(|other| describe_owner(other) == owner).collect();
        let read_hash = |pod: &Value| text(&pod["metadata"]["labels"]["pod-template-hash"]);
        let read_ordinal = |pod: &Value| text(&pod["metadata"]["name"]).rsplit('-').next()?.parse::<u32>().ok();

        let extremes = self.extremes.entry(owner).or_default();
        extremes.most_active = extremes.most_active.max(1 + siblings.iter().filter(|other| is_active(other)).count());
        for other in siblings {
            extremes.has_overlapped |= !has_ended(other) && read_hash(other) != read_hash(pod);
            extremes.has_overtaken |= is_active(other) && !is_ready(other) && read_ordinal(other) < read_ordinal(pod);
        }
    }

    pub(super) fn note_deletion<'a>(&mut self, pod: &Value, others: impl Iterator<Item = &'a Value>) {
        let metadata = &pod["metadata"];
        self.order.push(('-', text(&metadata["name"])));

        let disruption = find_true_condition(pod, "DisruptionTarget");
        if self.running.contains(&text(&metadata["uid"])) {
            let grace = metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or(0);
            let mut fields = Fields::from([("grace".to_owned(), grace.to_string())]);
            if let Some(condition) = disruption {
                fields.insert("disruption".to_owned(), text(&condition["reason"]));
            }
            self.deleted.push((text(&metadata["name"]), fields));
        }

        if is_ready(pod) && disruption.is_none() {
            let owner = describe_owner(pod);
            let ready =
                others.filter(|other| describe_owner(other) == owner && is_active(other) && is_ready(other)).count();
            let fewest = &mut self.extremes.entry(owner).or_default().fewest_ready;
            *fewest = Some(fewest.unwrap_or(ready).min(ready));
        }
    }

    pub(super) fn list_facts(&self, normaliser: &Normaliser) -> Vec<(String, Fields)> {
        let mut facts = Vec::new();
        for broken in self.list_broken_promises().iter().chain(&self.broken) {
            facts.push((format!("Broken {}", normaliser.normalise_text(broken)), Fields::new()));
        }
        for (name, fields) in &self.deleted {
            facts.push((format!("Deleted Pod {}", normaliser.normalise_text(name)), fields.clone()));
        }

        if self.is_ordered {
            let order: Vec<String> =
                self.order.iter().map(|(sign, name)| format!("{sign}{}", normaliser.normalise_text(name))).collect();
            facts.push(("Order".to_owned(), Fields::from([("pods".to_owned(), order.join(" "))])));
        }
        facts
    }

    /// Returns the broken promises. A promise counts as broken only if the Pods have violated every version of their
    /// owner's spec.
    fn list_broken_promises(&self) -> Vec<String> {
        let mut broken = Vec::new();
        for (owner, seen) in &self.extremes {
            let Some(promises) = self.promises.get(owner) else { continue };
            let mut check = |name: &str, is_broken: &dyn Fn(&Promise) -> bool| {
                if promises.iter().all(is_broken) {
                    broken.push(format!("{name} of {owner}"));
                }
            };

            if !(self.has_retries && owner.starts_with("Deployment ")) {
                check("surge", &|promise| seen.most_active > promise.most_active.max(seen.active_at_start));
            }
            check("recreation", &|promise| seen.has_overlapped && promise.forbids_overlap);
            if !self.is_disrupted {
                check("order", &|promise| seen.has_overtaken && promise.forbids_overtaking);

                // Count only a drop below the number of ready Pods at the start. An owner that had too few from the
                // start may still swap one ready Pod for another.
                let after_loss = seen.fewest_ready.filter(|ready| *ready < seen.ready_at_start);
                check("availability", &|promise| after_loss.is_some_and(|ready| ready < promise.fewest_ready));
            }
        }

        broken
    }
}

/// Returns what the spec of an object promises, or `None` if it is no owner of Pods.
fn read_promise(kind: &str, owner: &Value) -> Option<Promise> {
    let spec = &owner["spec"];
    let (wanted, strategy) = match kind {
        "Deployment" => (&spec["replicas"], &spec["strategy"]),
        "StatefulSet" | "ReplicaSet" | "ReplicationController" => (&spec["replicas"], &spec["updateStrategy"]),
        "DaemonSet" => (&owner["status"]["desiredNumberScheduled"], &spec["updateStrategy"]),
        "Job" => (&spec["parallelism"], &Value::Null),
        _ => return None,
    };
    let wanted = usize::try_from(wanted.as_u64()?).ok()?;

    let surge = scale_to_hundredths(&strategy["rollingUpdate"]["maxSurge"], wanted).div_ceil(100);
    let hundredths = scale_to_hundredths(&strategy["rollingUpdate"]["maxUnavailable"], wanted);
    let mut unavailable = if kind == "DaemonSet" { hundredths.div_ceil(100) } else { hundredths / 100 };
    if surge == 0 {
        unavailable = unavailable.max(1);
    }

    Some(Promise {
        most_active: wanted + surge,
        fewest_ready: if strategy["type"] == "RollingUpdate" { wanted.saturating_sub(unavailable) } else { 0 },
        forbids_overlap: strategy["type"] == "Recreate",
        forbids_overtaking: spec["podManagementPolicy"] == "OrderedReady",
    })
}

/// Converts a number of Pods, or a percentage of `total`, to hundredths of a Pod.
fn scale_to_hundredths(amount: &Value, total: usize) -> usize {
    match amount.as_str() {
        Some(percent) => percent.trim_end_matches('%').parse().unwrap_or(0) * total,
        None => amount.to_string().parse().unwrap_or(0) * 100,
    }
}

/// Returns the kind and name of a Pod's owner, or of the Deployment above it.
fn describe_owner(pod: &Value) -> String {
    let owner = &pod["metadata"]["ownerReferences"][0];
    let name = text(&owner["name"]);
    match name.strip_suffix(&format!("-{}", text(&pod["metadata"]["labels"]["pod-template-hash"]))) {
        Some(deployment) => format!("Deployment {deployment}"),
        None => format!("{} {name}", text(&owner["kind"])),
    }
}

pub(super) fn find_true_condition<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    elements(&object["status"]["conditions"])
        .find(|condition| condition["type"] == name && condition["status"] == "True")
}

pub(super) fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

pub(super) fn has_ended(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

fn is_active(pod: &Value) -> bool {
    !is_terminating(pod) && !has_ended(pod)
}

fn is_ready(pod: &Value) -> bool {
    find_true_condition(pod, "Ready").is_some()
}
