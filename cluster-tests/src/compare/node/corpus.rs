//! [`Corpus`]: the Pods that both nodes run, and their seeded mutants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, anyhow};
use quilt_test_support::Rng;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::FILES;
use crate::compare::types::{Shape, Types};
use crate::compare::{Differences, hash, read};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Corpus {
    /// What all Pods may refer to.
    pub objects: Vec<Value>,
    pub cases: BTreeMap<String, Case>,
}

/// `cases.yaml` describes the fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Case {
    main: Value,
    spec: Value,
    metadata: Value,
    pub objects: Vec<Value>,
    pub then: Vec<Value>,
    pub until: String,
    pub unhealthy: bool,
    alone: bool,
}

impl Corpus {
    pub(super) fn load(root: &Path) -> Result<Self> {
        serde_saphyr::from_str(&read(&root.join(FILES).join("cases.yaml"))?).map_err(|error| anyhow!("{error}"))
    }

    /// Each is two or three cases in one Pod, with one value removed or changed. Its name begins with theirs.
    pub(super) fn mutate(&self, seed: u64, count: u64) -> Vec<(String, Case)> {
        let parents: Vec<_> = self.cases.iter().filter(|(_, case)| !case.alone).collect();
        let mutant = |number: u64| {
            let mut rng = Rng::new(seed).child(number);
            let mut names = String::new();
            let mut all = json!({});
            for _ in 0..rng.between(2, 3) {
                let (name, case) = rng.one(&parents);
                let Case { main, spec, metadata, objects, then, .. } = case;
                let parts = json!({"main": main, "spec": spec, "metadata": metadata, "objects": objects, "then": then});
                let is_set = |(_, part): &(&String, &Value)| !part.is_null() && **part != json!([]);
                for (key, part) in parts.as_object().into_iter().flatten().filter(is_set) {
                    merge(&mut all[key], part);
                }
                names = names + name + "+";
            }
            change_leaf(&mut all[if rng.percent(50) { "main" } else { "spec" }], &mut rng);
            (format!("{names}{number}"), Case::deserialize(all).unwrap_or_default())
        };
        (0..count).map(mutant).collect()
    }

    /// The fields of a Pod's spec that no case sets, and that get no warning.
    pub(super) fn list_missing_fields(&self, root: &Path) -> Result<Vec<String>> {
        let types = Types::load(root)?;
        let differences = Differences::load(root)?;
        let warned: BTreeSet<&String> = differences.node.0.iter().flat_map(|row| &row.fields).collect();
        let mut specs: Vec<Value> = self.cases.values().map(|case| case.build_pod("a")["spec"].take()).collect();
        specs.extend(self.cases.values().flat_map(|case| &case.then).flat_map(|step| [step, &step["spec"]]).cloned());
        // A field counts wherever its type occurs.
        let mut fields = BTreeMap::<(&str, &str), (String, bool)>::new();
        let mut open = vec![("io.k8s.api.core.v1.PodSpec", String::new(), specs.iter().collect::<Vec<_>>())];
        while let Some((type_name, path, values)) = open.pop() {
            match types.shape(type_name) {
                Shape::List(item) => {
                    open.push((item, path, values.iter().filter_map(|it| it.as_array()).flatten().collect()));
                }
                Shape::Struct(known) => {
                    for field in known {
                        let path = format!("{path}{}", field.name);
                        let found: Vec<_> = values.iter().filter_map(|value| value.get(&field.name)).collect();
                        let is_warned = warned.contains(&path);
                        let holder = type_name.rsplit('.').next().unwrap_or_default().trim_start_matches("Ephemeral");
                        fields.entry((holder, &field.name)).or_insert_with(|| (path.clone(), false)).1 |=
                            is_warned || !found.is_empty();
                        if !is_warned && !found.is_empty() && !READ_BY_THE_CONTROL_PLANE.contains(&field.name.as_str())
                        {
                            open.push((&field.type_name, path + ".", found));
                        }
                    }
                }
                Shape::Map(_) | Shape::Scalar(_) => {}
            }
        }
        Ok(fields.into_values().filter(|(_, is_set)| !is_set).map(|(path, _)| path).collect())
    }
}

