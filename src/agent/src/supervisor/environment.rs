//! The environment variables of a container, with resolved references and expanded `$(VAR)`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;

use quilt_values::env_file;
use serde_json::Value;

use crate::pod::references::References;
use crate::pod::{Container, EnvSource, EnvVar, FileKeyRef, KeyRef, Pod};
use crate::runtime::VolumePaths;
use crate::runtime::profile::Profile;
use crate::supervisor::resources::resource_field;
use crate::supervisor::volumes;

/// What `execve` takes at most for one variable or argument, and for all together.
const STRING_BYTES_MAX: usize = 128 << 10;
const STRINGS_BYTES_MAX: usize = 6 << 20;
/// For the files of `fileKeyRef`, which a container has written.
const ENV_FILE_BYTES_MAX: u64 = 256 << 10;
const ENV_FILES_MAX: usize = 16;

/// The node, for references such as `spec.nodeName`.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeFields<'a> {
    pub(super) name: &'a str,
    pub(super) address: IpAddr,
    pub(super) allocatable: &'a Value,
    /// The directory of its persistent volumes.
    pub(super) volumes: &'a Path,
    /// The pod's own address, or else that of the node.
    pub(super) pod_address: IpAddr,
    pub(super) profile: &'static Profile,
}

#[cfg(test)]
impl NodeFields<'_> {
    pub(super) fn example() -> Self {
        static NOTHING: Value = Value::Null;
        let address = [10, 0, 0, 1].into();
        let pod_address = [10, 42, 0, 2].into();
        Self {
            name: "node-a",
            address,
            allocatable: &NOTHING,
            volumes: Path::new(""),
            pod_address,
            profile: &crate::runtime::profile::PROCESSES,
        }
    }
}

/// Adds the container's variables to `variables`: as in Kubernetes, those of `env` override those of `envFrom` and
/// of Services, and later ones override earlier ones.
/// The error is the message for the reason `CreateContainerConfigError`.
pub(super) fn build(
    mut variables: BTreeMap<String, String>,
    pod: &Pod,
    container: &Container,
    (references, volumes): (&References, &VolumePaths),
    node: NodeFields<'_>,
) -> Result<BTreeMap<String, String>, String> {
    let resolved: BTreeMap<&str, &str> = references.env(&container.name).collect();
    for source in container.env_from.iter().filter(|_| node.profile.requires_env_sources) {
        for (kind, reference) in [("configmap", &source["configMapRef"]), ("secret", &source["secretRef"])] {
            let name = reference["name"].as_str().filter(|_| reference["optional"] != true);
            if let Some(name) = name.filter(|name| is_missing(references, kind, name)) {
                return Err(format!("{kind} \"{name}\" not found"));
            }
        }
    }
    // Includes variables that `env` sets again, because `PATH=$(PATH):/x` refers to them. Excludes those that `env`
    // takes from an object: `resolved` has their new value, which is set below.
    let from_objects: BTreeSet<&str> =
        container.env.iter().filter(|env| env.value_from.is_some()).map(|env| env.name.as_str()).collect();
    let mut bytes = 0;
    for (name, value) in resolved.iter().filter(|(name, _)| !from_objects.contains(*name)) {
        count(&mut bytes, value).map_err(|why| format!("variable \"{name}\": {why}"))?;
        variables.insert((*name).to_owned(), (*value).to_owned());
    }
    let mut files = BTreeMap::new();
    for env in &container.env {
        let too_long = |why| format!("variable \"{}\": {why}", env.name);
        let value = match &env.value_from {
            None => Some(expand(env.value.as_deref().unwrap_or_default(), &variables).map_err(too_long)?),
            Some(EnvSource { file_key_ref: Some(reference), .. }) => read_from_file(reference, volumes, &mut files)?,
            Some(source) => resolve(env, source, (pod, container), (references, &resolved), node)?,
        };
        if let Some(value) = value {
            count(&mut bytes, &value).map_err(too_long)?;
            variables.insert(env.name.clone(), value);
        }
    }
    Ok(variables)
}

/// Adds a variable or an argument to the `bytes` of all.
fn count(bytes: &mut usize, value: &str) -> Result<(), String> {
    *bytes += value.len();
    if *bytes > STRINGS_BYTES_MAX {
        return Err(format!(
            "all together exceed {} MiB, which no program can be started with",
            STRINGS_BYTES_MAX >> 20
        ));
    }
    Ok(())
}

/// Expands a command or its arguments.
pub(super) fn expand_all(words: &[String], variables: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
    let mut bytes = 0;
    let expanded =
        words.iter().map(|word| expand(word, variables).and_then(|word| count(&mut bytes, &word).map(|()| word)));
    expanded.collect::<Result<_, _>>().map_err(|why| format!("the command and its arguments: {why}"))
}

