//! [`NodeReport`]: validates what an agent reports about its node, at registration and in heartbeats, and writes it
//! into the Kubernetes Node object.
//!
//! - `labels`: labels and taints.
//! - `resources`: capacity, allocatable resources and devices.
//! - `system`: software versions, pressure conditions and network settings.
//! - `usage`: the measured use of CPU and memory.
//! - `hosts`: detects two hosts that act as the same node.

pub(crate) mod hosts;
pub(crate) mod labels;
pub(crate) mod resources;
mod system;
pub(crate) mod usage;

use std::net::IpAddr;

use quilt_api_types::agents::{self, GpuReport};
use quilt_api_types::nodes::NodeState;
use quilt_api_types::{Strings, field};
use quilt_kube_api::http::problem::Problem;
use quilt_proto::usage::NodeUsage;
use quilt_values::event::NETWORK_UNAVAILABLE;
use quilt_values::{condition, field, names, well_known};
use serde::Deserialize;
use serde_json::{Value, json};

use self::labels::Reach;
use self::resources::ResourceReport;
use self::system::SystemReport;
use super::view::node as view;
use crate::request::fields::{Faults, in_range};
use crate::response::refuse::{self, clip};

/// The maximum size of a reported value that is stored as an annotation. All such values together stay below the 256
/// KiB that Kubernetes allows for the annotations of an object.
const FACT_BYTES_MAX: usize = 48 << 10;
/// The maximum size of an agent's version.
const VERSION_BYTES_MAX: usize = 1 << 10;
/// The path of the annotation with the external address that the agent has reported last.
const REPORTED_ADDRESS: [&str; 3] = ["metadata", "annotations", "quilt.sh/reported-address"];

/// The fields of one report; `None` keeps the old value.
#[derive(Debug, Default)]
pub(crate) struct NodeReport {
    public_ip: Option<String>,
    private_ip: Option<String>,
    agent_version: Option<String>,
    labels: Option<Strings>,
    taints: Option<Vec<Value>>,
    gpu_devices: Option<Vec<GpuReport>>,
    gpu_runtime: Option<Value>,
    vmm_runtime: Option<Value>,
    resources: ResourceReport,
    kubelet_port: Option<i64>,
    kubelet_cert_sha256: Option<String>,
    system: SystemReport,
    /// The measured use of CPU and memory. It does not change the Node.
    pub(crate) measured: Option<NodeUsage>,
}

impl NodeReport {
    /// Converts the report from a request. Parses the string fields that contain JSON, and checks the metrics.
    ///
    /// # Errors
    /// 400 for a string with invalid JSON, and 422 with all `faults` of the request.
    pub(crate) fn read(sent: agents::NodeReport, mut faults: Faults) -> Result<Self, Problem> {
        use agents::NodeReport as Sent;

        let strings = |value: &Value| Strings::deserialize(value).ok();
        let labels =
            faults.json_text(field!(Sent.labels_json), sent.labels_json.as_deref(), "object of strings", strings)?;
        let expected = "array of {key, value, effect}";
        let taints = faults.json_text(field!(Sent.taints_json), sent.taints_json.as_deref(), expected, parse_taints)?;

        let measured = sent.metrics.map(usage::check);
        if measured == Some(None) {
            faults.add(usage::METRICS, "NodeUsage", "object");
        }
        faults.finish()?;

        let not_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        Ok(Self {
            // An agent that describes its whole node (it sends `system`) withdraws its public address by sending an
            // empty one.
            public_ip: sent.public_ip.filter(|address| !address.is_empty() || sent.system.is_some()),
            private_ip: not_empty(sent.private_ip),
            agent_version: not_empty(sent.agent_version),
            labels: sent.labels.or(labels),
            taints,
            gpu_devices: sent.gpu_devices,
            gpu_runtime: sent.gpu_runtime.map(Value::Object),
            vmm_runtime: sent.vmm_runtime.map(Value::Object),
            resources: ResourceReport { capacity: sent.capacity, allocatable: sent.allocatable, devices: sent.devices },
            kubelet_port: sent.kubelet_port,
            kubelet_cert_sha256: sent.kubelet_cert_sha256,
            system: SystemReport {
                software: sent.system,
                pressure: sent.pressure,
                network: sent.network,
                features: sent.features,
                images: sent.images,
            },
            measured: measured.flatten(),
        })
    }

