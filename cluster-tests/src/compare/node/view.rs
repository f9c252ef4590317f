//! [`View`]: what a user sees of a Pod, as lines without what differs from run to run.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::compare::types::text;

pub(super) type View = BTreeSet<String>;

/// What depends on the time, on the machine, or on the node's own directory.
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

/// `names` has the node's own values, each with what stands for it.
pub(super) fn describe(pod: &Value, events: &[Value], trace: &Path, names: &[(String, &str)]) -> View {
    let mut lines = Vec::new();
    let mut status = pod["status"].clone();
    for list in ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"] {
        for container in status.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            if events.iter().any(|event| {
                text(&event["message"]).contains(&format!("failed container {} ", text(&container["name"])))
            }) {
                container["restartCount"] = "some".into();
            }
        }
    }
    flatten("", &status, &mut lines);
    let current = format!("observedGeneration {}", pod["metadata"]["generation"]);
    for line in &mut lines {
        *line = line.replace(&current, "observedGeneration CURRENT");
    }
    if pod["metadata"]["deletionGracePeriodSeconds"] == 0 {
        lines.push(DELETED.to_owned());
    }
    for event in events {
        let [kind, reason, message] = ["type", "reason", "message"].map(|field| text(&event[field]));
        lines.push(format!("event {kind} {reason} {}: {message}", text(&event["involvedObject"]["fieldPath"])));
    }
    for file in std::fs::read_dir(trace).into_iter().flatten().flatten() {
        let name = file.file_name().display().to_string();
        let content = std::fs::read_to_string(file.path()).unwrap_or_default();
        if let Some(container) = name.strip_suffix(".view") {
            lines.extend(content.lines().map(|line| format!("in {container}: {line}")));
        } else if name.ends_with("journal") && !content.is_empty() {
            lines.push(format!("{name}: {}", content.trim_end().replace('\n', ", ")));
        }
    }
    let own = [(text(&pod["metadata"]["uid"]), "UID"), (text(&pod["status"]["podIP"]), "POD_ADDRESS")];
    let names =
        names.iter().map(|(value, name)| (value.as_str(), *name)).chain(own).filter(|(value, _)| !value.is_empty());
    let mut all = lines.iter().map(|line| line.replace('\n', r"\n")).collect::<Vec<_>>().join("\n");
    all = names.fold(all, |all, (value, name)| all.replace(value, name));
    all = VARYING.iter().fold(all, |all, (pattern, name)| pattern.replace_all(&all, *name).into_owned());
    let name = text(&pod["metadata"]["name"]);
    all.lines().map(|line| line.trim_end().replace(name, "POD")).collect()
}

/// The node has ended the Pod, and only its finalizer keeps it.
pub(super) const DELETED: &str = "is deleted";

/// Items of lists are named by their name or type. An empty value is the same as an absent one, as for typed clients.
fn flatten(path: &str, value: &Value, lines: &mut Vec<String>) {
    let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match value {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| flatten(&below(name), value, lines)),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                let key = ["mountPath", "type", "name"].into_iter().find(|key| item[key].is_string());
                let (mut item, name) =
                    (item.clone(), key.map_or_else(|| index.to_string(), |key| text(&item[key]).to_owned()));
                key.and_then(|key| item.as_object_mut()?.remove(key));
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

/// Whether the Pod is in a state that it would stay in, or return to.
pub(super) fn is_at_rest(view: &View) -> bool {
    let has = |part: &str| view.iter().any(|line| line.contains(part));
    let is_starting = |line: &String| {
        let name = line.split_once(".state.running").and_then(|(path, _)| path.rsplit('.').next());
        name.is_some_and(|name| !has(&format!("in {name}: ")))
    };
    let waits_for_a_reason = has("event Warning") || has("SchedulingGated") || has(".state.running");
    let is_looping = has("restartCount some") && !has("state.waiting.reason CrashLoopBackOff");
    has_ended(view) || waits_for_a_reason && !is_looping && !has("reason ErrImagePull") && !view.iter().any(is_starting)
}