/// Whether a ConfigMap or Secret that the Pod refers to does not exist.
pub(super) fn is_missing(references: &References, kind: &str, name: &str) -> bool {
    references.missing_sources.contains(&format!("{kind}/{name}"))
}

fn resolve(
    env: &EnvVar,
    source: &EnvSource,
    (pod, container): (&Pod, &Container),
    (references, resolved): (&References, &BTreeMap<&str, &str>),
    node: NodeFields<'_>,
) -> Result<Option<String>, String> {
    let keys = [("configmap", "ConfigMap", &source.config_map_key_ref), ("secret", "Secret", &source.secret_key_ref)];
    for (word, kind, reference) in keys {
        let Some(KeyRef { name, key, optional }) = reference else { continue };
        return match resolved.get(env.name.as_str()) {
            Some(value) => Ok(Some((*value).to_owned())),
            None if *optional => Ok(None),
            None if is_missing(references, word, name) => Err(format!("{word} \"{name}\" not found")),
            None => Err(format!("couldn't find key {key} in {kind} {}/{name}", pod.namespace)),
        };
    }
    if let Some(field) = &source.field_ref {
        return pod_field(pod, &field.field_path, node)
            .map(Some)
            .ok_or_else(|| format!("field \"{}\" is not supported", field.field_path));
    }
    if let Some(reference) = &source.resource_field_ref {
        return resource_field(pod, Some(container), reference, node.allocatable).map(Some);
    }
    Err(format!("the source of variable \"{}\" is not supported by this agent", env.name))
}

/// The value of a `fileKeyRef`. `files` has those that were read already, by their volume and path.
fn read_from_file<'a>(
    FileKeyRef { volume_name, path, key, optional }: &'a FileKeyRef,
    volumes: &VolumePaths,
    files: &mut BTreeMap<(&'a str, &'a str), BTreeMap<String, String>>,
) -> Result<Option<String>, String> {
    let place = format!("file \"{path}\" of volume \"{volume_name}\"");
    if !files.contains_key(&(&**volume_name, &**path)) {
        if files.len() >= ENV_FILES_MAX {
            return Err(format!("a container can take variables from at most {ENV_FILES_MAX} files"));
        }
        let root = volumes.get(volume_name).ok_or_else(|| format!("the pod has no volume \"{volume_name}\""))?;
        let text = match volumes::read_beneath(root, path, ENV_FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && *optional => return Ok(None),
            read => read.map_err(|error| format!("cannot read {place}: {error}"))?,
        };
        files.insert((volume_name, path), env_file::parse(&text).map_err(|why| format!("cannot read {place}: {why}"))?);
    }
    match files.get(&(&**volume_name, &**path)).and_then(|variables| variables.get(key)) {
        None if !optional => Err(format!("environment variable key \"{key}\" not found in {place}")),
        found => Ok(found.cloned()),
    }
}

/// The value of a field reference (`fieldRef`).
pub(super) fn pod_field(pod: &Pod, path: &str, node: NodeFields<'_>) -> Option<String> {
    Some(match path {
        "metadata.name" => pod.name.clone(),
        "metadata.namespace" => pod.namespace.clone(),
        "metadata.uid" => pod.uid.clone(),
        "metadata.labels" => lines(&pod.metadata.labels),
        "metadata.annotations" => lines(&pod.metadata.annotations),
        "spec.nodeName" => node.name.to_owned(),
        "spec.serviceAccountName" => pod.spec.service_account_name.clone().unwrap_or_default(),
        "status.podIP" | "status.podIPs" => node.pod_address.to_string(),
        "status.hostIP" | "status.hostIPs" => node.address.to_string(),
        _ => {
            let (map, key) = path.strip_suffix("']")?.split_once("['")?;
            let map = match map {
                "metadata.labels" => &pod.metadata.labels,
                "metadata.annotations" => &pod.metadata.annotations,
                _ => return None,
            };
            map.get(key).cloned().unwrap_or_default()
        }
    })
}

fn lines(map: &BTreeMap<String, String>) -> String {
    let lines: Vec<String> = map.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    lines.join("\n")
}

