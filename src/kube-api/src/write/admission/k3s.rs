//! Warnings about the labels, annotations and objects to which k3s gives a meaning, and quiltd none.

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::k3s::{ENABLE_LB, LB_POOL, LOCAL_PATH};
use quilt_values::well_known::LOCAL_VOLUMES;
use serde_json::Value;

const STORAGE_PATH: &str = "the data of claims is below the --default-local-storage-path of each agent";
const BACKUPS: &str = "see: quiltd backup schedule --help";
const LIKE_LOCAL: &str = "a directory of the built-in provisioner acts as a volume of the type local";

/// The labels that act, each with a resource that it acts on.
const HONOURED: [(&str, &str); 3] = [("nodes", ENABLE_LB), ("nodes", LB_POOL), ("services", LB_POOL)];

/// The beginnings of the names of labels and annotations without effect, each with advice. The first match counts.
const IGNORED_NAMES: [(&str, &str); 9] = [
    (ENABLE_LB, "it acts only as a label of a Node"),
    (LB_POOL, "it acts only as a label of a Service or a Node"),
    (
        "svccontroller.k3s.cattle.io/tolerations",
        "taints keep no node from serving a load balancer; choose the nodes with the label \
         svccontroller.k3s.cattle.io/enablelb",
    ),
    ("svccontroller.k3s.cattle.io/", "nodes serve load balancers themselves, without Pods"),
    ("etcd.k3s.cattle.io/remove", "run quiltd uninstall on that host, or quiltd host remove if it is lost"),
    ("etcd.k3s.cattle.io/", "quiltd has no etcd"),
    ("p2p.k3s.cattle.io/", "nodes do not share images; name a mirror in --registries-file"),
    ("k3s.io/", "agents take their settings from their flags, such as --node-ip and --node-external-ip"),
    (
        "flannel.alpha.coreos.com/public-ip-overwrite",
        "only flannel reads it; a node of quiltd agent takes --node-external-ip",
    ),
];

/// The group and the plural of the kinds of k3s, each with advice. Objects of these kinds can be written only if the
/// user has created their definitions.
const IGNORED_KINDS: [(&str, &str, &str); 4] = [
    ("helm.cattle.io", "helmcharts", "install the chart with helm upgrade --install, or run k3s' helm-controller"),
    ("helm.cattle.io", "helmchartconfigs", "pass the values to helm upgrade --install, or run k3s' helm-controller"),
    ("k3s.cattle.io", "addons", "put the manifest into the --addon-dir of the replicas"),
    ("k3s.cattle.io", "etcdsnapshotfiles", "see: quiltd backup list"),
];

/// Returns the warnings for a write of `new` in the place of `old`.
pub(super) fn list_warnings(key: &Key, old: Option<&Value>, new: &Value) -> Vec<String> {
    let parts = key.parts();
    let mut warnings = check_names(parts.resource, old, new);

    let kind = IGNORED_KINDS.iter().find(|(group, plural, _)| (*group, *plural) == (parts.group, parts.resource));
    if let Some((group, plural, advice)) = kind {
        warnings.push(format!("quiltd does not act on {plural}.{group}: {advice}"));
    }

    match (parts.group, parts.resource) {
        ("storage.k8s.io", "storageclasses") => warnings.extend(check_class(new)),
        ("", "persistentvolumeclaims") if old.is_none() => warnings.extend(check_volume_type(new, "volumeType")),
        ("", "configmaps" | "secrets") if parts.namespace == "kube-system" => {
            warnings.extend(check_settings(parts.name, new));
        }
        _ => {}
    }
    warnings
}

/// Returns a warning if the object has something of k3s that acts only once all replicas support it.
pub(super) fn check_before_upgrade(key: &Key, object: &Value) -> Option<String> {
    let resource = key.parts().resource;
    let has_label = |label: &str| field::get(object, &["metadata", "labels", label]).is_some();

    let what = if resource == "storageclasses" && object["provisioner"] == LOCAL_PATH {
        format!("the built-in provisioner does not serve {LOCAL_PATH}")
    } else {
        let (_, label) = HONOURED.iter().find(|(own, label)| *own == resource && has_label(label))?;
        format!("the label {label} has no effect")
    };
    Some(format!("{what} until the upgrade of the control plane is finished; see: quiltd status"))
}

