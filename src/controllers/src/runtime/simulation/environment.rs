//! [`Environment`]: the simulated writers besides the controllers: users, the scheduler and the *agents* of nodes,
//! which run Pods as a kubelet does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::stored::mark_deleted;
use quilt_values::well_known::{AGENT, POD_AGENT, TAINT_DRAINING};
use serde_json::{Value, json};

use super::Random;
use crate::cache::object::{Object, Phase, Ready};
use crate::world::World;

/// The replicas of the Deployment `guarded`, which has a disruption budget, and how many must stay available.
pub(super) const GUARDED: usize = 4;
pub(super) const MIN_AVAILABLE: usize = 3;
/// The nodes of that Deployment. They are drained but never fail, because a budget protects Pods only from evictions,
/// and a failed node would break it.
const DRAINED_NODES: [&str; 3] = ["m0", "m1", "m2"];
const ENDLESS: &str = "endless";
const FAILING_NODES: usize = 3;
pub(super) const PARALLELISM: usize = 3;
pub(super) const COMPLETIONS: usize = 12;

pub(super) fn key(resource: &str, name: &str) -> Key {
    let group = match resource {
        "deployments" | "statefulsets" | "daemonsets" => "apps",
        "jobs" | "cronjobs" => "batch",
        "poddisruptionbudgets" => "policy",
        _ => "",
    };
    World::key(group, resource, if resource == "nodes" { "" } else { "default" }, name)
}

pub(super) fn pods(state: &World) -> impl Iterator<Item = &Arc<Object>> {
    state.cluster.resource("", "pods", "default")
}

pub(super) fn app(pod: &Object) -> &str {
    pod.labels.get("app").map_or("", String::as_str)
}

fn template(app: &str, restart: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}},
        "spec": {"restartPolicy": restart, "containers": [{"name": "main", "image": "app:0"}]}})
}

/// Stores an object whose Pods have the label `app: name`.
fn deploy(state: &mut World, resource: &str, name: &str, mut spec: Value) {
    spec["selector"] = json!({"matchLabels": {"app": name}});
    spec["template"] = template(name, if resource == "jobs" { "Never" } else { "Always" });
    state.put(&key(resource, name), json!({"metadata": {"generation": 1}, "spec": spec}));
}

fn change_spec(state: &mut World, key: &Key, change: impl FnOnce(&mut Value)) {
    state.change(key, |object| {
        change(&mut object["spec"]);
        object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_u64().unwrap_or_default() + 1);
    });
}

/// The containers of one Pod.
pub(super) struct Process {
    pub(super) pod: Key,
    pub(super) node: String,
}

pub(super) struct Environment {
    /// The containers that really run, by the uid of their Pod.
    pub(super) processes: BTreeMap<String, Process>,
    /// The number of Pods that the ResourceQuota allows.
    pub(super) pods_max: usize,
    pub(super) surge: usize,
    /// The replicas in the specs of the Deployment `web` and the StatefulSet `db`.
    pub(super) web_replicas: usize,
    pub(super) db_replicas: usize,
    pub(super) nodes: BTreeSet<String>,
    /// Nodes that have failed, and so send no heartbeats.
    pub(super) silent: BTreeSet<String>,
    /// Nodes that cannot reach the control plane because of its outage.
    pub(super) cut_off: BTreeSet<String>,
    /// A counter that makes the names of nodes and images unique.
    serial: usize,
}

impl Environment {
    pub(super) fn new(state: &mut World, random: &mut Random) -> Self {
        let mut environment = Self {
            processes: BTreeMap::new(),
            pods_max: 20 + random.below(6),
            surge: random.below(3),
            web_replicas: 3,
            db_replicas: 3,
            nodes: BTreeSet::new(),
            silent: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            serial: FAILING_NODES,
        };

        let failing = (0..FAILING_NODES).map(|number| format!("n{number}"));
        for node in failing.chain(DRAINED_NODES.map(str::to_owned)) {
            environment.register(state, node);
        }

        let hard = json!({"pods": environment.pods_max.to_string()});
        state.put(&key("resourcequotas", "pods"), json!({"spec": {"hard": hard}}));

        let rolling =
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": environment.surge, "maxUnavailable": 1}});
        deploy(state, "deployments", "web", json!({"replicas": environment.web_replicas, "strategy": rolling}));

        deploy(state, "deployments", "guarded", json!({"replicas": GUARDED}));
        let bounds = [("minAvailable", MIN_AVAILABLE), ("maxUnavailable", GUARDED - MIN_AVAILABLE)];
        let (bound, pods) = bounds[random.below(bounds.len())];
        let budget = json!({bound: pods, "selector": {"matchLabels": {"app": "guarded"}}});
        state.put(&key("poddisruptionbudgets", "guarded"), json!({"metadata": {"generation": 1}, "spec": budget}));

        let policy = random.one(&["OrderedReady", "Parallel"]);
        deploy(
            state,
            "statefulsets",
            "db",
            json!({"replicas": environment.db_replicas, "podManagementPolicy": policy}),
        );

        deploy(state, "daemonsets", "log", json!({}));

        let job = json!({"parallelism": PARALLELISM, "completions": COMPLETIONS, "backoffLimit": 1_000,
            "completionMode": random.one(&["Indexed", "NonIndexed"])});
        deploy(state, "jobs", "sum", job);

        let cron = json!({"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "successfulJobsHistoryLimit": 0,
            "jobTemplate": {"spec": {"template": template("backup", "Never")}}});
        state.put(&key("cronjobs", "backup"), json!({"metadata": {"generation": 1}, "spec": cron}));
        environment.replace_endless_job(state);

        environment
    }