    /// Validates the values.
    ///
    /// # Errors
    /// 400 with the invalid field.
    pub(crate) fn check(&self) -> Result<(), Problem> {
        for (field, address) in [("public_ip", &self.public_ip), ("private_ip", &self.private_ip)] {
            if let Some(address) = address
                && !address.is_empty()
                && address.parse::<IpAddr>().is_err()
            {
                let expected = ["an IP address"];
                let message = format!("{field} must be an IP address");
                return Err(refuse::invalid(field, message, &expected, clip(address)));
            }
        }

        if let Some(port) = self.kubelet_port {
            in_range("kubelet_port", port, 1, 65_535)?;
        }
        if let Some(digest) = &self.kubelet_cert_sha256
            && !(digest.len() == 64 && digest.bytes().all(|byte| byte.is_ascii_hexdigit()))
        {
            let message = "kubelet_cert_sha256 must be 64 hexadecimal digits";
            return Err(refuse::invalid("kubelet_cert_sha256", message, &["64 hexadecimal digits"], clip(digest)));
        }

        self.system.check()?;
        self.check_taints()?;
        self.check_devices()?;
        self.resources.check()?;

        self.check_sizes()
    }

    /// Checks the sizes of the values that are stored as annotations.
    fn check_sizes(&self) -> Result<(), Problem> {
        let version_bytes = self.agent_version.as_ref().map_or(0, String::len);
        let facts = [
            ("labels", self.labels.as_ref().map_or(0, |labels| json!(labels).to_string().len())),
            ("taints_json", self.taints.as_ref().map_or(0, |taints| json!(taints).to_string().len())),
            ("gpu_devices", self.gpu_devices.as_ref().map_or(0, |devices| json!(devices).to_string().len())),
            ("gpu_runtime", self.gpu_runtime.as_ref().map_or(0, |runtime| runtime.to_string().len())),
            ("vmm_runtime", self.vmm_runtime.as_ref().map_or(0, |runtime| runtime.to_string().len())),
        ];
        let facts = facts.map(|(field, bytes)| (field, bytes, FACT_BYTES_MAX));

        for (field, bytes, most) in facts.into_iter().chain([("agent_version", version_bytes, VERSION_BYTES_MAX)]) {
            if bytes > most {
                let range = format!("at most {most} bytes");
                return Err(refuse::invalid(field, format!("{field} must have {range}"), &[&range], bytes));
            }
        }
        Ok(())
    }

    fn check_taints(&self) -> Result<(), Problem> {
        const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
        for taint in self.taints.iter().flatten() {
            let key = field::text_or_empty(taint, &["key"]);
            let value = field::text_or_empty(taint, &["value"]);
            let effect = field::text_or_empty(taint, &["effect"]);
            if !EFFECTS.contains(&effect) {
                let message = format!("taint effect must be one of {}", EFFECTS.join(", "));
                return Err(refuse::invalid("taints_json", message, &EFFECTS, clip(effect)));
            }
            if !names::qualified_name(key).is_empty() || key.starts_with(well_known::PREFIX) {
                let message = "taint key must be a valid Kubernetes label name that does not begin with quilt.sh/";
                return Err(refuse::invalid("taints_json", message, &["a label name"], clip(key)));
            }
            if !names::label_value(value).is_empty() {
                let message = "taint value must be a valid Kubernetes label value";
                return Err(refuse::invalid("taints_json", message, &["a label value"], clip(value)));
            }
        }
        Ok(())
    }

    fn check_devices(&self) -> Result<(), Problem> {
        let mut seen = std::collections::BTreeSet::new();
        for device in self.gpu_devices.iter().flatten() {
            let id = device.gpu.id.as_str();
            let is_valid = !id.is_empty() && seen.insert(id);
            if !is_valid {
                let message =
                    if id.is_empty() { "gpu_devices: id must not be empty" } else { "gpu_devices: id is repeated" };
                return Err(refuse::invalid("gpu_devices", message, &["distinct ids"], clip(id)));
            }
        }
        Ok(())
    }

