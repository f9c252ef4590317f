//! The checks of workloads and their Pods.

use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::unsupported;
use quilt_values::field;
use serde_json::Value;

use super::Level::{Breaks, Handled, Note};
use super::{Check, Clusters, describe};
use crate::migrate::export::{find_carrier, name_owner};
use crate::migrate::inventory::{CLAIM, DAEMON_SET, DEPLOYMENT, JOB, Object, STATEFUL_SET};
use crate::migrate::stop::plan_stop;

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "no-effect",
        level: Breaks,
        find: find_without_effect,
        remedy: "remove it, or see the manual's page \"Compatibility with Kubernetes\" for what replaces it",
    },
    Check {
        name: "pod-class",
        level: Breaks,
        find: find_missing_classes,
        remedy: "create the class in the new cluster; a RuntimeClass also needs its runtime on the nodes",
    },
    Check {
        name: "node-selector",
        level: Breaks,
        find: find_missing_nodes,
        remedy: "give a new node that name or label, or change the selector",
    },
    Check {
        name: "pod",
        level: Breaks,
        find: find_unstoppable_pod,
        remedy: "a move neither stops nor copies it. Let it end, or stop it yourself, and create it again in the new cluster",
    },
    Check {
        name: "lost-node",
        level: Breaks,
        find: find_lost_pod,
        remedy: "a move would wait in vain for it to stop: repair that node of k3s, or switch it off and delete its Node",
    },
    Check {
        name: "operator",
        level: Breaks,
        find: find_operated_workload,
        remedy: "stop that operator in k3s, or it starts the workload again during the copy; then accept this with --ignore",
    },
    Check {
        name: "gitops",
        level: Note,
        find: find_gitops,
        remedy: "suspend it in k3s before the move, or it starts the workload again, and the move fails",
    },
    Check {
        name: "job",
        level: Note,
        find: |job, _| {
            (job.kind() == JOB && job.owners().is_empty()).then(|| "does not move, because it would run again".into())
        },
        remedy: "create it in the new cluster if you need it",
    },
    Check {
        name: "no-workload",
        level: Handled,
        find: find_idle_namespace,
        remedy: "the move stops what there is, and goes on",
    },
];

/// Returns the spec of the Pods of a workload that moves.
fn find_pod_spec<'a>(object: &'a Object, clusters: Clusters<'_>) -> Option<&'a Value> {
    field::get(object.pod(), &["spec"]).filter(|_| find_carrier(object, clusters.old).is_some())
}

