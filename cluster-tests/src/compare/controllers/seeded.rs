//! Generates random scenarios from a seed, for the comparison of quiltd's controllers with those of Kubernetes.
//!
//! Each scenario has one workload, perhaps a Service and a PodDisruptionBudget, and a sequence of things that happen to
//! them.
//!
//! The result on Kubernetes ("upstream") must not depend on chance. So only one node takes the Pods that the scheduler
//! places, and all Pods of one template behave alike.

use quilt_test_support::Rng;
use serde_json::{Value, json};

pub(super) const AREA: &str = "seeded";

/// The kinds of workloads. A kind that is listed several times is chosen more often.
const KINDS: [&str; 9] = [
    "Deployment",
    "Deployment",
    "Deployment",
    "StatefulSet",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "ReplicaSet",
    "ReplicationController",
];

const REPLICAS_MAX: u64 = 5;

/// Selects a Pod that runs. There may be none.
const RUNNING_POD: &str = "Pod live status.phase=Running";

/// Patterns of differences that can appear because upstream's own result depends on a race.
const RACY: [&str; 3] = [
    // The disruption controller may or may not see the instant between a Pod and its replacement.
    "Event PodDisruptionBudget web Normal NoPods: *",
    // It also may or may not see the instant between the deletion of an owner and the deletion of its Pods.
    "Event PodDisruptionBudget web Warning CalculateExpectedPodCountFailed: *",
    // The Deployment controller sees the first Pods of a new ReplicaSet before or after it reports that ReplicaSet.
    "Deployment web status.conditions.Progressing.reason: NewReplicaSetCreated => ReplicaSetUpdated",
];

struct SequenceBuilder {
    rng: Rng,
    kind: &'static str,
    steps: Vec<Value>,
    /// The parallelism of an indexed Job.
    indexes: Option<u64>,
    is_paused: bool,
    has_lost_node: bool,
}

/// Returns the source of the scenario with this number.
pub(super) fn generate(seed: u64, number: usize) -> Value {
    let mut rng = Rng::of(seed, AREA).child(number as u64);
    let kind = *rng.one(&KINDS);
    let mut builder =
        SequenceBuilder { rng, kind, steps: Vec::new(), indexes: None, is_paused: false, has_lost_node: false };

    builder.create_objects();
    for _ in 0..builder.rng.between(3, 6) {
        builder.add_step();
    }
    if builder.rng.percent(25) {
        let policy = *builder.rng.one(&["Background", "Foreground", "Orphan"]);
        builder.steps.push(json!({"delete": format!("{kind} web"), "with": {"propagationPolicy": policy}}));
    }

    let nodes = if kind == "DaemonSet" { json!({"a": {}, "c": {}}) } else { json!({"a": {}}) };
    json!({"nodes": nodes, "steps": builder.steps, "long": builder.has_lost_node, "racy": RACY})
}