    /// Applies the report to the Node.
    pub(crate) fn apply(&self, node: &mut Value, reach: Reach, now: &str) {
        self.apply_addresses(node);

        if let Some(sent) = &self.labels {
            labels::apply_labels(sent, node, reach);
        }
        if let Some(sent) = &self.taints {
            labels::apply_taints(sent, node, reach);
        }

        self.resources.apply(node, self.gpu_devices.as_ref().map(Vec::len), self.system.software.is_some());
        if let Some(version) = &self.agent_version {
            field::set(node, &["status", "nodeInfo", "kubeletVersion"], version.as_str());
        }
        self.system.apply(node, now);

        let mut annotate = |name: &str, value: Option<String>| {
            if let Some(value) = value {
                field::set(node, &["metadata", "annotations", name], value);
            }
        };
        annotate(well_known::AGENT_VERSION, self.agent_version.clone());
        annotate(well_known::GPU_INVENTORY, self.gpu_devices.as_ref().map(|devices| json!(devices).to_string()));
        annotate(well_known::GPU_RUNTIME, self.gpu_runtime.as_ref().map(Value::to_string));
        annotate(well_known::VMM_RUNTIME, self.vmm_runtime.as_ref().map(Value::to_string));
        annotate(
            well_known::KUBELET_CERT_SHA256,
            self.kubelet_cert_sha256.as_ref().map(|digest| digest.to_ascii_lowercase()),
        );

        if let Some(port) = self.kubelet_port {
            field::set(node, &["status", "daemonEndpoints", "kubeletEndpoint"], json!({"Port": port}));
        }
    }

    fn apply_addresses(&self, node: &mut Value) {
        if self.private_ip.is_none() && self.public_ip.is_none() {
            return;
        }

        // An empty `public_ip` removes the Node's external address only if the agent itself has set that address.
        let is_own = field::text(node, &REPORTED_ADDRESS) == view::address(node, "ExternalIP");
        let public_ip = self.public_ip.clone().filter(|address| is_own || !address.is_empty());
        if let Some(address) = &self.public_ip
            && self.system.software.is_some()
        {
            field::set_or_remove(node, &REPORTED_ADDRESS, (!address.is_empty()).then(|| json!(address)));
        }

        let kept = |new: &Option<String>, kind| new.clone().or_else(|| view::address(node, kind).map(str::to_owned));
        let found = [
            ("InternalIP", kept(&self.private_ip, "InternalIP")),
            ("ExternalIP", kept(&public_ip, "ExternalIP").filter(|address| !address.is_empty())),
            ("Hostname", kept(&None, "Hostname")),
        ];
        let addresses: Vec<Value> = found
            .into_iter()
            .filter_map(|(kind, address)| address.map(|address| json!({"type": kind, "address": address})))
            .collect();
        field::set(node, &["status", "addresses"], addresses);
    }

    /// Returns a reported label that no node may give itself. Labels that `node` has already, or had from an earlier
    /// report, are not returned.
    pub(crate) fn restricted_label(&self, node: &Value) -> Option<&str> {
        labels::restricted(self.labels.as_ref()?, node)
    }
}

/// Parses a list of `{key, value, effect}` into the taints of a Node. Returns `None` if any is malformed.
fn parse_taints(value: &Value) -> Option<Vec<Value>> {
    value.as_array()?.iter().map(parse_taint).collect()
}

fn parse_taint(value: &Value) -> Option<Value> {
    let taint = value.as_object()?;
    let key = taint.get("key")?.as_str()?;
    let effect = taint.get("effect")?.as_str()?;
    let value = match taint.get("value") {
        None | Some(Value::Null) => "",
        Some(value) => value.as_str()?,
    };

    Some(if value.is_empty() {
        json!({"key": key, "effect": effect})
    } else {
        json!({"key": key, "value": value, "effect": effect})
    })
}

/// Parses the state in a heartbeat.
///
/// # Errors
/// 400 for an unknown state.
pub(crate) fn parse_state(word: &str) -> Result<NodeState, Problem> {
    NodeState::parse(word).ok_or_else(|| {
        let problem = refuse::unknown_word("state", NodeState::NAMES, word);
        if word == "deleted" { problem.hint("deregister the node to delete it") } else { problem }
    })
}

/// Applies a reported state to the Node. `draining` remains until the node is uncordoned.
pub(crate) fn apply_state(state: NodeState, node: &mut Value, now: &str) {
    // While a node drains, the annotation keeps the last reported state other than `draining`. That state applies again
    // after the uncordon.
    let remembered = match state {
        NodeState::Draining => {
            drain(node, now);
            let last = node["metadata"]["annotations"][well_known::REPORTED_STATE].as_str();
            last.and_then(NodeState::parse).unwrap_or(NodeState::Ready)
        }
        reported => reported,
    };

    field::set(node, &["metadata", "annotations", well_known::REPORTED_STATE], remembered.name());
    match remembered {
        NodeState::Ready => {
            set_ready(node, "True", "AgentReady", "the agent reports ready", now);
            // Remove these taints now, although the node controller would do so a moment later, because a node that is
            // shown as ready must accept Pods at once.
            remove_taints(node, [well_known::TAINT_NOT_READY, well_known::TAINT_UNREACHABLE]);
        }
        NodeState::Registered => {
            set_ready(node, "False", "NodeRegistered", "the agent has registered, but is not ready yet", now);
        }
        NodeState::NotReady | NodeState::Draining => {
            set_ready(node, "False", "AgentNotReady", "the agent reports not_ready", now);
        }
    }
}

