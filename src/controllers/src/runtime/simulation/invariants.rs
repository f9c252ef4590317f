//! The checks of a simulation that runs all controllers under random faults. [`Invariants`] have to hold after every
//! transaction, and [`at_rest`] checks the state after all faults have ended.
//!
//! The simulated cluster has the Deployment `web`, the Deployment `guarded` with a disruption budget, the StatefulSet
//! `db`, the DaemonSet `log`, the Job `sum`, a CronJob that forbids concurrent Jobs, and a ResourceQuota that limits
//! the number of Pods. The Pods of `web`, `guarded`, `db`, `log` and `sum` have that name in their label `app`.
//!
//! In each check, `state` has the stored objects. `environment` simulates the users and the nodes: it knows what the
//! users have asked for, and has a *process* for each Pod whose containers really run, whatever the Pod's object says.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quilt_proto::Key;
use serde_json::Value;

use super::environment::{COMPLETIONS, Environment, GUARDED, MIN_AVAILABLE, PARALLELISM, app, key, pods};
use crate::cache::object::{Object, Phase, Ready};
use crate::reconcile::job;
use crate::world::{World, Written};

pub(super) const GRACE_RULE: &str = "no Pod loses its grace period";
const GRACE_SECS: u64 = 30;

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: &'static str,
    pub(super) detail: String,
}

pub(super) fn require(holds: bool, rule: &'static str, detail: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { rule, detail: detail() }) }
}

/// Returns the Pods with the label `app: name` that have not ended and are not being deleted.
fn active<'a>(state: &'a World, name: &'a str) -> impl Iterator<Item = &'a Arc<Object>> {
    pods(state).filter(move |pod| app(pod) == name && pod.is_active_pod())
}

fn ready(state: &World, name: &str) -> usize {
    active(state, name).filter(|pod| pod.pod().is_some_and(|facts| facts.ready_since.is_some())).count()
}

fn number(value: &Value) -> usize {
    usize::try_from(value.as_u64().unwrap_or_default()).expect("small")
}

fn object(state: &World, resource: &str, name: &str) -> Value {
    state.get(&key(resource, name)).expect("nobody deletes it")
}

#[derive(Default)]
pub(super) struct Invariants {
    /// The most Pods that the Deployment `web` may have: its replicas plus its `maxSurge`. After `web` is scaled down,
    /// the old limit holds until its ReplicaSets together neither have nor want more Pods than the new limit.
    web_pods_max: usize,
    /// The uids of all Pods that the Job `sum` has ever had.
    job_pods: BTreeSet<String>,
    /// The uid of each Job that the CronJob has ever had, by the Job's key. A Job's name contains its scheduled time,
    /// so a second uid for one key means that two Jobs were created for one time.
    cron_jobs: BTreeMap<Key, String>,
    /// The most Pods of `guarded` that have ever run at the same time. Until that number has reached `MIN_AVAILABLE`,
    /// the check of the disruption budget requires only that number.
    guarded_ready: usize,
    /// The uids of the Pods that have been on a node that was not ready. Such a node may never report that its Pods
    /// have stopped, so these Pods are exempt from the rule that a running Pod is deleted only with its whole grace
    /// period.
    unreachable_pods: BTreeSet<String>,
    /// Whether a webhook may refuse the deletion of Pods that a ReplicaSet no longer wants. As in Kubernetes, such Pods
    /// do not count against `maxSurge`.
    pub(super) deletions_may_fail: bool,
}

impl Invariants {
    /// Checks the state after one transaction. `revisions` are the positions of its writes in `state.history`.
    pub(super) fn check(
        &mut self,
        state: &World,
        environment: &Environment,
        revisions: Range<usize>,
    ) -> Result<(), Violation> {
        let written = &state.history[revisions];
        let writes = |resource: &str| written.iter().any(|(key, _)| key.parts().resource == resource);

        self.surge(state, environment)?;
        one_pod_per_ordinal(environment)?;
        one_daemon_per_node(state)?;
        self.counted_once(state)?;
        if writes("jobs") {
            self.one_job_per_time(state)?;
        }
        quota(state, environment)?;
        self.grace_periods(state, environment, written)?;
        self.budget(state, environment)
    }

