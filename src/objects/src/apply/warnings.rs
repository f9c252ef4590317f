//! Warnings about list items with the same key. Such an object is valid, but a later apply may merge them into one.

use std::collections::{HashMap, HashSet};

use quilt_values::field;
use serde_json::Value;

use crate::kinds::Kind;
use crate::rules::hooks::CONTAINER_LISTS;

/// Maximum number of warnings for one object.
const MAX_WARNINGS: usize = 20;
/// Maximum number of definitions of one port that each further one is compared with.
const MAX_COMPARED: usize = 4;

/// Returns the path of the Pod spec in objects of `kind`.
fn pod_spec(kind: &Kind) -> Option<&'static [&'static str]> {
    Some(match (&*kind.group, &*kind.kind) {
        ("", "Pod") => &["spec"],
        ("", "PodTemplate") => &["template", "spec"],
        ("", "ReplicationController")
        | ("apps", "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet")
        | ("batch", "Job") => &["spec", "template", "spec"],
        ("batch", "CronJob") => &["spec", "jobTemplate", "spec", "template", "spec"],
        _ => return None,
    })
}

/// Returns one warning, worded as in Kubernetes, for each environment variable and port that is defined again.
#[must_use]
pub fn warnings(kind: &Kind, object: &Value) -> Vec<String> {
    let Some(at) = pod_spec(kind) else { return Vec::new() };

    let mut warnings = Vec::new();
    let mut ports: HashMap<(i64, &str), Vec<(String, &Value)>> = HashMap::new();
    for list in CONTAINER_LISTS {
        let containers = field::get(object, at).map(|spec| field::items(spec, &[list])).unwrap_or_default();
        for (index, container) in containers.iter().enumerate() {
            let path = format!("{}.{list}[{index}]", at.join("."));
            warn_about_variables(container, &path, &mut warnings);

            for (index, port) in field::items(container, &["ports"]).iter().enumerate() {
                let path = format!("{path}.ports[{index}]");
                let protocol = field::text(port, &["protocol"]).unwrap_or("TCP");
                let same = ports.entry((field::int(port, &["containerPort"]).unwrap_or(0), protocol)).or_default();
                for (other, definition) in &*same {
                    if let Some(problem) = clash(port, definition) {
                        warnings.push(format!("{path}: {problem} port definition with {other}"));
                    }
                }
                if same.len() < MAX_COMPARED {
                    same.push((path, port));
                }
            }
        }
    }

    warnings.truncate(MAX_WARNINGS);
    warnings
}

fn warn_about_variables(container: &Value, path: &str, warnings: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (index, variable) in field::items(container, &["env"]).iter().enumerate() {
        let name = field::text_or_empty(variable, &["name"]);
        let value = field::text_or_empty(variable, &["value"]);
        let reference = format!("$({name})");
        // Do not warn about a definition such as `X=$(X)-more`, which builds on the earlier value.
        let extends = variable.get("valueFrom").is_none() && value != reference && value.contains(&reference);
        let is_first = seen.insert(name);
        if !is_first && !extends {
            warnings.push(format!(
                "{path}.env[{index}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
}

/// Returns the word for how two definitions of the same container port conflict, or `None` if they do not.
fn clash(one: &Value, other: &Value) -> Option<&'static str> {
    let host = |port| (field::text_or_empty(port, &["hostIP"]), field::int(port, &["hostPort"]).unwrap_or(0));
    let (ip, port) = host(one);
    let (other_ip, other_port) = host(other);

    if (ip, port) == (other_ip, other_port) {
        Some("duplicate")
    } else if port == 0 || other_port == 0 {
        Some("overlapping")
    } else if port == other_port && ip.is_empty() != other_ip.is_empty() {
        Some("dangerously ambiguous")
    } else {
        None
    }
}