/// Sets the condition `NetworkUnavailable`. A Node that has never had a problem does not get the condition.
pub(crate) fn apply_network_problem(problem: Option<&str>, node: &mut Value, now: &str) {
    const BROKEN: &str = "PodNetworkBroken";
    let known = condition::get(node, NETWORK_UNAVAILABLE).filter(|known| known["reason"] == BROKEN);
    if known.and_then(|known| known["message"].as_str()) == problem {
        return;
    }

    let (status, reason, message) =
        problem.map_or(("False", "PodNetworkReady", "the network of pods works"), |problem| ("True", BROKEN, problem));
    let new = json!({"type": NETWORK_UNAVAILABLE, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now});
    condition::set(node, new);
}

/// Cordons the Node and taints it as draining.
pub(crate) fn drain(node: &mut Value, now: &str) {
    field::set(node, &["spec", "unschedulable"], true);
    if !field::items(node, &["spec", "taints"]).iter().any(|taint| taint["key"] == well_known::TAINT_DRAINING) {
        let taint = json!({"key": well_known::TAINT_DRAINING, "effect": "NoSchedule", "timeAdded": now});
        field::push(node, &["spec", "taints"], taint);
    }
}

/// Ends a drain or a cordon.
pub(crate) fn uncordon(node: &mut Value) {
    field::remove(node, &["spec", "unschedulable"]);
    remove_taints(node, [well_known::TAINT_DRAINING, well_known::TAINT_UNSCHEDULABLE]);
}

fn remove_taints(node: &mut Value, keys: [&str; 2]) {
    field::retain(node, &["spec", "taints"], |taint| !keys.contains(&field::text_or_empty(taint, &["key"])));
}

