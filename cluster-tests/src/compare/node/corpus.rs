//! [`Corpus`]: the cases that both the node agent and the kubelet run, read from `cases.yaml`. A *case* describes a Pod
//! and the patches that it gets later. A *mutant* is a seeded random combination of cases.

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
    /// The objects that all Pods may refer to.
    pub objects: Vec<Value>,
    pub cases: BTreeMap<String, Case>,
}

/// One Pod and its later patches. `cases.yaml` describes the fields.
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

    /// Returns `count` mutants with their names. Each merges two or three cases into one Pod, and then removes or
    /// changes one value. Its name begins with the names of those cases.
    pub(super) fn mutate(&self, seed: u64, count: u64) -> Vec<(String, Case)> {
        let parents: Vec<_> = self.cases.iter().filter(|(_, case)| !case.alone).collect();
        (0..count).map(|number| build_mutant(&parents, seed, number)).collect()
    }

    /// Returns the fields of a Pod's spec that no case sets, and for which quiltd gives no warning that it treats them
    /// differently.
    pub(super) fn list_missing_fields(&self, root: &Path) -> Result<Vec<String>> {
        let types = Types::load(root)?;
        let differences = Differences::load(root)?;
        let warned: BTreeSet<&String> = differences.node.0.iter().flat_map(|row| &row.fields).collect();

        let mut specs: Vec<Value> = self.cases.values().map(|case| case.build_pod("a")["spec"].take()).collect();
        specs.extend(self.cases.values().flat_map(|case| &case.then).flat_map(|step| [step, &step["spec"]]).cloned());

        // A depth-first search through the types, with all values that the cases have at each path. A field is covered
        // if it is set at any path at which its type occurs. `fields` has the first path of each field, and whether the
        // field is covered.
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
                        let is_set = !found.is_empty();

                        // An ephemeral container has the same fields as any other container.
                        let holder = type_name.rsplit('.').next().unwrap_or_default().trim_start_matches("Ephemeral");
                        let (_, is_covered) =
                            fields.entry((holder, &field.name)).or_insert_with(|| (path.clone(), false));
                        *is_covered |= is_warned || is_set;

                        if is_set && !is_warned && !READ_BY_THE_CONTROL_PLANE.contains(&field.name.as_str()) {
                            open.push((&field.type_name, path + ".", found));
                        }
                    }
                }
                Shape::Map(_) | Shape::Scalar(_) => {}
            }
        }

        Ok(fields.into_values().filter(|(_, is_covered)| !is_covered).map(|(path, _)| path).collect())
    }
}

/// Fields whose contents no node reads, so that the cases need not cover the fields inside them.
const READ_BY_THE_CONTROL_PLANE: [&str; 3] = ["affinity", "topologySpreadConstraints", "volumeClaimTemplate"];

/// Returns the name and the case of the mutant with this number, made from some of `parents`.
fn build_mutant(parents: &[(&String, &Case)], seed: u64, number: u64) -> (String, Case) {
    let mut rng = Rng::new(seed).child(number);
    let mut names = String::new();
    let mut merged = json!({});

    for _ in 0..rng.between(2, 3) {
        let (name, case) = rng.one(parents);
        let Case { main, spec, metadata, objects, then, .. } = case;
        let parts = json!({"main": main, "spec": spec, "metadata": metadata, "objects": objects, "then": then});

        for (key, part) in parts.as_object().into_iter().flatten() {
            let is_set = !part.is_null() && *part != json!([]);
            if is_set {
                merge(&mut merged[key], part);
            }
        }
        names = names + name + "+";
    }

    let changed_part = if rng.percent(50) { "main" } else { "spec" };
    change_leaf(&mut merged[changed_part], &mut rng);
    (format!("{names}{number}"), Case::deserialize(merged).unwrap_or_default())
}

impl Case {
    /// Returns a hash of everything that could change what a node does with this case.
    pub(super) fn hash(&self) -> String {
        format!("{:08x}", hash(&json!(self).to_string()) >> 32)
    }

    /// Returns the Pod of this case. A finalizer keeps the Pod after its deletion, so that its last status can be read.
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
            if !part.is_null()
                && let Some(place) = pod.pointer_mut(pointer)
            {
                merge(place, part);
            }
        }

        complete_containers(&mut pod["spec"]);
        pod
    }
}

/// Gives each container the test image, the program that records what the container sees, and the volume `/trace`.
///
/// The program also notes events such as signals in a *journal* file. The init containers and the container `main` run
/// in a defined order, so they share one journal. Each other container has its own.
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

/// Applies a patch much like a strategic merge patch: items of a list with the same mount path or name are merged, and
/// null removes a field.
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
                    Some(Value::Object(fields)) => fields.extend(new.as_object().cloned().unwrap_or_default()),
                    Some(_) => {}
                    None => items.push(new.clone()),
                }
            }
        }
        (target, _) => *target = patch.clone(),
    }
}

/// Removes a random field somewhere in the value, or changes a flag or a number. The fields `name` and `args` (the
/// scripts) stay.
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
            let Some(name) = rng.pick(&names) else { return };

            let removes_field = fields[name].is_string() || rng.percent(20);
            if removes_field {
                fields.remove(name);
            } else {
                change_leaf(&mut fields[name], rng);
            }
        }
        _ => {}
    }
}