/// Checks the labels and annotations that this write adds or changes. Each entry of the table warns at most once.
fn check_names(resource: &str, old: Option<&Value>, new: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warned = [false; IGNORED_NAMES.len()];

    for (place, noun) in [("labels", "label"), ("annotations", "annotation")] {
        for (name, value) in field::map(new, &["metadata", place]).into_iter().flatten() {
            let Some(index) = IGNORED_NAMES.iter().position(|(start, _)| name.starts_with(start)) else { continue };
            let is_honoured = place == "labels" && HONOURED.contains(&(resource, name.as_str()));
            let is_unchanged = old.and_then(|old| field::get(old, &["metadata", place, name])) == Some(value);
            if is_honoured || is_unchanged || warned[index] {
                continue;
            }

            warned[index] = true;
            warnings.push(format!("the {noun} {name} has no effect: {}", IGNORED_NAMES[index].1));
        }
    }
    warnings
}

/// Checks a StorageClass for what Rancher's local-path-provisioner reads, and the built-in provisioner does not.
fn check_class(class: &Value) -> Vec<String> {
    let provisioner = field::text_or_empty(class, &["provisioner"]);
    let mut warnings = Vec::new();
    if provisioner != LOCAL_PATH && provisioner != LOCAL_VOLUMES {
        return warnings;
    }

    if field::map(class, &["parameters"]).is_some_and(|parameters| !parameters.is_empty()) {
        warnings.push(format!("parameters have no effect with the built-in provisioner: {STORAGE_PATH}"));
    }
    if provisioner == LOCAL_PATH && class["volumeBindingMode"] != "WaitForFirstConsumer" {
        warnings.push(format!(
            "{LOCAL_PATH} needs the node of a Pod: set volumeBindingMode to WaitForFirstConsumer, or claims stay Pending"
        ));
    }
    warnings.extend(check_volume_type(class, "defaultVolumeType"));
    warnings
}

/// Checks the annotation by which a class or a claim asks Rancher's provisioner for a volume of the type `hostPath`.
fn check_volume_type(object: &Value, annotation: &str) -> Option<String> {
    let wanted = field::text(object, &["metadata", "annotations", annotation])?;
    let is_ignored = wanted.eq_ignore_ascii_case("hostPath");
    is_ignored.then(|| format!("the annotation {annotation} has no effect without Rancher's provisioner: {LIKE_LOCAL}"))
}

