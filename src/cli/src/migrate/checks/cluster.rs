//! The checks of kinds, of what serves the whole cluster, and of the settings of k3s.

use std::collections::BTreeSet;

use quilt_api_types::dns::{self, DnsSettings};
use quilt_host::config::k3s;
use quilt_objects::kinds::registry::registry;
use quilt_values::k3s::{ENABLE_LB, LB_POOL, LOCAL_PATH};

use super::Level::{Breaks, Handled, Note};
use super::{Check, Clusters, Finding, describe};
use crate::migrate::export::{find_carrier, is_account_token, name_owner};
use crate::migrate::inventory::{CLAIM, CRD, Inventory, Object};

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "kind",
        level: Breaks,
        find: find_missing_kind,
        remedy: "install the operator or CRD in the new cluster first; for a former version of a kind of Kubernetes, upgrade k3s",
    },
    Check {
        name: "helm-chart",
        level: Breaks,
        find: find_helm_chart,
        remedy: "quiltd has no Helm controller. The release moves with its namespace; from then on use helm upgrade with \
                 the chart and values of this object, or Flux. Do not delete the object in k3s: that uninstalls the release",
    },
    Check {
        name: "helm-chart-config",
        level: Breaks,
        find: find_chart_config,
        remedy: "pass its values to helm. For Traefik, choose before setup: either the add-on, with these settings as \
                 variables, or Traefik's chart and no --addon traefik",
    },
    Check {
        name: "cluster-object",
        level: Breaks,
        find: find_cluster_object,
        remedy: "create it in the new cluster, from its manifest or with its operator",
    },
    Check {
        name: "kube-system",
        level: Breaks,
        find: find_in_kube_system,
        remedy: "this namespace does not move: install it in the new cluster, and copy a key before its controller starts",
    },
    Check {
        name: "dns",
        level: Breaks,
        find: find_dns_directives,
        remedy: "agents know hosts, rewrite and forward; for more, run CoreDNS in the new cluster",
    },
    Check {
        name: "node-label",
        level: Breaks,
        find: find_balancer_labels,
        remedy: "give the new nodes these labels first, with --node-label or kubectl label, or load balancers answer on \
                 other nodes than in k3s",
    },
    Check {
        name: "node-taint",
        level: Note,
        find: find_taints,
        remedy: "give the new host --node-taint. The add-on traefik tolerates CriticalAddonsOnly and the taints of the \
                 control plane; with any other, the host does not answer on the ports 80 and 443",
    },
    Check {
        name: "account-token",
        level: Note,
        find: |object, _| is_account_token(object).then(|| "gets a new token".into()),
        remedy: "give the new token to the clients outside of the cluster",
    },
    Check {
        name: "lost-owner",
        level: Note,
        find: |object, clusters| describe("may lose its owner", list_owners(object, clusters, Fate::Stays)),
        remedy: "a controller creates that owner again; see whether it takes the object over",
    },
    Check {
        name: "owner",
        level: Handled,
        find: |object, clusters| describe("belongs to", list_owners(object, clusters, Fate::Moves)),
        remedy: "the move creates it before its owner, and then links the two",
    },
    Check {
        name: "chart-object",
        level: Handled,
        find: find_chart_object,
        remedy: "it moves with that namespace, unless the new cluster has it",
    },
];

/// The groups whose cluster-scoped objects describe the old cluster itself, unless [`SHARED_KINDS`] has their kind.
const LOCAL_GROUPS: [&str; 5] =
    ["", "storage.k8s.io", "networking.k8s.io", "certificates.k8s.io", "apiregistration.k8s.io"];
const SHARED_KINDS: [&str; 4] = ["StorageClass", "CSIDriver", "VolumeAttributesClass", "IngressClass"];

fn find_missing_kind(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let has_own_check = matches!(object.group_and_version().0, "helm.cattle.io" | "traefik.containo.us");
    let is_missing = !has_own_check && object.owners().is_empty() && !clusters.will_serve(object);
    is_missing.then(|| format!("the new cluster does not serve its kind in {}", object.text(&["apiVersion"])))
}

fn find_helm_chart(object: &Object, _: Clusters<'_>) -> Option<String> {
    let is_chart = object.kind() == "HelmChart.helm.cattle.io";
    is_chart.then(|| format!("nothing installs or upgrades its chart {}", object.text(&["spec", "chart"])))
}

fn find_chart_config(object: &Object, _: Clusters<'_>) -> Option<String> {
    if object.kind() != "HelmChartConfig.helm.cattle.io" {
        return None;
    }

    let values = object.text(&["spec", "valuesContent"]).to_ascii_lowercase();
    let problem = if values.contains("acme") {
        "its values have no effect, among them those for Let's Encrypt, which the add-on traefik-acme replaces"
    } else {
        "its values have no effect"
    };
    Some(problem.into())
}

