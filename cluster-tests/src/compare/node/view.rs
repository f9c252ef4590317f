//! [`View`]: what a user sees of a Pod, as a set of lines. It has the Pod's status, its Events, and what its containers
//! have recorded. Placeholders replace the values that differ from run to run or from node to node, so that two views
//! can be compared.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::compare::types::text;

pub(super) type View = BTreeSet<String>;

/// Patterns for the values that depend on the time, the machine or the node's data directory, each with its
/// replacement.
static VARYING: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let patterns = [
        (r"\d{4}-\d\d-\d\dT[\d:]+Z", "TIME"),
        (r"\.\.\d{4}_[\d_.]+", "..TIME"),
        (r"[0-9a-f]{64}", "HASH"),
        (r"kube-api-access-\w+", "kube-api-access"),
        (r"(nameserver) 10\.96\.0\.\d+", "$1 CLUSTER_DNS"),
        (r"10\.96\.0\.1\b", "API_ADDRESS"),
        (r"10\.(9[6-9]|10\d|11[01])\.\d+\.\d+", "SERVICE_ADDRESS"),
        (r"(line is: )\S+", "${1}CLUSTER_DNS"),
        (r"(back-off) \w+", "$1 DELAY"),
        (r" in [\dm.s]+ \(.*", " in DURATION"),
        (r#"(used|capacity): \d+"#, "$1: AMOUNT"),
        (r"/var/lib/(kubelet|quilt-agent)", "DATA_DIRECTORY"),
        (r"rpc error: code = \w+ desc = ", ""),
        (r"(failed to resolve reference).*", "$1"),
        (r"(?m)\\n$", ""),
        (r"[ \t]+", " "),
    ];
    patterns.into_iter().filter_map(|(pattern, name)| Some((Regex::new(pattern).ok()?, name))).collect()
});

/// Returns the view of a Pod. `trace` is the directory in which its containers write. `names` has the texts that are
/// particular to the node, each with its placeholder.
pub(super) fn describe(pod: &Value, events: &[Value], trace: &Path, names: &[(String, &str)]) -> View {
    let mut lines = describe_status(pod, events);

    if pod["metadata"]["deletionGracePeriodSeconds"] == 0 {
        lines.push(DELETED.to_owned());
    }
    for event in events {
        let [kind, reason, message] = ["type", "reason", "message"].map(|field| text(&event[field]));
        lines.push(format!("event {kind} {reason} {}: {message}", text(&event["involvedObject"]["fieldPath"])));
    }
    lines.extend(read_trace(trace));

    insert_placeholders(&lines, pod, names)
}

/// Returns a line for each value in the Pod's status.
fn describe_status(pod: &Value, events: &[Value]) -> Vec<String> {
    // The restart count of a container that is in back-off depends on the time.
    let mut status = pod["status"].clone();
    for list in ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"] {
        for container in status.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let back_off = format!("failed container {} ", text(&container["name"]));
            if events.iter().any(|event| text(&event["message"]).contains(&back_off)) {
                container["restartCount"] = "some".into();
            }
        }
    }

    let mut lines = Vec::new();
    flatten("", &status, &mut lines);

    let current = format!("observedGeneration {}", pod["metadata"]["generation"]);
    for line in &mut lines {
        *line = line.replace(&current, "observedGeneration CURRENT");
    }
    lines
}

/// Returns the lines that the containers have written into their directory: what each container sees, and the journals
/// in which containers note events such as signals.
fn read_trace(trace: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for file in std::fs::read_dir(trace).into_iter().flatten().flatten() {
        let name = file.file_name().display().to_string();
        let content = std::fs::read_to_string(file.path()).unwrap_or_default();

        if let Some(container) = name.strip_suffix(".view") {
            lines.extend(content.lines().map(|line| format!("in {container}: {line}")));
        } else if name.ends_with("journal") && !content.is_empty() {
            lines.push(format!("{name}: {}", content.trim_end().replace('\n', ", ")));
        }
    }
    lines
}

/// Replaces the values that differ between runs and between nodes with placeholders.
fn insert_placeholders(lines: &[String], pod: &Value, names: &[(String, &str)]) -> View {
    let mut all = lines.iter().map(|line| line.replace('\n', r"\n")).collect::<Vec<_>>().join("\n");

    let node_values = names.iter().map(|(value, name)| (value.as_str(), *name));
    let pod_values = [(text(&pod["metadata"]["uid"]), "UID"), (text(&pod["status"]["podIP"]), "POD_ADDRESS")];
    for (value, name) in node_values.chain(pod_values).filter(|(value, _)| !value.is_empty()) {
        all = all.replace(value, name);
    }
    for (pattern, name) in VARYING.iter() {
        all = pattern.replace_all(&all, *name).into_owned();
    }

    let name = text(&pod["metadata"]["name"]);
    all.lines().map(|line| line.trim_end().replace(name, "POD")).collect()
}

/// The line of a deleted Pod that the node has ended, and that only its finalizer still keeps.
pub(super) const DELETED: &str = "is deleted";

/// Adds a line `PATH VALUE` for each scalar inside a value. An item of a list is named by its mount path, type or name,
/// or else by its index. An empty string counts as absent, as it does for typed clients.
fn flatten(path: &str, value: &Value, lines: &mut Vec<String>) {
    let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };

    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                flatten(&below(name), value, lines);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                let key = ["mountPath", "type", "name"].into_iter().find(|key| item[key].is_string());
                let name = key.map_or_else(|| index.to_string(), |key| text(&item[key]).to_owned());

                // The name is now part of the path, so it needs no line of its own.
                let mut item = item.clone();
                if let Some(key) = key
                    && let Some(fields) = item.as_object_mut()
                {
                    fields.remove(key);
                }
                flatten(&below(&name), &item, lines);
            }
        }
        Value::Null => {}
        Value::String(text) if text.is_empty() => {}
        Value::String(text) => lines.push(format!("{path} {text}")),
        other => lines.push(format!("{path} {other}")),
    }
}

pub(super) fn has_ended(view: &View) -> bool {
    view.contains("phase Succeeded") || view.contains("phase Failed")
}

/// Returns whether the Pod is in a state that it would stay in, or keep returning to.
pub(super) fn is_at_rest(view: &View) -> bool {
    let has = |part: &str| view.iter().any(|line| line.contains(part));
    // A running container is still starting until it has written what it sees.
    let is_starting = |line: &String| {
        let name = line.split_once(".state.running").and_then(|(path, _)| path.rsplit('.').next());
        name.is_some_and(|name| !has(&format!("in {name}: ")))
    };

    let waits_for_a_reason = has("event Warning") || has("SchedulingGated") || has(".state.running");
    let is_looping = has("restartCount some") && !has("state.waiting.reason CrashLoopBackOff");
    let is_changing = is_looping || has("reason ErrImagePull") || view.iter().any(is_starting);
    has_ended(view) || (waits_for_a_reason && !is_changing)
}
