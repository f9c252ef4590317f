//! [`Normaliser`]: turns an object into flat fields that can be compared between quiltd and Kubernetes ("upstream"). It
//! replaces what is random: generated names, hashes, times, addresses, and the scheduler's choice among equally good
//! nodes (a *tie*). `$NS` stands for the namespace of the scenario.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::{Regex, RegexSet};
use serde_json::Value;

use super::certificate;
use super::facts::Fields;
use crate::cluster::text;

/// The length of the suffix that is appended to a `generateName`.
const SUFFIX_LENGTH: usize = 5;

/// The lists in which the order of the items has no meaning.
const UNORDERED: [&str; 9] =
    ["endpoints", "subsets", "addresses", "notReadyAddresses", "ports", "taints", "finalizers", "active", "volumes"];

/// Patterns of `KIND PATH=VALUE` for the fields that are not compared.
const OMITTED: &[&str] = &[
    // These fields follow from the name under which the object is compared, or they only count writes.
    r"^\w+ (apiVersion|kind|metadata\.(name|namespace|uid|creationTimestamp|generation))=",
    // These fields are prose.
    r"\.(message|kubernetes\.io/description)=",
    // Timing decides whether upstream writes the first annotation. It also decides which value quiltd gives to the
    // second, which upstream lacks.
    r"\.(endpoints\.kubernetes\.io/last-change-trigger-time|quilt\.sh/replica-index)=",
    // The comparison itself writes these fields.
    r"\.compare/|/region=\$NS$",
    r"^Pod status\.(containerStatuses|podIP|hostIP|startTime|conditions\.(Initialized|ContainersReady)\.)",
    r"^Node (metadata\.(labels|annotations)|spec\.podCIDR|status\.(capacity|allocatable|nodeInfo|daemonEndpoints|phase))",
    r"^Node status\.conditions\.\w+(\.last|\.reason=Scripted|Pressure\.status=False)",
    r"^CustomResourceDefinition spec\.",
    r"^CertificateSigningRequest (spec\.(request|username|uid|groups|extra)|status\.certificate=)",
    // These defaults would bloat the files that store upstream's results. Any other value is compared.
    r"\.(terminationMessagePath=/dev/termination-log|terminationMessagePolicy=File|imagePullPolicy=Always)$",
    r"\.(dnsPolicy=ClusterFirst|restartPolicy=Always|schedulerName=default-scheduler|terminationGracePeriodSeconds=30)$",
    r"\.(enableServiceLinks=true|preemptionPolicy=PreemptLowerPriority|priority=0|serviceAccount=default)$",
    r"\.(containers\.0\.name=main|uid=UID|lastTransitionTime=TIME|protocol=TCP)$",
];

static OMISSIONS: LazyLock<RegexSet> = LazyLock::new(|| RegexSet::new(OMITTED).expect("the patterns are valid"));

/// Patterns for random texts, each with its placeholder.
static RANDOM_TEXTS: LazyLock<[(Regex, &str); 5]> = LazyLock::new(|| {
    [
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
        (r"[0-9]{4}-[0-9-]{5}T[0-9:.]{8,}(Z|[+-][0-9:]{5})", "TIME"),
        (r"^10\.42\.250\.[0-9]+$", "IP"),
        (r"[0-9a-f]{64}", "?"),
        (r"(?s)^-----BEGIN CERTIFICATE.*", "CERTIFICATE"),
    ]
    .map(|(pattern, name)| (Regex::new(pattern).expect("the pattern is valid"), name))
});

/// An object in the form that is the same on both control planes.
#[derive(Debug)]
pub(super) struct NormalObject {
    pub name: String,
    /// All fields, which selectors can test.
    pub fields: Fields,
    /// The fields that are compared.
    pub compared: Fields,
}

#[derive(Debug, Default)]
pub(super) struct Normaliser {
    /// Whether the scenario leaves the scheduler no ties, so that the nodes of Pods are compared.
    pub compares_placement: bool,
    /// The placeholder for each generated word. A word is a part of a name between hyphens.
    aliases: BTreeMap<String, String>,
    /// The hashes or times that have followed each owner's name in the names of its ReplicaSets, revisions or Jobs.
    revisions: BTreeMap<String, BTreeSet<String>>,
}

impl Normaliser {
    /// Notes the generated word in the name of an object that a controller has created, and returns it.
    pub(super) fn learn_name(&mut self, kind: &str, metadata: &Value) -> Option<String> {
        let name = metadata["name"].as_str()?;
        let (owner, word) = name.rsplit_once('-').unwrap_or(("", name));
        let has_suffix = metadata["generateName"]
            .as_str()
            .is_some_and(|prefix| name.len() == prefix.len().min(63 - SUFFIX_LENGTH) + SUFFIX_LENGTH);

        let alias = if matches!(kind, "ReplicaSet" | "ControllerRevision" | "Job") && !owner.is_empty() {
            let revisions = self.revisions.entry(owner.to_owned()).or_default();
            revisions.insert(word.to_owned());
            format!("r{}", revisions.len())
        } else if has_suffix {
            format!("{}?", word.get(..word.len().checked_sub(SUFFIX_LENGTH)?)?)
        } else if kind == "EndpointSlice" {
            "?".to_owned()
        } else {
            return None;
        };

        self.aliases.entry(word.to_owned()).or_insert(alias);
        Some(word.to_owned())
    }