/// Checks a ConfigMap or a Secret of `kube-system` for the settings that k3s keeps there.
fn check_settings(name: &str, object: &Value) -> Option<String> {
    let (what, advice) = match name {
        "local-path-config" => ("local-path-config has no effect without Rancher's provisioner", STORAGE_PATH),
        "coredns" if field::get(object, &["data", "NodeHosts"]).is_some() => {
            ("agents do not read the ConfigMap coredns", "put hosts and rewrites into the ConfigMap coredns-custom")
        }
        "k3s-etcd-snapshot-extra-metadata" => ("backups do not include this ConfigMap as metadata", BACKUPS),
        _ if object["type"] == "etcd.k3s.cattle.io/s3-config-secret" => ("backups do not read this Secret", BACKUPS),
        _ => return None,
    };
    Some(format!("{what}; {advice}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the key for `GROUP/PLURAL/NAME` in `kube-system`.
    fn key(path: &str) -> Key {
        let parts: Vec<&str> = path.split('/').collect();
        Key::new("c", parts[0], parts[1], "kube-system", parts[2]).expect("valid")
    }

    fn labelled(name: &str) -> Value {
        json!({"metadata": {"labels": {name: "true"}}})
    }

    fn annotated(name: &str, value: &str) -> Value {
        json!({"metadata": {"annotations": {name: value}}})
    }

    fn class(provisioner: &str, mut class: Value) -> Value {
        class["provisioner"] = json!(provisioner);
        field::fill(&mut class, "volumeBindingMode", "WaitForFirstConsumer");
        class
    }

    const CLASS: &str = "storage.k8s.io/storageclasses/a";

    #[test]
    fn what_is_ignored_gets_one_warning() {
        let node_path = json!({"parameters": {"nodePath": "/data"}});
        let two_names = json!({"metadata": {"annotations": {"k3s.io/hostname": "a", "k3s.io/internal-ip": "b"}}});
        for (path, object, expected) in [
            ("/services/a", labelled(ENABLE_LB), "only as a label of a Node"),
            ("/services/a", annotated(LB_POOL, "inside"), "only as a label of a Service"),
            ("/services/a", annotated("svccontroller.k3s.cattle.io/tolerations", "[]"), "taints keep no node"),
            ("/services/a", annotated("svccontroller.k3s.cattle.io/priorityclassname", "a"), "without Pods"),
            ("/nodes/a", annotated("etcd.k3s.cattle.io/remove", "true"), "quiltd host remove"),
            ("/nodes/a", two_names, "the annotation k3s.io/hostname has no effect"),
            ("helm.cattle.io/helmcharts/a", json!({}), "helm upgrade --install"),
            ("k3s.cattle.io/addons/a", json!({}), "--addon-dir"),
            (CLASS, class(LOCAL_PATH, node_path.clone()), "--default-local-storage-path"),
            (CLASS, class(LOCAL_VOLUMES, node_path), "--default-local-storage-path"),
            (CLASS, class(LOCAL_PATH, json!({"volumeBindingMode": "Immediate"})), "WaitForFirstConsumer"),
            (CLASS, class(LOCAL_PATH, annotated("defaultVolumeType", "hostPath")), "of the type local"),
            ("/persistentvolumeclaims/a", annotated("volumeType", "hostPath"), "of the type local"),
            ("/configmaps/local-path-config", json!({}), "--default-local-storage-path"),
            ("/configmaps/coredns", json!({"data": {"NodeHosts": ""}}), "coredns-custom"),
            ("/secrets/a", json!({"type": "etcd.k3s.cattle.io/s3-config-secret"}), "backup schedule"),
        ] {
            let warnings = list_warnings(&key(path), None, &object);
            assert!(matches!(&warnings[..], [one] if one.contains(expected)), "{path} {object}: {warnings:?}");
        }
    }

    #[test]
    fn what_acts_or_belongs_to_others_gets_none() {
        for (path, object) in [
            ("/nodes/a", labelled(ENABLE_LB)),
            ("/nodes/a", labelled(LB_POOL)),
            ("/services/a", labelled(LB_POOL)),
            (CLASS, class(LOCAL_PATH, annotated("defaultVolumeType", "local"))),
            (CLASS, class("disks", json!({"parameters": {"type": "ssd"}}))),
            ("/configmaps/coredns", json!({"data": {"Corefile": ""}})),
        ] {
            assert_eq!(list_warnings(&key(path), None, &object), [""; 0], "{path} {object}");
        }
    }

    #[test]
    fn later_writes_do_not_repeat_the_warning_about_a_name() {
        let node = annotated("k3s.io/hostname", "a");
        assert!(list_warnings(&key("/nodes/a"), Some(&node), &node).is_empty());
    }

    #[test]
    fn what_waits_for_the_upgrade_says_so() {
        assert!(check_before_upgrade(&key("/nodes/a"), &labelled(ENABLE_LB)).is_some());
        assert!(check_before_upgrade(&key(CLASS), &class(LOCAL_PATH, json!({}))).is_some());
        assert!(check_before_upgrade(&key(CLASS), &class(LOCAL_VOLUMES, json!({}))).is_none());
    }
}