    /// Deletes the Job whose Pod never ends by itself, and creates another. That makes garbage collection delete a
    /// running Pod that still has its Job's finalizer.
    fn replace_endless_job(&self, state: &mut World) {
        let job = key("jobs", ENDLESS);
        state.delete(&job);

        let uid = format!("endless-{}", self.serial);
        let mut template = template(ENDLESS, "Never");
        template["metadata"]["labels"]["job"] = json!(uid);
        let spec = json!({"backoffLimit": 0, "selector": {"matchLabels": {"job": uid}}, "template": template});
        state.put(&job, json!({"metadata": {"uid": uid, "generation": 1}, "spec": spec}));
    }

    /// Adds an unschedulable node with a `NoExecute` taint, so that every Pod whose `nodeName` names it is evicted.
    pub(super) fn register_tainted(&mut self, state: &mut World, node: &str) {
        self.register(state, node.to_owned());
        let spec = json!({"unschedulable": true, "taints": [{"key": "dedicated", "effect": "NoExecute"}]});
        state.change(&key("nodes", node), |node| node["spec"] = spec);
    }

    fn register(&mut self, state: &mut World, node: String) {
        let metadata = json!({"labels": {AGENT: "true"}, "annotations": {POD_AGENT: "true"}});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        state.put(&key("nodes", &node), json!({"metadata": metadata, "spec": {}, "status": status}));
        self.nodes.insert(node);
    }

    pub(super) fn living_nodes(&self) -> Vec<&str> {
        self.nodes.difference(&self.silent).filter(|node| !self.cut_off.contains(*node)).map(String::as_str).collect()
    }

    /// Makes one action of a user, or causes one fault.
    pub(super) fn disturb(&mut self, state: &mut World, random: &mut Random) {
        self.serial += 1;
        match random.below(9) {
            0 => {
                self.web_replicas = random.below(7);
                change_spec(state, &key("deployments", "web"), |spec| spec["replicas"] = json!(self.web_replicas));
            }
            1 => {
                self.db_replicas = random.below(5);
                change_spec(state, &key("statefulsets", "db"), |spec| spec["replicas"] = json!(self.db_replicas));
            }
            2 => {
                let sets = [("deployments", "web"), ("statefulsets", "db"), ("daemonsets", "log")];
                let (resource, name) = sets[random.below(sets.len())];
                let image = json!(format!("app:{}", self.serial));
                change_spec(state, &key(resource, name), |spec| {
                    spec["template"]["spec"]["containers"][0]["image"] = image;
                });
            }
            3 => {
                let deletable = pods(state).filter(|pod| pod.is_active_pod() && app(pod) != "guarded");
                let deletable: Vec<Key> = deletable.map(|pod| pod.key.clone()).collect();
                let now = state.now;
                if let Some(pod) = random.one(&deletable) {
                    state.change(&pod, |pod| mark_deleted(pod, now, 30));
                }
            }
            4 | 5 => drain(state, DRAINED_NODES[random.below(DRAINED_NODES.len())], random.below(2) == 0),
            6 => self.replace_endless_job(state),
            _ => self.change_node(state, random),
        }
    }