    /// Replaces the random parts and the generated words of a text with their placeholders.
    pub(super) fn normalise_text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        // Skip the patterns for short texts, since none matches fewer characters than such an IP address has.
        if text.len() > "10.42.250.".len() {
            for (pattern, name) in RANDOM_TEXTS.iter() {
                if pattern.is_match(&text) {
                    text = pattern.replace_all(&text, *name).into_owned();
                }
            }
        }

        let words: Vec<&str> =
            text.split('-').map(|word| self.aliases.get(word).map_or(word, String::as_str)).collect();
        words.join("-")
    }

    /// Returns the name by which reports and selectors refer to the object with this metadata or reference.
    pub(super) fn normalise_name(&self, kind: &str, metadata: &Value) -> String {
        let name = self.normalise_text(&text(&metadata["name"]));
        match metadata["namespace"].as_str() {
            _ if kind == "Node" => name.trim_start_matches("$NS-").to_owned(),
            None | Some("" | "$NS") => name,
            Some(namespace) => format!("{namespace}/{name}"),
        }
    }

    pub(super) fn normalise(&self, kind: &str, object: &Value) -> NormalObject {
        let mut all = Vec::new();
        self.flatten("", "", object, &mut all);
        if kind == certificate::KIND {
            self.flatten("status.certificate", "", &certificate::describe_issued(object), &mut all);
        }

        let has_tie = !self.compares_placement && object["metadata"]["ownerReferences"][0]["kind"] != "DaemonSet";
        let generation = object["metadata"]["generation"].to_string();
        let mut compared = Fields::new();
        for (path, value) in &all {
            if OMISSIONS.is_match(&format!("{kind} {path}={value}")) {
                continue;
            }
            let value = match path.rsplit('.').next().unwrap_or_default() {
                "nodeName" | "nominatedNodeName" | "io/selected-node" if has_tie => "NODE",
                "io/zone" if has_tie && kind == "Pod" => "ZONE",
                "observedGeneration" if *value == generation => "current",
                "observedGeneration" => "old",
                "nodePort" | "healthCheckNodePort" => "PORT",
                _ if path.starts_with("spec.clusterIP") && value != "None" => "IP",
                _ => value,
            };
            compared.insert(path.clone(), value.to_owned());
        }

        NormalObject {
            name: self.normalise_name(kind, &object["metadata"]),
            fields: all.into_iter().collect(),
            compared,
        }
    }

    /// Appends the fields of `value`, which is at `path`. `key` is the end of the path.
    fn flatten(&self, path: &str, key: &str, value: &Value, all: &mut Vec<(String, String)>) {
        match value {
            Value::Null => {}
            _ if matches!(key, "managedFields" | "resourceVersion") => {}
            Value::Object(fields) => {
                for (name, field) in fields {
                    let name = if key == "disruptedPods" { &self.normalise_text(name) } else { name };
                    let below = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                    self.flatten(&below, name, field, all);
                }
            }
            Value::Array(items) => self.flatten_list(path, key, items, all),
            // Hide the node of an endpoint already here, so that a tie does not affect how the list is sorted.
            Value::String(_) if path == "nodeName" && !self.compares_placement => {
                all.push((path.to_owned(), "NODE".to_owned()));
            }
            Value::String(text) => all.push((path.to_owned(), self.normalise_text(text).replace(['\n', '|'], " "))),
            other => all.push((path.to_owned(), other.to_string())),
        }
    }

    /// Appends the fields of a list. Tolerations and conditions are named by their key or type, and other items are
    /// numbered.
    fn flatten_list(&self, path: &str, key: &str, items: &[Value], all: &mut Vec<(String, String)>) {
        let mut numbered = Vec::new();
        for item in items {
            if key.starts_with("volume") && text(&item["name"]).starts_with("kube-api-access") {
                all.push((format!("{path}.token"), "present".to_owned()));
                continue;
            }
            if key == "tolerations" {
                let [name, effect, operator, value] =
                    ["key", "effect", "operator", "value"].map(|key| text(&item[key]));
                let seconds =
                    item["tolerationSeconds"].as_i64().map(|seconds| format!(" {seconds}s")).unwrap_or_default();
                let name = name.trim_start_matches("node.kubernetes.io/");
                all.push((format!("{path}.{name}.{effect}"), format!("{operator}{value}{seconds}")));
                continue;
            }

            let mut fields = Vec::new();
            self.flatten("", "", item, &mut fields);
            if key == "conditions"
                && let Some(condition) = item["type"].as_str()
            {
                fields.retain(|(name, _)| name != "type");
                append_below(&format!("{path}.{condition}"), fields, all);
            } else {
                numbered.push(fields);
            }
        }

        if UNORDERED.contains(&key) {
            numbered.sort();
        }
        for (index, fields) in numbered.into_iter().enumerate() {
            append_below(&format!("{path}.{index}"), fields, all);
        }
    }
}

/// Appends fields to `all`, with `path` before their own paths.
fn append_below(path: &str, fields: Vec<(String, String)>, all: &mut Vec<(String, String)>) {
    for (name, value) in fields {
        all.push((if name.is_empty() { path.to_owned() } else { format!("{path}.{name}") }, value));
    }
}
