//! DaemonSets: one Pod on each node that the template permits. An update replaces the Pods within `maxUnavailable`, or
//! creates their successors beside them within `maxSurge`. A Pod is *new* if it has the newest template, and *old*
//! otherwise.
//!
//! The scheduler binds the Pods, each to the only node that its affinity names.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::int_or_string::{Rounding, resolve};
use quilt_values::node_rules::NodeRules;
use quilt_values::well_known::{TAINT_NOT_READY, TAINT_UNREACHABLE, TAINT_UNSCHEDULABLE};
use serde_json::{Value, json};

use crate::cache::object::{Object, Phase, Ready};
use crate::plan::admission::Report;
use crate::plan::deletion::rely_on_absent_node;
use crate::plan::pods::{self, Readiness};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::reconcile::node::readiness::is_in_doubt;
use crate::reconcile::replicaset;
use crate::reconcile::revision::{History, Revision};
use crate::reconcile::set::{self, Set};
use crate::reconcile::taint::is_of_unavailable_node;
use crate::typed::{self, Loaded, WholeObject, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// Label of Pods and revisions with the hash of the template.
const REVISION_HASH: &str = "controller-revision-hash";
/// Label of Pods with the generation of the template, which counts the template's changes.
const GENERATION: &str = "pod-template-generation";
/// Taints that every Pod of a DaemonSet tolerates, because the node may need these Pods for its recovery.
const TOLERATED: [(&str, &str); 6] = [
    (TAINT_NOT_READY, "NoExecute"),
    (TAINT_UNREACHABLE, "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    (TAINT_UNSCHEDULABLE, "NoSchedule"),
];
/// The taint that a Pod tolerates in addition if it uses the node's own network.
const TOLERATED_ON_HOST_NETWORK: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");
/// The longest backoff: a Pod that has ended is replaced at the latest this long after its creation.
const RESTART_SECS_MAX: u64 = 900;

/// One Pod of the set.
struct Member {
    pod: Arc<Object>,
    /// The Pod has the newest template.
    is_new: bool,
    readiness: Readiness,
}

/// A *site*: one node, and the DaemonSet's Pods there, which are its *members*. The node is *wanted* if it should have
/// a Pod.
#[derive(Default)]
struct Site {
    node: String,
    /// The Node exists.
    exists: bool,
    /// The node is to have a Pod.
    is_wanted: bool,
    /// A Pod that is already on the node may stay.
    may_stay: bool,
    /// The node is ready again, and the only reason why it is not wanted is that it still has the taint from its
    /// outage.
    is_returning: bool,
    /// The Pods on the node: bound ones before unbound ones, and the oldest first.
    members: Vec<Member>,
}

impl Site {
    /// Returns the members that are not being deleted.
    fn live(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.pod.deletion.is_none())
    }

    fn new_member(&self) -> Option<&Member> {
        self.live().find(|member| member.is_new)
    }

    fn old_member(&self) -> Option<&Member> {
        self.live().find(|member| !member.is_new)
    }
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let set = Set::<kind::DaemonSet>::load(&mut plan, view, key, REVISION_HASH, |_| true, context)?;
    let Some(Set { loaded: set, owner, reference, pods, history }) = set else { return Ok(plan) };
    let Some(newest) = history.newest() else { return Ok(plan) };
    if set::is_ending(view, &set) {
        return Ok(plan);
    }

    let hash = newest.label(REVISION_HASH);
    let mut template = pod_template(newest.template(), hash);
    let generation = set.annotation("deprecated.daemonset.template.generation").filter(|it| it.parse::<u64>().is_ok());
    if let Some(generation) = generation {
        field::set(&mut template, &["metadata", "labels", GENERATION], generation);
    }

    let mut live: BTreeSet<String> = pods.iter().filter_map(|pod| pod.labels.get(REVISION_HASH).cloned()).collect();
    live.insert(hash.to_owned());

    let rules = NodeRules::from_spec(typed::PodTemplateSpec(&template).spec().unwrap_or(&Value::Null));
    let sites = list_sites(&mut plan, view, &set, pods, &rules, recognise_new_pods(&history, generation), context);
    let mut status = build_status(set.fields(), &sites, history.collisions);
    view.cluster.failures.forget_quiet_places(set.uid(), context.now);

    let mut reconciler = DaemonSetReconciler { view, set: &set, owner: &owner, reference, template, plan: &mut plan };
    reconciler.run(&sites, context)?;
    replicaset::note_refused_plan(&mut status, view, &plan, context.now);

    // Earlier ControllerRevisions that still have Pods stay, and count against `revisionHistoryLimit`.
    let is_live = |revision: &Revision| live.contains(revision.label(REVISION_HASH));
    let live_earlier = history.revisions().iter().filter(|revision| is_live(revision)).count().saturating_sub(1);
    let kept = set::read_history_limit(&set).saturating_sub(live_earlier);
    history.delete_unused(&mut plan, view, kept, is_live, context.now)?;

    set::write_status(&mut plan, set, status);
    Ok(plan)
}

/// Returns a test of whether a Pod has the newest template. The ControllerRevision that the Pod's hash label names
/// decides. If there is none, the Pod's label with the template's generation decides.
fn recognise_new_pods<'a>(history: &'a History, generation: Option<&'a str>) -> impl Fn(&Object) -> bool + 'a {
    let revisions = history.revisions().iter();
    let by_hash: BTreeMap<&str, &Revision> =
        revisions.map(|revision| (revision.label(REVISION_HASH), revision)).collect();

    move |pod| match pod.labels.get(REVISION_HASH).and_then(|hash| by_hash.get(hash.as_str())) {
        Some(revision) => revision.has_wanted_template(),
        None => generation.is_some() && pod.labels.get(GENERATION).map(String::as_str) == generation,
    }
}

/// Returns the template with the label and the tolerations that all Pods of a DaemonSet have.
fn pod_template(template: &Value, hash: &str) -> Value {
    let mut template = template.clone();
    field::set(&mut template, &["metadata", "labels", REVISION_HASH], hash);

    let on_host = typed::PodTemplateSpec(&template).host_network();
    let tolerations = ["spec", "tolerations"];
    for (key, effect) in TOLERATED.into_iter().chain(on_host.then_some(TOLERATED_ON_HOST_NETWORK)) {
        let toleration = json!({ "key": key, "operator": "Exists", "effect": effect });
        // A toleration of the same taint is replaced, since it may have a time limit.
        let is_same =
            |known: &Value| ["key", "operator", "effect"].iter().all(|part| known[*part] == toleration[*part]);
        let mut is_known = false;
        for known in field::items_mut(&mut template, &tolerations) {
            if is_same(known) {
                known.clone_from(&toleration);
                is_known = true;
            }
        }
        if !is_known {
            field::push(&mut template, &tolerations, toleration);
        }
    }
    template
}

/// Returns a site for each node, and for each missing node that a Pod still names.
fn list_sites(
    plan: &mut Plan,
    view: &View<'_>,
    set: &Loaded<kind::DaemonSet>,
    claimed: Vec<Arc<Object>>,
    rules: &NodeRules,
    is_new: impl Fn(&Object) -> bool,
    context: &ReconcileContext,
) -> Vec<Site> {
    let min_ready_secs = set.fields().min_ready_seconds().unwrap_or_default();
    let min_ready_secs = u64::try_from(min_ready_secs).unwrap_or_default();

    let mut sites: BTreeMap<String, Site> = BTreeMap::new();
    for node in view.cluster.resource("", "nodes", "") {
        let is_selected = rules.select(node.name(), &node.labels);
        let taints = node.node().map(|facts| facts.taints.as_slice()).unwrap_or_default();
        let mut refusing = taints.iter().filter(|taint| !rules.tolerate(&taint.key, &taint.value, &taint.effect));
        let is_wanted = is_selected && refusing.clone().next().is_none();
        let is_back =
            node.node().is_some_and(|facts| facts.ready == Ready::Yes) && refusing.clone().all(is_of_unavailable_node);
        let site = Site {
            node: node.name().to_owned(),
            exists: true,
            is_wanted,
            is_returning: is_selected && is_back && !is_wanted,
            may_stay: is_selected && refusing.all(|taint| taint.effect != "NoExecute"),
            ..Site::default()
        };
        sites.insert(site.node.clone(), site);
    }

    for pod in claimed {
        let Some(facts) = pod.pod() else { continue };
        let node: &str =
            if facts.node.is_empty() { facts.only_node.as_deref().unwrap_or_default() } else { &facts.node };
        if node.is_empty() || (pod.deletion.is_some() && facts.phase >= Phase::Succeeded) {
            continue;
        }

        let site = sites.entry(node.to_owned()).or_insert_with(|| Site { node: node.to_owned(), ..Site::default() });
        let readiness = pods::readiness(plan, view, &pod, min_ready_secs, context.now);
        site.members.push(Member { is_new: is_new(&pod), pod, readiness });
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

/// Whether a node that should have a Pod still has an old one.
fn is_updating(sites: &[Site]) -> bool {
    sites.iter().any(|site| site.is_wanted && site.old_member().is_some())
}

/// Creates and deletes the Pods of one DaemonSet.
struct DaemonSetReconciler<'a, 'v> {
    view: &'a View<'v>,
    set: &'a Loaded<kind::DaemonSet>,
    owner: &'a Value,
    reference: ObjectReference,
    template: Value,
    plan: &'a mut Plan,
}

impl DaemonSetReconciler<'_, '_> {
    fn run(&mut self, sites: &[Site], context: &mut ReconcileContext) -> Result<(), LoadError> {
        let on_delete = self.set.fields().update_strategy_type().is_some_and(|kind| kind == "OnDelete");

        let wanted = i64::try_from(sites.iter().filter(|site| site.is_wanted).count()).unwrap_or(i64::MAX);
        // Count at least one node. During an outage of all nodes none is wanted, but a `maxSurge` in percent must still
        // allow the surge that has begun.
        let wanted = wanted.max(1);
        let bound = |field: &str| {
            let value = self.set.fields().update_strategy_rolling_update().and_then(|rolling| rolling.get(field));
            value.and_then(|value| resolve(value, wanted, Rounding::Up).ok()).unwrap_or_default().max(0)
        };

        let max_surge = if on_delete { 0 } else { bound("maxSurge") };
        let max_unavailable = bound("maxUnavailable").max(1);

        let mut lacking = Vec::new();
        let mut surplus = Vec::new();
        for site in sites {
            // A Pod may start beside one that is being deleted only if `maxSurge` is above 0.
            let is_empty = if max_surge > 0 { site.live().next().is_none() } else { site.members.is_empty() };
            if site.is_wanted && is_empty {
                lacking.push(site);
            }
            surplus.extend(self.find_surplus(site, max_surge, context)?.into_iter().map(|member| (site, member)));
        }

        // An update waits until every node has the Pods that it should have.
        if lacking.is_empty() && surplus.is_empty() && !on_delete {
            return if max_surge > 0 {
                self.surge(sites, max_surge, context)
            } else {
                self.replace(sites, max_unavailable, context)
            };
        }

        for (site, member) in surplus {
            if self.plan.is_full() {
                break;
            }
            rely_on_absent_node(self.plan, self.view.cluster, &site.node);
            self.report_end(site, &member.pod);
            self.delete(&member.pod, context)?;
        }

        try_candidates(lacking, i64::MAX, context, |site, context| self.create(&site.node, context))
    }

    /// Returns the Pods of a node that have ended, are too many, or may not stay.
    fn find_surplus<'s>(
        &mut self,
        site: &'s Site,
        max_surge: i64,
        context: &ReconcileContext,
    ) -> Result<Vec<&'s Member>, LoadError> {
        if !site.exists {
            // The Node is missing, but may register again. If it does not, the controller in `termination.rs` removes
            // the Pods that are bound to it.
            let unbound = site.live().filter(|member| member.pod.pod().is_some_and(|facts| facts.node.is_empty()));
            return Ok(unbound.collect());
        }

        if !site.may_stay {
            return Ok(site.live().collect());
        }

        let mut surplus = Vec::new();
        let mut kept: Vec<&Member> = Vec::new();
        for member in site.live() {
            if member.pod.is_finished_pod() {
                if self.is_restart_due(site, &member.pod, context) {
                    surplus.push(member);
                }
            } else if kept.iter().any(|other| max_surge == 0 || other.is_new == member.is_new) {
                surplus.push(member);
            } else {
                kept.push(member);
            }
        }

        kept.sort_by_key(|member| member.is_new);
        if let [old, new] = kept[..]
            && (new.readiness.is_available || (!old.readiness.is_ready && !self.is_in_doubt(old)?))
        {
            surplus.push(old);
        }
        Ok(surplus)
    }

    /// Whether a Pod that has ended is replaced now. The backoff is exponential: the first such Pod on a node is
    /// replaced at once, the second when it is a second old, and each further one at twice the age.
    fn is_restart_due(&mut self, site: &Site, pod: &Object, context: &ReconcileContext) -> bool {
        let earlier = self.view.cluster.failures.note_pod(self.set.uid(), &site.node, &pod.uid, context.now);
        let due = pod.created.plus_secs(((1_u64 << earlier) / 2).min(RESTART_SECS_MAX));
        if due > context.now {
            self.plan.requeue(due);
        }
        due <= context.now
    }

    fn report_end(&mut self, site: &Site, pod: &Object) {
        let (kind, reason, end) = match pod.pod().map(|facts| facts.phase) {
            Some(Phase::Failed) if site.may_stay => (EventType::Warning, "FailedDaemonPod", "failed"),
            Some(Phase::Succeeded) if site.may_stay => (EventType::Normal, "SucceededDaemonPod", "succeeded"),
            _ => return,
        };

        let message = format!("Daemon pod {} on node {} has {end} and is deleted", pod.name(), site.node);
        self.plan.record_event(self.reference.clone(), kind, reason, message);
    }

    /// Deletes old Pods, first those that are not available anyway, so that no more than `max_unavailable` nodes are
    /// without an available Pod. Unwanted nodes that still have a Pod count towards that limit too.
    fn replace(
        &mut self,
        sites: &[Site],
        max_unavailable: i64,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        let is_updating = is_updating(sites);
        let mut occupied: Vec<&Site> = sites.iter().filter(|site| !site.members.is_empty()).collect();
        // Delete the Pods on unwanted nodes first. Once the wanted nodes are updated, the update counts as complete,
        // and these Pods might be left behind.
        occupied.sort_by_key(|site| site.is_wanted);

        let mut left = max_unavailable;
        let mut candidates = Vec::new();
        for site in occupied {
            if !site.live().any(|member| member.readiness.is_available) {
                left -= 1;
            }
            let Some(old) = site.old_member() else { continue };
            if self.is_in_doubt(old)? || (!is_updating && self.is_leftover(&old.pod)?) {
                continue;
            }

            if old.readiness.is_available {
                candidates.push(old);
            } else {
                self.delete(&old.pod, context)?;
            }
        }

        try_candidates(candidates, left, context, |old, context| self.delete(&old.pod, context))
    }

    fn is_in_doubt(&self, member: &Member) -> Result<bool, LoadError> {
        is_in_doubt(self.view, &member.pod, member.readiness)
    }

    /// Whether an old Pod was created by quiltd 0.4.0, which gave Pods no `metadata.generation`. That release's rolling
    /// updates skipped unwanted nodes, and upgrading quiltd must not delete the old Pods that were left there.
    fn is_leftover(&self, pod: &Object) -> Result<bool, LoadError> {
        let generation = self.view.load(&pod.key)?.and_then(|loaded| typed::Metadata(&loaded.value).generation());
        Ok(generation.unwrap_or_default() == 0)
    }

    /// Creates new Pods beside old ones. `max_surge` limits this only on nodes whose old Pod is available. An old Pod
    /// that is not available gets its successor at once.
    fn surge(&mut self, sites: &[Site], max_surge: i64, context: &mut ReconcileContext) -> Result<(), LoadError> {
        let is_updating = is_updating(sites);

        let mut left = max_surge;
        // The number of available Pods beyond those that are wanted.
        let mut spare = 0;
        let mut candidates = Vec::new();
        let mut unavailable = Vec::new();
        let mut unwanted = Vec::new();

        for site in sites {
            let needs_pod = site.is_wanted || site.is_returning;
            spare += i64::from(site.live().any(|member| member.readiness.is_available)) - i64::from(needs_pod);
            let Some(old) = site.old_member() else { continue };
            match (site.is_wanted, old.readiness.is_available) {
                _ if site.new_member().is_some() => left -= 1,
                _ if !site.exists || site.is_returning => {}
                _ if self.is_in_doubt(old)? || (!is_updating && self.is_leftover(&old.pod)?) => {}
                (true, true) => candidates.push(site),
                (true, false) => unavailable.push((site, old)),
                (false, true) => unwanted.push(old),
                (false, false) => {
                    self.delete(&old.pod, context)?;
                }
            }
        }

        // Delete old Pods on unwanted nodes because no successor will replace them there. Delete only as many as there
        // are available Pods beyond the wanted number.
        try_candidates(unwanted, spare, context, |old, context| self.delete(&old.pod, context))?;
        try_candidates(unavailable, i64::MAX, context, |(site, old), context| {
            let is_created = self.create(&site.node, context)?;
            if is_created && !old.readiness.is_ready {
                self.delete(&old.pod, context)?;
            }
            Ok(is_created)
        })?;
        try_candidates(candidates, left, context, |site, context| self.create(&site.node, context))
    }

    /// Deletes a Pod if the plan has room. Returns whether the plan deletes it.
    fn delete(&mut self, pod: &Object, context: &ReconcileContext) -> Result<bool, LoadError> {
        Ok(!self.plan.is_full() && pods::delete_owned_pod(self.plan, self.view, &self.reference, pod, context.now)?)
    }

    /// Creates a Pod for the node if the plan has room. Returns whether the plan creates it.
    fn create(&mut self, node: &str, context: &mut ReconcileContext) -> Result<bool, LoadError> {
        if self.plan.is_full() {
            return Ok(false);
        }

        let namespace = self.set.namespace();
        let name = replicaset::generated_name(self.set.name(), context);
        let Some(key) = self.view.cluster.key("", "pods", namespace, &name) else { return Ok(false) };

        let mut pod = pods::from_template(&self.template, namespace, &name, self.owner, context);
        let named = json!({ "key": "metadata.name", "operator": "In", "values": [node] });
        let required = json!({ "nodeSelectorTerms": [{ "matchFields": [named] }] });
        let affinity = ["spec", "affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution"];
        field::set(&mut pod, &affinity, required);

        let report = Report::pod(&self.reference, &name);
        set::try_despite_refusal(self.plan, |plan| plan.admit(self.view, key, pod, context.now, report))
    }
}

/// Makes attempts until `wanted` have succeeded or two have failed. After the first failure it continues at a random
/// candidate, so that nodes whose writes admission always refuses do not keep the other nodes waiting for ever.
fn try_candidates<T>(
    candidates: Vec<T>,
    mut wanted: i64,
    context: &mut ReconcileContext,
    mut attempt: impl FnMut(T, &mut ReconcileContext) -> Result<bool, LoadError>,
) -> Result<(), LoadError> {
    let mut candidates = VecDeque::from(candidates);
    let mut has_failed = false;
    while wanted > 0
        && let Some(candidate) = candidates.pop_front()
    {
        if attempt(candidate, context)? {
            wanted -= 1;
        } else if has_failed || candidates.is_empty() {
            break;
        } else {
            has_failed = true;
            let random = usize::from_str_radix(&context.entropy.hex(), 16).unwrap_or_default();
            candidates.rotate_left(random % candidates.len());
        }
    }
    Ok(())
}

fn build_status(set: typed::DaemonSet<'_>, sites: &[Site], collisions: i64) -> Value {
    let count = |counts: &dyn Fn(&Site) -> bool| sites.iter().filter(|site| counts(site)).count();
    let has_pod = |site: &Site| site.exists && !site.members.is_empty();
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

    field::set_or_remove(&mut status, &["observedGeneration"], typed::Metadata(set.json()).generation_json().cloned());
    field::keep(&mut status, set.status().unwrap_or(&Value::Null), &["conditions"]);
    status
}