fn find_without_effect(object: &Object, _: Clusters<'_>) -> Option<String> {
    const ANNOTATIONS: [&str; 3] =
        ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth", "k8s.v1.cni.cncf.io/networks"];
    let (group, version) = object.group_and_version();
    let kind = registry().kind(group, version, object.text(&["kind"])).filter(|_| object.owners().is_empty())?;

    let mut problems = unsupported::warnings(kind, &object.value);
    for key in ANNOTATIONS {
        if field::get(object.pod(), &["metadata", "annotations", key]).is_some() {
            problems.push(format!("the annotation {key} has no effect"));
        }
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

fn find_missing_classes(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let spec = find_pod_spec(object, clusters)?;

    let mut missing = Vec::new();
    for (key, kind) in
        [("priorityClassName", "PriorityClass.scheduling.k8s.io"), ("runtimeClassName", "RuntimeClass.node.k8s.io")]
    {
        let name = field::text_or_empty(spec, &[key]);
        if !name.is_empty() && !name.starts_with("system-") && !clusters.will_have(kind, name, object) {
            missing.push(format!("{key} {name}"));
        }
    }
    describe("the new cluster lacks its", missing)
}

fn find_missing_nodes(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    const ON_EVERY_NODE: [&str; 3] = ["kubernetes.io/os", "kubernetes.io/arch", "beta.kubernetes.io/os"];
    const REQUIRED: [&str; 4] =
        ["affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution", "nodeSelectorTerms"];
    let spec = find_pod_spec(object, clusters)?;

    let lacks = |key: &str, values: &[Value]| {
        let matches =
            |node: &Object| node.label(key).is_some_and(|own| values.is_empty() || values.iter().any(|it| it == own));
        let is_ours = key.starts_with("migrate.quilt.sh/");
        !ON_EVERY_NODE.contains(&key) && !is_ours && !clusters.new.of_kind("Node").any(matches)
    };
    let find_lacking = |term: &Value| {
        let expressions = field::items(term, &["matchExpressions"]).iter();
        let mut positive = expressions.filter(|it| it["operator"] == "In" || it["operator"] == "Exists");
        let found = positive.find(|it| lacks(field::text_or_empty(it, &["key"]), field::items(it, &["values"])))?;
        Some(format!("its affinity for {}", field::text_or_empty(found, &["key"])))
    };

    // One term that matches is enough.
    let mut missing =
        field::items(spec, &REQUIRED).iter().map(find_lacking).collect::<Option<Vec<_>>>().unwrap_or_default();
    for (key, value) in field::map(spec, &["nodeSelector"]).into_iter().flatten() {
        if lacks(key, std::slice::from_ref(value)) {
            missing.push(format!("{key}={}", value.as_str().unwrap_or_default()));
        }
    }
    let name = field::text_or_empty(spec, &["nodeName"]);
    if !name.is_empty() && clusters.new.get("Node", "", name).is_none() {
        missing.push(format!("the name {name}"));
    }
    describe("no new node matches", missing)
}

fn find_unstoppable_pod(pod: &Object, _: Clusters<'_>) -> Option<String> {
    if !pod.is_live_pod() || pod.is_stoppable_pod() || pod.namespace() == "kube-system" {
        return None;
    }

    let Some(owner) = pod.owners().first() else { return Some("has no controller".into()) };
    describe(&format!("belongs to {}, and uses the claim", name_owner(owner)), pod.claims())
}

fn find_lost_pod(pod: &Object, clusters: Clusters<'_>) -> Option<String> {
    let node = clusters.old.get("Node", "", pod.text(&["spec", "nodeName"])).filter(|_| pod.is_stoppable_pod())?;
    let is_lost =
        node.items(&["status", "conditions"]).iter().any(|it| it["type"] == "Ready" && it["status"] == "Unknown");
    (is_lost && pod.namespace() != "kube-system")
        .then(|| format!("is on the node {}, which does not answer", node.name()))
}

fn find_operated_workload(object: &Object, _: Clusters<'_>) -> Option<String> {
    let is_workload = [DEPLOYMENT, STATEFUL_SET, DAEMON_SET].contains(&object.kind()) || plan_stop(object).is_some();
    let owner = object.owners().first().filter(|_| is_workload)?;
    Some(format!("belongs to {}", name_owner(owner)))
}

fn find_gitops(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    const MARKS: [(&str, &str); 4] = [
        ("argocd.argoproj.io/tracking-id", "Argo CD"),
        ("argocd.argoproj.io/instance", "Argo CD"),
        ("kustomize.toolkit.fluxcd.io/name", "Flux"),
        ("helm.toolkit.fluxcd.io/name", "Flux"),
    ];
    find_pod_spec(object, clusters)?;

    let marks = MARKS.iter().filter(|(key, _)| object.label(key).or_else(|| object.annotation(key)).is_some());
    describe("is managed by", marks.map(|(_, tool)| tool))
}

fn find_idle_namespace(namespace: &Object, clusters: Clusters<'_>) -> Option<String> {
    let has = |kind| clusters.old.of_kind(kind).any(|object| object.namespace() == namespace.name());
    let is_idle = namespace.kind() == "Namespace" && has(CLAIM) && !has(DEPLOYMENT) && !has(STATEFUL_SET);
    is_idle.then(|| "has claims, but no Deployment or StatefulSet".into())
}