    fn grace_periods(
        &mut self,
        state: &World,
        environment: &Environment,
        written: &[Written],
    ) -> Result<(), Violation> {
        for (uid, process) in &environment.processes {
            let node = state.cluster.node(&process.node).and_then(|node| node.node());
            if node.is_none_or(|node| node.ready != Ready::Yes) {
                self.unreachable_pods.insert(uid.clone());
            }
            if self.unreachable_pods.contains(uid) || written.iter().all(|(key, _)| *key != process.pod) {
                continue;
            }

            let pod = state.get(&process.pod);
            let grace = pod.as_ref().map(|pod| &pod["metadata"]["deletionGracePeriodSeconds"]);
            let is_whole = grace.is_some_and(|grace| grace.is_null() || grace == GRACE_SECS);
            require(is_whole, GRACE_RULE, || format!("{:?} runs, and has {grace:?}", process.pod))?;
        }
        Ok(())
    }

    fn surge(&mut self, state: &World, environment: &Environment) -> Result<(), Violation> {
        let pods = active(state, "web").count();
        let bound = environment.web_replicas + environment.surge;
        if self.web_pods_max > bound && pods <= bound {
            let sets = state.all("apps", "replicasets");
            let sets = sets.iter().filter(|(_, set)| set["metadata"]["labels"]["app"] == "web");
            let possible = |(_, set): &(Key, Value)| {
                let own = state.cluster.pods_of(set["metadata"]["uid"].as_str().expect("a uid"));
                number(&set["spec"]["replicas"]).max(own.filter(|pod| pod.is_active_pod()).count())
            };
            if sets.map(possible).sum::<usize>() <= bound {
                self.web_pods_max = bound;
            }
        }
        self.web_pods_max = self.web_pods_max.max(bound);

        let is_excused = self.deletions_may_fail && pods > self.web_pods_max;
        let pods = if is_excused { count_wanted_pods(state, "web") } else { pods };
        require(pods <= self.web_pods_max, "created Pods are at most the desired ones and the surge", || {
            format!("{pods} Pods, at most {}", self.web_pods_max)
        })
    }

    fn counted_once(&mut self, state: &World) -> Result<(), Violation> {
        let own = || pods(state).filter(|pod| app(pod) == "sum");
        self.job_pods.extend(own().map(|pod| pod.uid.to_string()));
        let status = &object(state, "jobs", "sum")["status"];
        let uncounted = own().filter(|pod| job::is_tracked(pod) && !has_completed_index(pod, status)).count();
        let expected = self.job_pods.len() - uncounted;
        let counted = number(&status["succeeded"]) + number(&status["failed"]);
        require(counted == expected, "a Job counts each Pod once", || format!("{expected} Pods: {status}"))?;

        let running = active(state, "sum").count();
        require(running <= PARALLELISM, "a Job keeps to its parallelism", || format!("{running} Pods"))
    }

    fn one_job_per_time(&mut self, state: &World) -> Result<(), Violation> {
        let mut unfinished = 0;
        for job in state.cluster.resource("batch", "jobs", "default").filter(|job| job.controller().is_some()) {
            let first = self.cron_jobs.entry(job.key.clone()).or_insert_with(|| job.uid.to_string());
            require(*first == job.uid, "a CronJob has one Job for each time", || job.name().to_owned())?;
            unfinished += usize::from(!job::is_finished(&object(state, "jobs", job.name())));
        }
        require(unfinished <= 1, "Jobs that must not be concurrent are not", || format!("{unfinished} Jobs"))
    }

    /// Checks that `guarded` has as many Pods as its disruption budget requires. The check counts the Pods whose
    /// containers really run, because during an outage of the control plane their condition `Ready` may be false.
    fn budget(&mut self, state: &World, environment: &Environment) -> Result<(), Violation> {
        let ready = active(state, "guarded").filter(|pod| environment.processes.contains_key(pod.uid.as_str())).count();
        self.guarded_ready = self.guarded_ready.max(ready);
        require(ready >= self.guarded_ready.min(MIN_AVAILABLE), "a disruption budget is kept", || {
            format!("{ready} Pods are ready")
        })
    }
}