fn find_cluster_object(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let (group, version) = object.group_and_version();
    let kind = object.text(&["kind"]);
    let is_shared = !LOCAL_GROUPS.contains(&group)
        || SHARED_KINDS.contains(&kind)
        || !object.text(&["spec", "service", "name"]).is_empty();
    // The check of kinds reports the others.
    let is_served = registry().kind(group, version, kind).is_some() || clusters.new.serves(object);
    let is_traefik_2 = object.kind() == CRD && object.name().ends_with(".traefik.containo.us");

    let stays =
        object.namespace().is_empty() && object.owners().is_empty() && find_carrier(object, clusters.old).is_none();
    let is_wanted = is_shared && is_served && !is_traefik_2;
    if !stays || !is_wanted || clusters.new.find_twin(object).is_some() {
        return None;
    }

    Some(match object.text(&["provisioner"]) {
        "" | LOCAL_PATH => "moves with no namespace".into(),
        driver => format!("moves with no namespace, and needs the driver {driver}"),
    })
}

fn find_in_kube_system(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    if object.namespace() != "kube-system" || !object.owners().is_empty() || clusters.new.find_twin(object).is_some() {
        return None;
    }

    let is_key = object.label("sealedsecrets.bitnami.com/sealed-secrets-key").is_some();
    let is_dns = (object.namespace(), object.name()) == dns::CONFIG_MAP;
    let is_route = object.kind() == "Ingress.networking.k8s.io" || object.group_and_version().0 == "traefik.io";
    let is_own = !object.pod().is_null() || object.kind() == CLAIM || is_key || is_dns || is_route;
    is_own.then(|| "the new cluster lacks it".into())
}

fn find_dns_directives(object: &Object, _: Clusters<'_>) -> Option<String> {
    if object.kind() != "ConfigMap" || (object.namespace(), object.name()) != dns::CONFIG_MAP {
        return None;
    }

    let (_, warnings) = DnsSettings::read(&object.value);
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// Finds the labels that choose the nodes of load balancers in the old cluster, and that no new node has.
fn find_balancer_labels(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let is_restricted = || clusters.old.of_kind("Node").any(|node| node.label(ENABLE_LB).is_some());
    let (start, enabled) = match object.kind() {
        "Node" => ("no new node has its label", object.label(ENABLE_LB).filter(|value| *value == "true")),
        "Service" if object.text(&["spec", "type"]) == "LoadBalancer" && is_restricted() => {
            ("no new node has the label", Some("true"))
        }
        _ => return None,
    };

    let mut missing = Vec::new();
    for (key, value) in [(ENABLE_LB, enabled), (LB_POOL, object.label(LB_POOL))] {
        let Some(value) = value else { continue };
        if clusters.new.of_kind("Node").all(|node| node.label(key) != Some(value)) {
            missing.push(format!("{key}={value}"));
        }
    }
    describe(start, missing)
}

fn find_taints(node: &Object, _: Clusters<'_>) -> Option<String> {
    let keys = node.items(&["spec", "taints"]).iter().filter_map(|taint| taint["key"].as_str());
    describe("has the taint", keys.filter(|key| node.kind() == "Node" && !key.starts_with("node.kubernetes.io/")))
}

/// Returns a note for each flag of any node of k3s. It leaves out the values, which may be secret.
pub(super) fn check_flags(old: &Inventory) -> Vec<Finding> {
    let mut flags = BTreeSet::new();
    for text in old.of_kind("Node").filter_map(|node| node.annotation("k3s.io/node-args")) {
        let arguments: Vec<String> = serde_json::from_str(text).unwrap_or_default();
        let names = arguments.iter().filter_map(|argument| argument.strip_prefix("--")?.split('=').next());
        flags.extend(names.map(str::to_owned));
    }

    let report = |flag: String| Finding {
        check: "k3s-flag",
        level: Note,
        namespace: None,
        object: format!("flag --{flag}"),
        problem: k3s::find_advice(&flag).unwrap_or("see quiltd setup host --help").to_owned(),
        remedy: "choose the settings before you set up the first host, because its ranges cannot be changed",
    };
    flags.into_iter().map(report).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Moves,
    Stays,
}

/// Returns those owners of a moving object that have this fate.
fn list_owners(object: &Object, clusters: Clusters<'_>, wanted: Fate) -> Vec<String> {
    if object.owners().is_empty() || find_carrier(object, clusters.old).is_none() {
        return Vec::new();
    }

    let fate = |reference| match clusters.old.find_owner(object, reference) {
        Some(owner) if clusters.moves_along(owner, object) || clusters.new.find_twin(owner).is_some() => Fate::Moves,
        _ => Fate::Stays,
    };
    object.owners().iter().filter(|reference| fate(reference) == wanted).map(name_owner).collect()
}

fn find_chart_object(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let carrier = find_carrier(object, clusters.old)?;
    let is_outside = carrier != object.namespace() && object.kind() != "Namespace";
    is_outside.then(|| format!("belongs to a chart in the namespace {carrier}"))
}
