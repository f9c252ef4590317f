//! DaemonSets: one Pod on each node that the template permits. An update replaces it within `maxUnavailable`, or creates
//! its successor beside it within `maxSurge`.
//!
//! The scheduler binds the Pods, each to the only node that its affinity names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::int_or_string::{Rounding, resolve};
use quilt_values::node_rules::NodeRules;
use quilt_values::stored::StoredObject;
use quilt_values::well_known::{TAINT_NOT_READY, TAINT_UNREACHABLE, TAINT_UNSCHEDULABLE};
use serde_json::{Value, json};

use crate::admission::Report;
use crate::deletion::{delete_pod, rely_on_absent_node};
use crate::object::{Object, Phase};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::pods::{self, Readiness};
use crate::reconcile::replicaset;
use crate::reconcile::set::{self, Set};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// Label of Pods and revisions with the hash of the template.
const REVISION_HASH: &str = "controller-revision-hash";
/// Taints that the Pods tolerate, as the node may need them for its recovery.
const TOLERATED: [(&str, &str); 6] = [
    (TAINT_NOT_READY, "NoExecute"),
    (TAINT_UNREACHABLE, "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    (TAINT_UNSCHEDULABLE, "NoSchedule"),
];
/// Only with the node's own network.
const TOLERATED_ON_HOST_NETWORK: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");
/// The least time between the creation of a Pod that ends at once and that of its successor.
pub(super) const RESTART_SECS: u64 = 10;

/// One Pod that is not being deleted.
struct Member {
    pod: Arc<Object>,
    /// It has the newest template.
    is_new: bool,
    readiness: Readiness,
}

/// One node, and the set's Pods there.
#[derive(Default)]
struct Site {
    node: String,
    /// It is to have a Pod.
    is_wanted: bool,
    /// A Pod that is there may stay.
    may_stay: bool,
    /// The longest-lived one first.
    members: Vec<Member>,
    /// A Pod there is still being deleted.
    is_ending: bool,
}

impl Site {
    fn is_available(&self) -> bool {
        self.members.iter().any(|member| member.readiness.is_available)
    }

    fn member(&self, is_new: bool) -> Option<&Member> {
        self.members.iter().find(|member| member.is_new == is_new)
    }
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let set = Set::load(&mut plan, view, key, ("DaemonSet", REVISION_HASH), |_| true, context)?;
    let Some(Set { loaded: set, owner, reference, pods, history }) = set else { return Ok(plan) };
    let Some(newest) = history.newest() else { return Ok(plan) };
    let hash = newest.label(REVISION_HASH).to_owned();
    let mut template = pod_template(newest.template(), &hash);
    let generation = set.annotation("deprecated.daemonset.template.generation").filter(|it| it.parse::<u64>().is_ok());
    if let Some(generation) = generation {
        field::set(&mut template, &["metadata", "labels", "pod-template-generation"], generation);
    }
    let mut live: BTreeSet<String> = pods.iter().filter_map(|pod| pod.labels.get(REVISION_HASH).cloned()).collect();
    live.insert(hash.clone());

    let rules = NodeRules::of(typed::PodTemplateSpec(&template).spec().unwrap_or(&Value::Null));
    let sites = sites(&mut plan, view, &set, pods, (&rules, hash.as_str()), context);
    let mut status = status(&set.value, &sites, history.collisions);
    let mut reconciler = Reconciler { view, set: &set, owner: &owner, reference, template, plan: &mut plan };
    reconciler.run(sites, context)?;
    replicaset::note_refused_plan(&mut status, view, &plan, context.now);
    set::finish(&mut plan, set, history, status, |revision| live.contains(revision.label(REVISION_HASH)));
    Ok(plan)
}

/// The template with what all Pods of a DaemonSet have.
fn pod_template(template: &Value, hash: &str) -> Value {
    let mut template = template.clone();
    field::set(&mut template, &["metadata", "labels", REVISION_HASH], hash);
    let on_host = typed::PodTemplateSpec(&template).host_network();
    let tolerations = ["spec", "tolerations"];
    for (key, effect) in TOLERATED.into_iter().chain(on_host.then_some(TOLERATED_ON_HOST_NETWORK)) {
        let toleration = json!({ "key": key, "operator": "Exists", "effect": effect });
        // One with a time limit is replaced.
        let is_same =
            |known: &Value| ["key", "operator", "effect"].iter().all(|part| known[*part] == toleration[*part]);
        field::retain(&mut template, &tolerations, |known| !is_same(known));
        field::push(&mut template, &tolerations, toleration);
    }
    template
}

/// All nodes, and those that only Pods name.
fn sites(
    plan: &mut Plan,
    view: &View<'_>,
    set: &StoredObject,
    claimed: Vec<Arc<Object>>,
    (rules, hash): (&NodeRules, &str),
    context: &ReconcileContext,
) -> Vec<Site> {
    let min_ready_secs = typed::DaemonSet(&set.value).min_ready_seconds().unwrap_or_default();
    let min_ready_secs = u64::try_from(min_ready_secs).unwrap_or_default();
    let mut sites: BTreeMap<String, Site> = BTreeMap::new();
    for node in view.cluster.resource("", "nodes", "").filter(|node| node.deletion.is_none()) {
        let is_selected = rules.select(node.name(), &node.labels);
        let taints = node.node().map(|facts| facts.taints.as_slice()).unwrap_or_default();
        let mut refusing = taints.iter().filter(|taint| !rules.tolerate(&taint.key, &taint.value, &taint.effect));
        let site = Site {
            node: node.name().to_owned(),
            is_wanted: is_selected && refusing.clone().next().is_none(),
            may_stay: is_selected && refusing.all(|taint| taint.effect != "NoExecute"),
            ..Site::default()
        };
        sites.insert(site.node.clone(), site);
    }
    for pod in claimed {
        let Some(facts) = pod.pod() else { continue };
        let node: &str =
            if facts.node.is_empty() { facts.only_node.as_deref().unwrap_or_default() } else { &facts.node };
        let site = sites.entry(node.to_owned()).or_insert_with(|| Site { node: node.to_owned(), ..Site::default() });
        if pod.deletion.is_some() {
            site.is_ending |= facts.phase < Phase::Succeeded;
        } else {
            let readiness = pods::readiness(plan, view, &pod, min_ready_secs, context.now);
            let is_new = pod.labels.get(REVISION_HASH).is_some_and(|label| label == hash);
            site.members.push(Member { pod, is_new, readiness });
        }
    }
    let mut sites: Vec<Site> = sites.into_values().collect();
    for site in &mut sites {
        site.members.sort_by_key(|member| {
            let is_unbound = member.pod.pod().is_some_and(|facts| facts.node.is_empty());
            (is_unbound, member.pod.created, member.pod.key.clone())
        });
    }
    sites
}

struct Reconciler<'a, 'v> {
    view: &'a View<'v>,
    set: &'a StoredObject,
    owner: &'a Value,
    reference: ObjectReference,
    template: Value,
    plan: &'a mut Plan,
}

impl Reconciler<'_, '_> {
    fn run(&mut self, mut sites: Vec<Site>, context: &mut ReconcileContext) -> Result<(), LoadError> {
        let on_delete = typed::DaemonSet(&self.set.value).update_strategy_type().is_some_and(|kind| kind == "OnDelete");
        let wanted = i64::try_from(sites.iter().filter(|site| site.is_wanted).count()).unwrap_or(i64::MAX);
        let bound = |field: &str| {
            let value = typed::DaemonSet(&self.set.value)
                .update_strategy_rolling_update()
                .and_then(|rolling| rolling.get(field));
            value.and_then(|value| resolve(value, wanted, Rounding::Up).ok()).unwrap_or_default().max(0)
        };
        let max_surge = if on_delete { 0 } else { bound("maxSurge") };
        let max_unavailable = if max_surge == 0 { bound("maxUnavailable").max(1) } else { 0 };
        for site in &mut sites {
            if self.plan.is_full() {
                return Ok(());
            }
            self.settle(site, max_surge > 0, context)?;
        }
        if on_delete {
            return Ok(());
        }
        // Where the new template cannot run, no successor will replace the old Pod.
        for site in sites.iter().filter(|site| max_surge > 0 && !site.is_wanted && site.member(true).is_none()) {
            if let Some(old) = site.member(false).filter(|old| old.readiness.is_available && !self.plan.is_full()) {
                self.delete(&old.pod, context)?;
            }
        }
        sites.retain(|site| site.is_wanted);
        if max_surge > 0 {
            self.surge(&sites, max_surge, context)
        } else {
            self.replace(&sites, max_unavailable, context)
        }
    }

    /// Gives a node the Pod that it lacks, and deletes those that have ended, are surplus or may not stay. They are removed
    /// from `site`.
    fn settle(&mut self, site: &mut Site, surges: bool, context: &mut ReconcileContext) -> Result<(), LoadError> {
        if site.members.is_empty() {
            if site.is_wanted && !site.is_ending {
                self.create(&site.node, context)?;
            }
            return Ok(());
        }
        let mut kept: Vec<Member> = Vec::new();
        for member in std::mem::take(&mut site.members) {
            let has_ended = member.pod.pod().is_some_and(|facts| facts.phase >= Phase::Succeeded);
            let restart_at = member.pod.created.plus_secs(RESTART_SECS);
            if site.may_stay && has_ended && restart_at > context.now {
                self.plan.requeue(restart_at);
                kept.push(member);
                continue;
            }
            let is_surplus = kept.iter().any(|other| !surges || other.is_new == member.is_new);
            if !site.may_stay || has_ended || is_surplus {
                site.is_ending = true;
                if !self.plan.is_full() {
                    rely_on_absent_node(self.plan, self.view.cluster, &site.node);
                    self.delete(&member.pod, context)?;
                }
            } else {
                kept.push(member);
            }
        }
        site.members = kept;
        Ok(())
    }

    /// Deletes old Pods so that no more than `max_unavailable` nodes are without an available one: first those that are
    /// not available anyway.
    fn replace(&mut self, sites: &[Site], max_unavailable: i64, context: &ReconcileContext) -> Result<(), LoadError> {
        let (available, down): (Vec<&Site>, Vec<&Site>) = sites.iter().partition(|site| site.is_available());
        let mut left = max_unavailable - i64::try_from(down.len()).unwrap_or(i64::MAX);
        for site in &down {
            if let Some(old) = site.member(false).filter(|_| !self.plan.is_full()) {
                self.delete(&old.pod, context)?;
            }
        }
        for old in available.into_iter().filter_map(|site| site.member(false)) {
            if left <= 0 || self.plan.is_full() {
                break;
            }
            left -= 1;
            self.delete(&old.pod, context)?;
        }
        Ok(())
    }

    /// Creates new Pods beside old ones on up to `max_surge` nodes, and deletes an old one when the new one is available, or
    /// when it is not ready itself.
    fn surge(&mut self, sites: &[Site], max_surge: i64, context: &mut ReconcileContext) -> Result<(), LoadError> {
        let mut left = max_surge;
        let mut outdated: Vec<(&Site, &Member)> = Vec::new();
        for site in sites {
            match (site.member(true), site.member(false)) {
                (Some(new), Some(old)) if new.readiness.is_available || !old.readiness.is_ready => {
                    if self.plan.is_full() {
                        return Ok(());
                    }
                    self.delete(&old.pod, context)?;
                }
                (Some(_), Some(_)) => left -= 1,
                (None, Some(old)) => outdated.push((site, old)),
                (_, None) => {}
            }
        }
        outdated.sort_by_key(|(_, old)| old.readiness.is_available);
        for (site, _) in outdated {
            if left <= 0 || self.plan.is_full() {
                break;
            }
            left -= 1;
            self.create(&site.node, context)?;
        }
        Ok(())
    }

    fn delete(&mut self, pod: &Object, context: &ReconcileContext) -> Result<(), LoadError> {
        delete_pod(self.plan, self.view, pod, context.now)?;
        let message = format!("Deleted pod: {}", pod.name());
        self.plan.record_event(self.reference.clone(), EventType::Normal, "SuccessfulDelete", message);
        Ok(())
    }

    fn create(&mut self, node: &str, context: &mut ReconcileContext) -> Result<(), LoadError> {
        if self.plan.refusal.is_some() {
            return Ok(());
        }
        let namespace = self.set.namespace();
        let name = replicaset::generated_name(self.set.name(), context);
        let Some(key) = self.view.cluster.key("", "pods", namespace, &name) else { return Ok(()) };
        let mut pod = pods::from_template(&self.template, namespace, &name, self.owner, context);
        let named = json!({ "key": "metadata.name", "operator": "In", "values": [node] });
        let required = json!({ "nodeSelectorTerms": [{ "matchFields": [named] }] });
        let affinity = ["spec", "affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution"];
        field::set(&mut pod, &affinity, required);
        self.plan.admit(self.view, key, pod, context.now, Report::pod(&self.reference, &name))?;
        Ok(())
    }
}

fn status(set: &Value, sites: &[Site], collisions: i64) -> Value {
    let count = |counts: &dyn Fn(&Site) -> bool| sites.iter().filter(|site| counts(site)).count();
    let has_pod = |site: &Site| site.is_ending || !site.members.is_empty();
    let first = |site: &Site, is: &dyn Fn(&Member) -> bool| site.is_wanted && site.members.first().is_some_and(is);
    let wanted = count(&|site| site.is_wanted);
    let available = count(&|site| first(site, &|member| member.readiness.is_available));
    let mut status = json!({
        "desiredNumberScheduled": wanted,
        "currentNumberScheduled": count(&|site| site.is_wanted && has_pod(site)),
        "numberMisscheduled": count(&|site| !site.is_wanted && has_pod(site)),
        "numberReady": count(&|site| first(site, &|member| member.readiness.is_ready)),
    });
    let counts = [
        ("updatedNumberScheduled", count(&|site| first(site, &|member| member.is_new))),
        ("numberAvailable", available),
        ("numberUnavailable", wanted - available),
        ("collisionCount", usize::try_from(collisions).unwrap_or_default()),
    ];
    for (name, count) in counts {
        field::set_or_remove(&mut status, &[name], (count > 0).then(|| json!(count)));
    }
    field::set_or_remove(&mut status, &["observedGeneration"], typed::Metadata(set).generation_json().cloned());
    field::keep(&mut status, typed::DaemonSet(set).status().unwrap_or(&Value::Null), &["conditions"]);
    status
}
