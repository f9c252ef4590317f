//! [`SystemReport`]: the software, the pressure conditions and the network settings that an agent reports about its
//! node, and how they are written into the Node object.
//!
//! A report that has the field `software` counts as complete: if it lacks the features, the pressure conditions or the
//! network, the Node no longer shows them. So a node whose agent is restarted with another container runtime loses what
//! only the former runtime had. The list of images is removed only if such a report lacks both `images` and `features`.

use quilt_api_types::agents::{NodeFeatures, NodeImage, NodeNetwork, Pressure, SystemInfo};
use quilt_api_types::nodes::NetworkSettings;
use quilt_kube_api::http::problem::Problem;
use quilt_values::{condition, field, well_known};
use serde_json::{Value, json};

use crate::request::fields::{check_length, in_range};
use crate::response::refuse::{self, clip};

const SOFTWARE_CHARACTERS_MAX: usize = 256;
/// The maximum size of `features` and of `images`. It leaves room for 50 images, each with five names of the maximum
/// length.
const LIST_BYTES_MAX: usize = 128 << 10;

/// The reason and the message of a condition.
type Explanation = (&'static str, &'static str);

/// The type of each condition, and its explanation while it is true and while it is false.
const CONDITIONS: [(Pressure, &str, [Explanation; 2]); 3] = [
    (
        Pressure::Memory,
        "MemoryPressure",
        [
            ("KubeletHasInsufficientMemory", "the node has insufficient memory available"),
            ("KubeletHasSufficientMemory", "the node has sufficient memory available"),
        ],
    ),
    (
        Pressure::Disk,
        "DiskPressure",
        [
            ("KubeletHasDiskPressure", "the node has disk pressure"),
            ("KubeletHasNoDiskPressure", "the node has no disk pressure"),
        ],
    ),
    (
        Pressure::Pid,
        "PIDPressure",
        [
            ("KubeletHasInsufficientPID", "the node has insufficient PID available"),
            ("KubeletHasSufficientPID", "the node has sufficient PID available"),
        ],
    ),
];

#[derive(Debug, Default)]
pub(super) struct SystemReport {
    pub(super) software: Option<SystemInfo>,
    pub(super) pressure: Option<Vec<Pressure>>,
    pub(super) network: Option<NodeNetwork>,
    pub(super) features: Option<NodeFeatures>,
    pub(super) images: Option<Vec<NodeImage>>,
}

/// Returns, for each field, its name in a report, its name in the `nodeInfo` of a Node, and its value.
fn software_fields(software: &SystemInfo) -> [(&'static str, &'static str, &str); 6] {
    let SystemInfo { os_image, kernel_version, container_runtime_version, machine_id, boot_id, kubelet_version } =
        software;
    [
        ("system.os_image", "osImage", os_image),
        ("system.kernel_version", "kernelVersion", kernel_version),
        ("system.container_runtime_version", "containerRuntimeVersion", container_runtime_version),
        ("system.machine_id", "machineID", machine_id),
        ("system.boot_id", "bootID", boot_id),
        ("system.kubelet_version", "kubeletVersion", kubelet_version),
    ]
}

fn apply_software(software: &SystemInfo, node: &mut Value) {
    for (_, field, text) in software_fields(software) {
        // Without a reported kubelet version, the Node keeps showing the version of the agent.
        if field != "kubeletVersion" || !text.is_empty() {
            field::set(node, &["status", "nodeInfo", field], text);
        }
    }

    let architecture = field::text_or_empty(node, &["metadata", "labels", well_known::ARCH]).to_owned();
    field::set(node, &["status", "nodeInfo", "architecture"], architecture);

    // Copy these labels to their `beta.` forms, by which older Helm charts still select nodes.
    for name in ["kubernetes.io/os", well_known::ARCH] {
        if let Some(value) = field::get(node, &["metadata", "labels", name]).cloned() {
            field::set(node, &["metadata", "labels", &format!("beta.{name}")], value);
        }
    }
}

fn apply_features(features: Option<&NodeFeatures>, node: &mut Value) {
    let handlers = features.into_iter().flat_map(|features| &features.runtime_handlers).map(|it| {
        json!({"name": it.name, "features": {"recursiveReadOnlyMounts": it.recursive_read_only_mounts, "userNamespaces": it.user_namespaces}})
    });

    for (name, value) in [
        ("declaredFeatures", features.map(|features| json!(features.declared))),
        ("features", features.map(|features| json!({"supplementalGroupsPolicy": features.supplemental_groups_policy}))),
        ("runtimeHandlers", Some(handlers.collect())),
    ] {
        field::set_or_remove(node, &["status", name], value.filter(|value| *value != json!([])));
    }
}