/// Replaces `$(NAME)` by the value of the variable, and `$$` by `$`. Unknown variables stay as they are.
pub(super) fn expand(text: &str, variables: &BTreeMap<String, String>) -> Result<String, String> {
    let mut expanded = String::with_capacity(text.len());
    // Once no closing bracket was found, none is looked for again.
    let mut rest = text;
    let mut is_closed = true;
    while let Some(at) = rest.find('$') {
        expanded.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some((name, after)) =
            rest.strip_prefix('(').filter(|_| is_closed).and_then(|in_| in_.split_once(')'))
        {
            match variables.get(name) {
                Some(value) if expanded.len() + value.len() > STRING_BYTES_MAX => {
                    let kib = STRING_BYTES_MAX >> 10;
                    return Err(format!(
                        "with $({name}) the value exceeds {kib} KiB, which no program can be started with"
                    ));
                }
                Some(value) => expanded.push_str(value),
                None => {
                    expanded.push_str("$(");
                    expanded.push_str(name);
                    expanded.push(')');
                }
            }
            rest = after;
        } else {
            is_closed &= !rest.starts_with('(');
            expanded.push('$');
        }
    }
    expanded.push_str(rest);
    Ok(expanded)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::{NodeFields, build, expand};
    use crate::pod::assignment::Assignment;

    fn environment(env: &Value, references: &Value) -> Result<BTreeMap<String, String>, String> {
        let assignment = Assignment::parse(&json!({
            "placement": {"id": "p"},
            "pod": {
                "metadata": {"namespace": "default", "name": "web", "uid": "u-1", "labels": {"app": "web"}},
                "spec": {"containers": [{"name": "main", "env": env, "envFrom": [{"configMapRef": {"name": "all"}}],
                    "resources": {"limits": {"memory": "1Ki"}}}]},
            },
            "materials": references,
        }))
        .expect("an assignment");
        let references = assignment.references.expect("known");
        let node = NodeFields { profile: &crate::runtime::profile::CONTAINERS, ..NodeFields::example() };
        build(
            BTreeMap::new(),
            &assignment.pod,
            &assignment.pod.spec.containers[0],
            (&references, &BTreeMap::new()),
            node,
        )
    }

    /// Variables come from values, fields and references. Those of `env` override those of `envFrom`, and may refer to
    /// earlier ones.
    #[test]
    fn variables_are_resolved() {
        let variables = environment(
            &json!([
                {"name": "A", "value": "1"},
                {"name": "B", "value": "$(A)-$(FROM)"},
                {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                {"name": "HOST", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}},
                {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
                {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
                {"name": "MEMORY", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}},
                {"name": "NONE", "valueFrom": {"secretKeyRef": {"name": "s", "key": "x", "optional": true}}},
            ]),
            &json!({"env": {"main": {"FROM": "map", "A": "hidden", "KEY": "sealed"}}}),
        )
        .expect("resolves");
        let expected = [
            ("A", "1"),
            ("APP", "web"),
            ("B", "1-map"),
            ("FROM", "map"),
            ("KEY", "sealed"),
            ("MEMORY", "1024"),
            ("NAME", "web"),
            ("POD", "10.42.0.2"),
            ("HOST", "10.0.0.1"),
        ];
        let expected: BTreeMap<String, String> =
            expected.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        assert_eq!(variables, expected);
    }

    /// A variable may extend the one of the same name from `envFrom`.
    #[test]
    fn variables_extend_those_of_env_from() {
        let variables = environment(
            &json!([{"name": "JAVA_OPTS", "value": "$(JAVA_OPTS) -Xmx2g"}]),
            &json!({"env": {"main": {"JAVA_OPTS": "-server"}}}),
        );
        assert_eq!(variables.expect("resolves")["JAVA_OPTS"], "-server -Xmx2g");
    }

    #[test]
    fn the_error_names_a_missing_reference() {
        let error = environment(
            &json!([{"name": "KEY", "valueFrom": {"configMapKeyRef": {"name": "cfg", "key": "k"}}}]),
            &json!({}),
        )
        .expect_err("cannot resolve");
        assert_eq!(error, "couldn't find key k in ConfigMap default/cfg");
        let without_source = environment(&json!([]), &json!({"missing_sources": ["configmap/all"]}));
        assert_eq!(without_source, Err("configmap \"all\" not found".to_owned()));
    }

    /// Neither doubling a variable again and again, nor repeating a large one, takes more than a program could get.
    #[test]
    fn expansion_is_bounded() {
        let doubled = |at: usize| json!({"name": format!("V{}", at + 1), "value": format!("$(V{at})$(V{at})")});
        let error = environment(&(0..40).map(doubled).collect(), &json!({})).expect_err("too long");
        assert!(error.contains("V15"), "{error}");
        assert!(error.contains("128 KiB"), "{error}");
        let large = json!({"env": {"main": {"L": "x".repeat(100 << 10)}}});
        let repeated = (0..100).map(|at| json!({"name": format!("V{at}"), "value": "$(L)"})).collect();
        assert!(environment(&repeated, &large).is_err_and(|error| error.contains("6 MiB")));
    }

    #[test]
    fn expansion_follows_kubernetes() {
        let variables = BTreeMap::from([("A".to_owned(), "1".to_owned())]);
        for (text, expected) in [
            ("$(A)", "1"),
            ("x$(A)$(A)y", "x11y"),
            ("$(NO)", "$(NO)"),
            ("$$(A)", "$(A)"),
            ("$A $( $", "$A $( $"),
            ("$$$(A)", "$1"),
        ] {
            assert_eq!(expand(text, &variables).as_deref(), Ok(expected), "{text}");
        }
    }
}