    /// Makes a random node fail. If it has failed already, it recovers instead, or is switched off and replaced.
    fn change_node(&mut self, state: &mut World, random: &mut Random) {
        let failing: Vec<&String> = self.nodes.iter().filter(|node| !DRAINED_NODES.contains(&node.as_str())).collect();
        let node = random.one(&failing).expect("a node").clone();
        if !self.silent.remove(&node) {
            self.silent.insert(node);
        } else if random.below(3) == 0 {
            self.processes.retain(|_, process| process.node != node);
            self.nodes.remove(&node);
            state.delete(&key("nodes", &node));
            self.register(state, format!("n{}", self.serial));
        }
    }

    pub(super) fn heal(&mut self, state: &mut World) {
        self.silent.clear();
        self.pods_max = 100;
        change_spec(state, &key("resourcequotas", "pods"), |spec| spec["hard"]["pods"] = json!("100"));
        change_spec(state, &key("cronjobs", "backup"), |spec| spec["suspend"] = json!(true));
        for node in DRAINED_NODES {
            drain(state, node, false);
        }
    }

    /// Makes at most one write of the scheduler or of an agent.
    pub(super) fn work(&mut self, state: &mut World, random: &mut Random) {
        let living = self.living_nodes();
        let is_ready = |node: &str| state.cluster.node(node).and_then(|node| node.node()).map(|node| node.ready);
        if let Some(returned) = living.iter().find(|node| is_ready(node) != Some(Ready::Yes)) {
            return state
                .change(&key("nodes", returned), |node| node["status"]["conditions"][0]["status"] = json!("True"));
        }

        let needs_work = |pod: &&Arc<Object>| {
            let facts = pod.pod().expect("a Pod");
            let is_of_job = pod.controller().is_some_and(|owner| owner.kind == "Job") && app(pod) != ENDLESS;
            let changes = facts.phase == Phase::Pending || is_of_job || pod.deletion.is_some();
            facts.phase < Phase::Succeeded
                && changes
                && (facts.node.is_empty() || living.contains(&facts.node.as_str()))
        };
        let candidates: Vec<Arc<Object>> = pods(state).filter(needs_work).cloned().collect();

        // Agents that are connected stop the containers of Pods that are gone.
        let exists = |uid: &str, pod: &Key| state.cluster.get(pod).is_some_and(|pod| pod.uid == uid);
        let is_away = |node: &String| self.silent.contains(node) || self.cut_off.contains(node);
        self.processes.retain(|uid, process| is_away(&process.node) || exists(uid, &process.pod));

        let Some(pod) = random.one(&candidates) else { return };
        let facts = pod.pod().expect("a Pod");
        if facts.node.is_empty() {
            bind(state, &pod, random);
        } else if pod.deletion.is_none() && facts.phase == Phase::Pending {
            self.processes.insert(pod.uid.to_string(), Process { pod: pod.key.clone(), node: facts.node.to_string() });
            state.run_pod(&pod.key, &facts.node);
        } else {
            self.processes.remove(pod.uid.as_str());
            let succeeds = pod.deletion.is_none() && random.below(5) > 0;
            let now = state.now;
            let terminated = json!({"exitCode": u8::from(!succeeds), "finishedAt": now});
            let status = json!({"phase": if succeeds { "Succeeded" } else { "Failed" },
                "containerStatuses": [{"name": "main", "state": {"terminated": terminated}}]});
            state.change(&pod.key, |pod| pod["status"] = status);
        }
    }
}

fn drain(state: &mut World, node: &str, drains: bool) {
    state.change(&key("nodes", node), |node| {
        let taints = json!([{"key": TAINT_DRAINING, "effect": "NoSchedule"}]);
        node["spec"] = if drains { json!({"unschedulable": true, "taints": taints}) } else { json!({}) };
    });
}

/// Binds a Pod to a random node that is ready and not cordoned, or to the only node that the Pod can run on. A random
/// node is one of `DRAINED_NODES` for the Pods of `guarded`, and one of the others for all other Pods.
fn bind(state: &mut World, pod: &Object, random: &mut Random) {
    let only_node = pod.pod().and_then(|facts| facts.only_node.as_deref());
    let takes = |node: &&Arc<Object>| match only_node {
        Some(only) => node.name() == only,
        None => {
            let is_open = node.node().is_some_and(|node| node.ready == Ready::Yes && !node.cordoned);
            is_open && DRAINED_NODES.contains(&node.name()) == (app(pod) == "guarded")
        }
    };

    let nodes = state.cluster.resource("", "nodes", "").filter(takes);
    let nodes: Vec<String> = nodes.map(|node| node.name().to_owned()).collect();
    if let Some(node) = random.one(&nodes)
        && pod.deletion.is_none()
    {
        state.change(&pod.key, |pod| pod["spec"]["nodeName"] = json!(node));
    }
}
