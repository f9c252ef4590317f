//! The input of the scheduler's benchmark: a made-up cluster with hosts of several sizes, and applications with common
//! scheduling rules. The seed is fixed, so every run has the same cluster.

use quilt_proto::{Key, Record};
use quilt_scheduler::node::Node;
use quilt_scheduler::pod::Pod;
use quilt_test_support::Rng;
use serde_json::{Value, json};

const SEED: u64 = 7;
pub(crate) const ZONES: usize = 3;

/// A node. CPU is in millicores, memory in MiB.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) zone: usize,
    pub(crate) cpu: i64,
    pub(crate) memory: i64,
    /// Whether the host has the label `disk: ssd`.
    pub(crate) ssd: bool,
    pub(crate) taint: Option<Taint>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Taint {
    /// `NoSchedule`
    Dedicated,
    /// `PreferNoSchedule`
    Avoided,
}

/// How the Pods of an application are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Only the default constraints apply.
    None,
    /// No zone may have more than one Pod more than another.
    Zones,
    /// Like `Zones`, but only as a preference.
    PreferredZones,
    /// No two Pods on one host.
    Apart,
}

/// An application: the identical Pods of one ReplicaSet.
#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) replicas: usize,
    pub(crate) cpu: i64,
    pub(crate) memory: i64,
    pub(crate) needs_ssd: bool,
    pub(crate) tolerates: bool,
    pub(crate) preferred_zone: Option<usize>,
    pub(crate) rule: Rule,
}

pub(crate) struct Trace {
    pub(crate) hosts: Vec<Host>,
    pub(crate) apps: Vec<App>,
}

impl Trace {
    pub(crate) fn new(hosts: usize, pods: usize) -> Self {
        let mut rng = Rng::of(SEED, "hosts");
        let hosts = (0..hosts).map(|number| host(number, &mut rng)).collect();

        let mut rng = Rng::of(SEED, "apps");
        let mut apps = Vec::new();
        let mut left = pods;
        while left > 0 {
            let app = app(left, &mut rng);
            left -= app.replicas;
            apps.push(app);
        }

        Self { hosts, apps }
    }

    /// The index of the application of each Pod, in the order of their creation.
    pub(crate) fn pods(&self) -> impl Iterator<Item = usize> {
        self.apps.iter().enumerate().flat_map(|(number, app)| std::iter::repeat_n(number, app.replicas))
    }
}

fn host(number: usize, rng: &mut Rng) -> Host {
    let (cpu, memory) = *rng.one(&[(8_000, 32 << 10), (16_000, 64 << 10), (32_000, 128 << 10)]);
    let taint = match rng.below(20) {
        0 => Some(Taint::Dedicated),
        1 => Some(Taint::Avoided),
        _ => None,
    };
    Host { name: format!("node-{number:05}"), zone: number % ZONES, cpu, memory, ssd: rng.below(5) == 0, taint }
}

fn app(left: usize, rng: &mut Rng) -> App {
    // Most applications are small, and most Pods belong to large ones.
    let replicas = (*rng.one(&[1, 2, 3, 3, 5, 10, 20, 50, 100, 500])).min(left);
    let rule = match rng.below(10) {
        0 => Rule::Zones,
        1 | 2 => Rule::PreferredZones,
        3 if replicas <= 20 => Rule::Apart,
        _ => Rule::None,
    };

    App {
        replicas,
        cpu: *rng.one(&[100, 100, 250, 250, 500, 1_000, 2_000, 4_000]),
        memory: *rng.one(&[128, 256, 512, 512, 1_024, 2_048, 4_096, 8_192]),
        needs_ssd: rng.below(10) == 0,
        tolerates: rng.below(10) == 0,
        preferred_zone: if rng.below(10) == 0 { usize::try_from(rng.below(3)).ok() } else { None },
        rule,
    }
}

fn record(value: &Value, revision: u64) -> Record {
    Record { create_revision: revision, mod_revision: revision, value: value.to_string().into(), ..Record::default() }
}

/// Converts a host into the scheduler's type for a node.
pub(crate) fn node(host: &Host, revision: u64) -> anyhow::Result<Node> {
    let mut labels =
        json!({"kubernetes.io/hostname": host.name, "topology.kubernetes.io/zone": format!("z{}", host.zone)});
    if host.ssd {
        labels["disk"] = json!("ssd");
    }
    let taints = host.taint.map(|taint| match taint {
        Taint::Dedicated => json!([{"key": "dedicated", "value": "batch", "effect": "NoSchedule"}]),
        Taint::Avoided => json!([{"key": "old", "effect": "PreferNoSchedule"}]),
    });

    let allocatable = json!({"cpu": format!("{}m", host.cpu), "memory": format!("{}Mi", host.memory), "pods": "110"});
    let value = json!({
        "metadata": {"name": host.name, "uid": host.name, "labels": labels}, "spec": {"taints": taints},
        "status": {"allocatable": allocatable, "conditions": [{"type": "Ready", "status": "True"}]},
    });
    Ok(Node::read(&Key::new("bench", "", "nodes", "", &host.name)?, &record(&value, revision))?)
}

/// Builds Pod `index` of the application `number`, in the scheduler's type.
pub(crate) fn pod(app: &App, number: usize, index: usize, revision: u64) -> anyhow::Result<Pod> {
    let set = format!("app-{number}");
    let name = format!("app-{number}-{index}");
    let selector = json!({"matchLabels": {"app": set}});
    let requests = json!({"cpu": format!("{}m", app.cpu), "memory": format!("{}Mi", app.memory)});
    let mut spec = json!({"schedulerName": "default-scheduler", "priority": 0,
        "containers": [{"name": "main", "image": "registry.example/app:1", "resources": {"requests": requests}}]});

    if app.needs_ssd {
        spec["nodeSelector"] = json!({"disk": "ssd"});
    }
    if app.tolerates {
        spec["tolerations"] = json!([{"key": "dedicated", "operator": "Exists", "effect": "NoSchedule"}]);
    }
    if let Some(zone) = app.preferred_zone {
        let expression =
            json!({"key": "topology.kubernetes.io/zone", "operator": "In", "values": [format!("z{zone}")]});
        spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
            json!([{"weight": 100, "preference": {"matchExpressions": [expression]}}]);
    }

    let spread = |unsatisfiable: &str| {
        json!([{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": unsatisfiable,
            "labelSelector": selector}])
    };
    match app.rule {
        Rule::None => {}
        Rule::Zones => spec["topologySpreadConstraints"] = spread("DoNotSchedule"),
        Rule::PreferredZones => spec["topologySpreadConstraints"] = spread("ScheduleAnyway"),
        Rule::Apart => {
            spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}]);
        }
    }

    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true});
    let value = json!({
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": set}, "ownerReferences": [owner]},
        "spec": spec, "status": {"phase": "Pending"},
    });
    Ok(Pod::read(&Key::new("bench", "", "pods", "default", &name)?, &record(&value, revision))?)
}