impl SequenceBuilder {
    fn create_objects(&mut self) {
        let mut spec = self.choose_spec();
        if spec["completionMode"] == "Indexed" {
            self.indexes = spec["parallelism"].as_u64();
        }
        if self.kind != "DaemonSet" {
            spec["template"]["spec"]["tolerations"] = json!([{"key": "node.kubernetes.io/unreachable", "operator": "Exists",
                "effect": "NoExecute", "tolerationSeconds": 3}]);
        }
        spec["template"]["spec"]["terminationGracePeriodSeconds"] = self.rng.between(600, 900).into();
        if self.kind == "StatefulSet" && self.rng.percent(60) {
            self.add_claims(&mut spec);
        }
        let mut objects = vec![json!({"kind": self.kind, "name": "web", "spec": spec})];

        if self.rng.percent(60) {
            let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "publishNotReadyAddresses": self.rng.percent(20)});
            objects.push(json!({"kind": "Service", "name": "web", "spec": spec}));
        }
        self.steps.push(json!({"create": objects}));

        if self.rng.percent(40) {
            let limits = [json!({"minAvailable": 2}), json!({"minAvailable": "50%"}), json!({"maxUnavailable": 1})];
            let has_scale = !matches!(self.kind, "DaemonSet" | "Job");
            let mut spec = self.rng.one(if has_scale { &limits } else { &limits[..1] }).clone();
            spec["selector"] = json!({"matchLabels": {"app": "web"}});
            self.steps.push(json!({"create": {"kind": "PodDisruptionBudget", "name": "web", "spec": spec}}));
        }
    }

    /// Gives a StatefulSet a claim template, and creates a PersistentVolume for each ordinal that the set can reach.
    fn add_claims(&mut self, spec: &mut Value) {
        let size = json!({"storage": "1Gi"});
        let policies = ["Retain", "Delete"];
        spec["persistentVolumeClaimRetentionPolicy"] =
            json!({"whenDeleted": self.rng.one(&policies), "whenScaled": self.rng.one(&policies)});
        spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
            "spec": {"storageClassName": "", "accessModes": ["ReadWriteMany"], "resources": {"requests": size}}}]);

        let build_volume = |ordinal| {
            json!({"kind": "PersistentVolume", "name": format!("$NS-{ordinal}"),
                "spec": {"capacity": size, "accessModes": ["ReadWriteMany"], "hostPath": {"path": "/data"},
                    "claimRef": {"namespace": "$NS", "name": format!("data-web-{ordinal}")}}})
        };
        self.steps.push(json!({"create": (0..REPLICAS_MAX).map(build_volume).collect::<Value>()}));
    }

    fn choose_spec(&mut self) -> Value {
        let rng = &mut self.rng;
        let replicas = rng.between(1, 4);
        let roll = |surge: Value, unavailable: Value| json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});

        match self.kind {
            "Deployment" => {
                let strategies = [
                    json!({}),
                    json!({"type": "Recreate"}),
                    roll(json!(0), json!(1)),
                    roll(json!(2), json!(0)),
                    roll(json!("50%"), json!("50%")),
                ];
                json!({"replicas": replicas, "strategy": rng.one(&strategies), "revisionHistoryLimit": rng.one(&[0, 1, 10])})
            }
            "StatefulSet" => {
                let strategies = [
                    json!({}),
                    json!({}),
                    json!({"type": "OnDelete"}),
                    json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 1}}),
                ];
                json!({"replicas": replicas, "serviceName": "web", "updateStrategy": rng.one(&strategies),
                    "podManagementPolicy": rng.one(&["OrderedReady", "Parallel"])})
            }
            "DaemonSet" => {
                let strategies =
                    [json!({}), json!({"type": "OnDelete"}), roll(json!(1), json!(0)), roll(json!(0), json!(2))];
                json!({"updateStrategy": rng.one(&strategies)})
            }
            "Job" => json!({"parallelism": replicas, "completions": rng.between(2, 6), "backoffLimit": 0,
                "completionMode": rng.one(&["NonIndexed", "Indexed"])}),
            _ => json!({"replicas": replicas}),
        }
    }

    fn add_step(&mut self) {
        let owner = format!("{} web", self.kind);
        let pod = format!("{RUNNING_POD} {}", self.rng.one(&["first", "last"]));

        let step = match (self.rng.below(20), self.kind) {
            (0..=5, "Job") => json!({"succeed": pod, "refused": true}),
            (0..=5, "Deployment" | "StatefulSet") => {
                json!({"patch": owner, "image": self.rng.one(&["v1", "v2", "v3", "v4-unready"])})
            }
            (0..=8, "DaemonSet") => json!({"patch": owner, "image": self.rng.one(&["v1", "v2", "v3"])}),
            (6..=9, "Job") => json!({"patch": owner, "with": {"spec": {"parallelism": self.choose_parallelism()}}}),
            (0..=9, kind) if kind != "DaemonSet" => {
                json!({"patch": owner, "replicas": self.rng.between(0, REPLICAS_MAX)})
            }
            (10..=12, "Deployment" | "Job") => {
                self.is_paused = !self.is_paused;
                let field = if self.kind == "Job" { "suspend" } else { "paused" };
                json!({"patch": owner, "with": {"spec": {field: self.is_paused}}})
            }
            (13..=14, _) => json!({"delete": pod, "refused": true}),
            // Wait afterwards, since a DaemonSet's controller delays the replacement if Pods keep failing on a node.
            (15..=16, "DaemonSet") => json!({"fail": pod, "refused": true, "wait": 3}),
            (15..=16, _) => json!({"fail": pod, "refused": true}),
            (17, _) if !self.has_lost_node => return self.lose_node(),
            _ => json!({"evict": pod, "refused": true}),
        };
        self.steps.push(step);
    }

    /// Returns a new parallelism for the Job. An indexed Job keeps all its Pods or none, because upstream would choose
    /// among them by chance.
    fn choose_parallelism(&mut self) -> u64 {
        let wanted = self.rng.below(REPLICAS_MAX);
        let Some(indexes) = &mut self.indexes else { return wanted };

        *indexes = if wanted < *indexes { 0 } else { wanted };
        *indexes
    }

    /// Adds the steps in which node `b` joins, node `a` is lost, and perhaps `a` comes back.
    fn lose_node(&mut self) {
        self.has_lost_node = true;
        self.steps.push(json!({"join": {"b": {}}}));

        let tainted = "Node a spec.taints.0.effect=NoExecute";
        self.steps.push(json!({"lose": "a", "until": tainted, "wait": 5, "rest": self.kind != "DaemonSet"}));
        if self.kind == "DaemonSet" {
            // Update the DaemonSet, so that upstream counts its nodes again. The taint alone does not cause that.
            self.steps.push(json!({"patch": "DaemonSet web", "with": {"metadata": {"labels": {"counted": "again"}}}}));
        }

        if self.rng.percent(50) {
            self.steps.push(json!({"restore": "a"}));
        }
    }
}