/// Sets the condition `Ready`. Changes nothing if the condition has this status and reason already, and has a
/// `lastHeartbeatTime`.
pub(crate) fn set_ready(node: &mut Value, status: &str, reason: &str, message: &str, now: &str) {
    if let Some(ready) = condition::get(node, "Ready")
        && ready["status"] == status
        && ready["reason"] == reason
        && ready["lastHeartbeatTime"].is_string()
    {
        return;
    }

    let ready = json!({"type": "Ready", "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now});
    condition::set(node, ready);
}

/// Sets the time of the last heartbeat in the condition `Ready`.
pub(crate) fn note_heartbeat(node: &mut Value, now: &str) {
    if let Some(ready) = condition::get_mut(node, "Ready") {
        ready["lastHeartbeatTime"] = json!(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_unchecked(body: &Value) -> NodeReport {
        let mut body = body.as_object().expect("object").clone();
        body.insert("state".into(), json!("ready"));
        let (agents::Heartbeat { report, .. }, faults) =
            crate::request::fields::read_with_faults(&body).expect("a heartbeat");
        NodeReport::read(report, faults).expect("JSON and types")
    }

    fn read(body: &Value) -> NodeReport {
        let report = read_unchecked(body);
        report.check().expect("ranges");
        report
    }

    /// Valid reported labels become labels of the Node. A later report replaces only reported labels.
    #[test]
    fn reported_labels_are_replaced() {
        let mut node = json!({"metadata": {"labels": {"mine": "1", "quilt.sh/agent": "true"}}});

        read(&json!({"labels": {"zone": "a", "not a label": "x", "quilt.sh/agent": "false"}})).apply(
            &mut node,
            Reach::Own,
            "t",
        );
        assert_eq!(node["metadata"]["labels"], json!({"mine": "1", "quilt.sh/agent": "true", "zone": "a"}));

        read(&json!({"labels": {}})).apply(&mut node, Reach::Own, "t");
        assert_eq!(node["metadata"]["labels"], json!({"mine": "1", "quilt.sh/agent": "true"}));
        assert_eq!(node["metadata"]["annotations"][well_known::LABELS], "{}");
    }

    /// Repeating a report changes nothing. Null and absent fields keep the old values.
    #[test]
    fn an_unchanged_report_changes_nothing() {
        let mut node = json!({"metadata": {}, "spec": {}, "status": {}});
        let report = json!({"private_ip": "10.0.0.1", "labels": {"a": "b"}, "capacity": {"cpu": "4"}, "kubelet_port": 1,
            "taints_json": "[{\"key\":\"k\",\"effect\":\"NoSchedule\"}]", "gpu_devices": [{"id": "g0"}],
            "system": {"os_image": "Debian"}, "pressure": ["disk"],
            "network": {"bridge_name": "b", "dns_port": 53, "egress_limit_mbit": 0}});

        read(&report).apply(&mut node, Reach::Own, "t");
        apply_state(NodeState::Ready, &mut node, "2026-01-01T00:00:00Z");
        let before = node.clone();

        read(&report).apply(&mut node, Reach::Own, "later");
        read(&json!({"labels": null, "private_ip": ""})).apply(&mut node, Reach::Own, "t");
        apply_state(NodeState::Ready, &mut node, "2026-01-01T00:00:10Z");

        assert_eq!(node, before);
        assert_eq!(node["status"]["capacity"], json!({"cpu": "4", "quilt.sh/gpu": "1"}));
    }

    /// The write that makes a node ready also removes its not-ready and unreachable taints, so the node takes Pods at
    /// once.
    #[test]
    fn a_ready_node_loses_the_taints_of_its_state() {
        let taints = [well_known::TAINT_NOT_READY, "own", well_known::TAINT_UNREACHABLE].map(|key| json!({"key": key}));
        let mut node = json!({"spec": {"taints": taints}});

        apply_state(NodeState::NotReady, &mut node, "t");
        assert_eq!(node["spec"]["taints"], json!(taints));

        apply_state(NodeState::Ready, &mut node, "t");
        assert_eq!(node["spec"]["taints"], json!([{"key": "own"}]));
    }

    /// A node stays draining until it is uncordoned, and then has the state that was reported last.
    #[test]
    fn draining_ends_with_uncordon() {
        let mut node = json!({});

        apply_state(NodeState::Ready, &mut node, "t");
        apply_state(NodeState::Draining, &mut node, "t");
        assert_eq!(view::state(&node).name(), "draining");

        apply_state(NodeState::NotReady, &mut node, "t");
        assert_eq!(view::state(&node).name(), "draining");

        let mut by_kubectl = node.clone();
        by_kubectl["spec"]["unschedulable"] = json!(false);
        assert_eq!(view::state(&by_kubectl).name(), "not_ready");

        field::push(&mut node, &["spec", "taints"], json!({"key": "own", "effect": "NoSchedule"}));
        uncordon(&mut node);
        assert_eq!(view::state(&node).name(), "not_ready");
        assert_eq!(node["spec"], json!({"taints": [{"key": "own", "effect": "NoSchedule"}]}));
    }

    #[test]
    fn invalid_reports_are_refused() {
        assert!(parse_state("deleted").is_err());
        for bad in [
            json!({"public_ip": "nowhere"}),
            json!({"kubelet_port": 0}),
            json!({"gpu_devices": [{"id": "a"}, {"id": "a"}]}),
            json!({"taints_json": "[{\"key\":\"k\",\"effect\":\"Never\"}]"}),
            json!({"capacity": {"cpu": "many"}}),
            json!({"capacity": {"gold": "1"}}),
            json!({"system": {"os_image": "x".repeat(257)}}),
            json!({"system": {"kernel_version": "6\u{1b}[2J"}}),
            json!({"network": {"bridge_name": "", "dns_port": 53, "egress_limit_mbit": 0}}),
            json!({"network": {"bridge_name": "b", "dns_port": 0, "egress_limit_mbit": 0}}),
            json!({"network": {"bridge_name": "b", "dns_port": 53, "egress_limit_mbit": -1}}),
        ] {
            assert!(read_unchecked(&bad).check().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_agent_takes_back_only_its_own_external_address() {
        let mut node = json!({"status": {"addresses": [{"type": "ExternalIP", "address": "192.0.2.1"}]}});
        for (sent, expected) in [("", Some("192.0.2.1")), ("192.0.2.2", Some("192.0.2.2")), ("", None)] {
            let system = SystemReport { software: Some(agents::SystemInfo::default()), ..SystemReport::default() };
            NodeReport { public_ip: Some(sent.to_owned()), system, ..NodeReport::default() }.apply_addresses(&mut node);
            assert_eq!(view::address(&node, "ExternalIP"), expected);
        }
    }
}