/// Whether an indexed Job's `status` lists the index of this succeeded Pod as completed. As in Kubernetes, the Job has
/// then counted the Pod, even if admission has refused to remove the Pod's finalizer.
fn has_completed_index(pod: &Object, status: &Value) -> bool {
    let Some(index) = pod.labels.get("batch.kubernetes.io/job-completion-index") else { return false };
    let parse = |text: &str| text.parse::<usize>().expect("an index");
    let has_index = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (parse(first)..=parse(last)).contains(&parse(index))
    };

    let failed = status["uncountedTerminatedPods"]["failed"].as_array();
    pod.pod().is_some_and(|facts| facts.phase == Phase::Succeeded)
        && failed.is_none_or(|uids| uids.iter().all(|uid| uid != pod.uid.as_str()))
        && status["completedIndexes"].as_str().is_some_and(|ranges| ranges.split(',').any(has_index))
}

/// Counts the Pods of a Deployment without the surplus that each of its ReplicaSets has beyond `spec.replicas`.
fn count_wanted_pods(state: &World, name: &str) -> usize {
    let mut wanted = 0;
    for (_, set) in state.all("apps", "replicasets") {
        let own = state.cluster.pods_of(set["metadata"]["uid"].as_str().expect("a uid"));
        wanted +=
            own.filter(|pod| app(pod) == name && pod.is_active_pod()).count().min(number(&set["spec"]["replicas"]));
    }

    wanted
}

/// Checks that at most one process runs for each ordinal of the StatefulSet. The check counts processes and not Pod
/// objects, because on a node that sends no heartbeats a process keeps running after its Pod object is removed.
fn one_pod_per_ordinal(environment: &Environment) -> Result<(), Violation> {
    let mut nodes = BTreeMap::new();
    for process in environment.processes.values().filter(|process| process.pod.parts().name.starts_with("db-")) {
        let other = nodes.insert(&process.pod, &process.node);
        require(other.is_none(), "one Pod runs for each ordinal", || {
            format!("{:?} on {other:?} and {}", process.pod, process.node)
        })?;
    }
    Ok(())
}

fn one_daemon_per_node(state: &World) -> Result<(), Violation> {
    let mut nodes = BTreeSet::new();
    for facts in active(state, "log").filter_map(|pod| pod.pod()) {
        let node = facts.only_node.as_deref().unwrap_or(&facts.node);
        require(nodes.insert(node), "a DaemonSet has one Pod on each node", || node.to_owned())?;
    }
    Ok(())
}

/// Checks the quota of Pods. A Pod counts until it has ended or its grace period is over.
fn quota(state: &World, environment: &Environment) -> Result<(), Violation> {
    let counts = |pod: &&Arc<Object>| {
        pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded) && pod.deletion.is_none_or(|end| end > state.now)
    };
    let used = pods(state).filter(counts).count();
    let most = environment.pods_max;
    require(used <= most, "a quota is kept", || format!("{used} Pods, at most {most}"))
}

/// Checks that all Pods that should exist are ready and have the newest template, there are no others, and the Job
/// `sum` is complete.
pub(super) fn at_rest(state: &World, environment: &Environment) -> Result<(), Violation> {
    const RULE: &str = "a healed cluster comes to rest";
    for (resource, name, desired) in [
        ("deployments", "web", environment.web_replicas),
        ("deployments", "guarded", GUARDED),
        ("statefulsets", "db", environment.db_replicas),
        ("daemonsets", "log", environment.nodes.len()),
    ] {
        let owner = object(state, resource, name);
        let image = |spec: &Value| spec["containers"][0]["image"].clone();
        let own: Vec<Value> =
            pods(state).filter(|pod| app(pod) == name).filter_map(|pod| state.get(&pod.key)).collect();
        let is_updated = own.iter().all(|pod| image(&pod["spec"]) == image(&owner["spec"]["template"]["spec"]));
        let is_done = is_updated && ready(state, name) == desired && own.len() == desired;
        require(is_done, RULE, || format!("{name} has {} Pods and wants {desired}: {}", own.len(), owner["status"]))?;
    }

    let job = object(state, "jobs", "sum");
    let is_complete = job::is_finished(&job) && number(&job["status"]["succeeded"]) == COMPLETIONS;
    require(is_complete, RULE, || job["status"].to_string())
}