impl SystemReport {
    pub(super) fn check(&self) -> Result<(), Problem> {
        for (field, value) in [("features", json!(self.features)), ("images", json!(self.images))] {
            let bytes = value.to_string().len();
            if bytes > LIST_BYTES_MAX {
                let range = format!("at most {LIST_BYTES_MAX} bytes");
                return Err(refuse::invalid(field, format!("{field} must have {range}"), &[&range], bytes));
            }
        }

        for (field, _, text) in self.software.iter().flat_map(software_fields) {
            if text.chars().count() > SOFTWARE_CHARACTERS_MAX || text.chars().any(char::is_control) {
                let range = format!("at most {SOFTWARE_CHARACTERS_MAX} printable characters");
                return Err(refuse::invalid(field, format!("{field} must have {range}"), &[&range], clip(text)));
            }
        }

        if let Some(NodeNetwork { bridge_name, dns_port, egress_limit_mbit }) = &self.network {
            check_length("network.bridge_name", bridge_name, 15)?;
            in_range("network.dns_port", *dns_port, 1, 65_535)?;
            in_range("network.egress_limit_mbit", *egress_limit_mbit, 0, u32::MAX.into())?;
        }

        Ok(())
    }

    pub(super) fn apply(&self, node: &mut Value, now: &str) {
        if let Some(software) = &self.software {
            apply_software(software, node);
        }
        if self.software.is_some() || self.features.is_some() {
            apply_features(self.features.as_ref(), node);
        }
        if self.images.is_some() || (self.software.is_some() && self.features.is_none()) {
            let images =
                self.images.iter().flatten().map(|image| json!({"names": image.names, "sizeBytes": image.size_bytes}));
            field::set_or_remove(node, &["status", "images"], Some(images.collect()).filter(|all| *all != json!([])));
        }

        self.apply_pressure(node, now);
        self.apply_network(node);
    }

    fn apply_pressure(&self, node: &mut Value, now: &str) {
        for (pressure, kind, [if_true, if_false]) in CONDITIONS {
            let (status, (reason, message)) = match &self.pressure {
                Some(reported) if reported.contains(&pressure) => ("True", if_true),
                Some(_) => ("False", if_false),
                None => {
                    if self.software.is_some() {
                        condition::remove(node, kind);
                    }
                    continue;
                }
            };

            if condition::get(node, kind).is_none_or(|known| known["status"] != status) {
                let new = json!({"type": kind, "status": status, "reason": reason, "message": message,
                    "lastHeartbeatTime": now, "lastTransitionTime": now});
                condition::set(node, new);
            }
        }
    }

    fn apply_network(&self, node: &mut Value) {
        let annotation = |name| ["metadata", "annotations", name];
        if let Some(network) = &self.network {
            let known = serde_json::from_str(field::text_or_empty(node, &annotation(well_known::ALLOCATION)));
            let settings = NetworkSettings {
                bridge_name: network.bridge_name.clone(),
                dns_port: network.dns_port.unsigned_abs(),
                egress_limit_mbit: network.egress_limit_mbit.unsigned_abs(),
                ..known.unwrap_or_default()
            };
            field::set(node, &annotation(well_known::ALLOCATION), json!(settings).to_string());
            field::set(node, &annotation(well_known::POD_NETWORK), "true");
        } else if self.software.is_some() {
            field::remove(node, &annotation(well_known::POD_NETWORK));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_what_its_present_runtime_reports() {
        let mut node = json!({"metadata": {"annotations": {well_known::ALLOCATION: r#"{"allocated_at": 7}"#}}});
        let software = || Some(SystemInfo { os_image: "Debian".into(), ..SystemInfo::default() });
        let network = Some(NodeNetwork { bridge_name: "pods0".into(), dns_port: 53, egress_limit_mbit: 50 });

        SystemReport { software: software(), pressure: Some(Vec::new()), network, ..SystemReport::default() }
            .apply(&mut node, "t1");
        SystemReport { pressure: Some(vec![Pressure::Disk]), ..SystemReport::default() }.apply(&mut node, "t2");
        SystemReport::default().apply(&mut node, "t3");

        let conditions = field::items(&node, &["status", "conditions"]).iter();
        assert_eq!(
            conditions.map(|it| json!([it["type"], it["status"], it["lastTransitionTime"]])).collect::<Value>(),
            json!([["MemoryPressure", "False", "t1"], ["DiskPressure", "True", "t2"], ["PIDPressure", "False", "t1"]])
        );
        assert_eq!(node["status"]["nodeInfo"]["osImage"], "Debian");
        assert_eq!(node["metadata"]["annotations"][well_known::POD_NETWORK], "true");
        let settings = field::text_or_empty(&node, &["metadata", "annotations", well_known::ALLOCATION]);
        assert_eq!(
            serde_json::from_str::<Value>(settings).unwrap(),
            json!({"bridge_name": "pods0", "dns_port": 53, "egress_limit_mbit": 50, "allocated_at": 7})
        );

        SystemReport { software: software(), ..SystemReport::default() }.apply(&mut node, "t4");
        assert_eq!(node["status"]["conditions"], Value::Null);
        assert_eq!(node["metadata"]["annotations"][well_known::POD_NETWORK], Value::Null);
    }
}