const READ_BY_THE_CONTROL_PLANE: [&str; 3] = ["affinity", "topologySpreadConstraints", "volumeClaimTemplate"];

impl Case {
    /// Changes with everything that could change what a node does.
    pub(super) fn hash(&self) -> String {
        format!("{:08x}", hash(&json!(self).to_string()) >> 32)
    }

    /// A finalizer keeps the Pod, so that its last status can be read.
    pub(super) fn build_pod(&self, name: &str) -> Value {
        let trace = json!({"name": "trace", "hostPath": {"path": format!("/{}/{name}", super::TRACES)}});
        let mut pod = json!({
            "kind": "Pod",
            "metadata": {"name": name, "finalizers": ["example.com/comparison"]},
            "spec": {"nodeName": "NODE", "containers": [{"name": "main"}], "volumes": [trace]},
        });
        for (pointer, part) in
            [("/spec/containers/0", &self.main), ("/spec", &self.spec), ("/metadata", &self.metadata)]
        {
            if let Some(place) = pod.pointer_mut(pointer).filter(|_| !part.is_null()) {
                merge(place, part);
            }
        }
        complete_containers(&mut pod["spec"]);
        pod
    }
}

/// Gives each container the image, the program and its directory. Those whose order is defined share a journal.
pub(super) fn complete_containers(spec: &mut Value) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let name = container["name"].as_str().unwrap_or_default();
            let journal =
                if list == "initContainers" || name == "main" { "journal".into() } else { format!("{name}.journal") };
            let mut whole = json!({"image": "nginx:1.21", "command": ["/trace/run", name, journal],
                "volumeMounts": [{"name": "trace", "mountPath": "/trace"}]});
            merge(&mut whole, container);
            *container = whole;
        }
    }
}

/// Like a strategic merge patch: items with the same mount path or name are merged, and null removes a field.
fn merge(target: &mut Value, patch: &Value) {
    let key = |item: &Value| item.get("mountPath").or_else(|| item.get("name")).cloned();
    match (target, patch) {
        (Value::Object(fields), Value::Object(patch)) => {
            for (name, value) in patch {
                if value.is_null() {
                    fields.remove(name);
                } else {
                    merge(fields.entry(name).or_insert(Value::Null), value);
                }
            }
        }
        (Value::Array(items), Value::Array(patch)) if patch.iter().all(|item| key(item).is_some()) => {
            for new in patch {
                match items.iter_mut().find(|item| key(item) == key(new)) {
                    Some(item) => item
                        .as_object_mut()
                        .into_iter()
                        .for_each(|it| it.extend(new.as_object().cloned().unwrap_or_default())),
                    None => items.push(new.clone()),
                }
            }
        }
        (target, _) => *target = patch.clone(),
    }
}

/// Removes a field somewhere in the value, or changes a flag or a number. Names and scripts stay.
fn change_leaf(value: &mut Value, rng: &mut Rng) {
    match value {
        Value::Bool(flag) => *flag = !*flag,
        Value::Number(number) => *value = json!(number.as_i64().unwrap_or(0) + 1),
        Value::Array(items) if !items.is_empty() => {
            let index = rng.index(items.len());
            change_leaf(&mut items[index], rng);
        }
        Value::Object(fields) => {
            let names: Vec<String> =
                fields.keys().filter(|name| !["name", "args"].contains(&name.as_str())).cloned().collect();
            match rng.pick(&names) {
                Some(name) if fields[name].is_string() || rng.percent(20) => drop(fields.remove(name)),
                Some(name) => change_leaf(&mut fields[name], rng),
                None => {}
            }
        }
        _ => {}
    }
}
