//! The environment variables of a container, with resolved references and expanded `$(VAR)`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;

use quilt_values::env_file;
use serde_json::Value;

use crate::pod::expansion::{count_bytes, expand};
use crate::pod::references::References;
use crate::pod::{Container, EnvSource, EnvVar, FileKeyRef, KeyRef, Pod};
use crate::runtime::VolumePaths;
use crate::runtime::profile::Profile;
use crate::runtime::rules::ContainerRules;
use crate::runtime::volumes::{self, VolumeLayout};
use crate::supervisor::resources::resource_field;

/// The largest file that a `fileKeyRef` may name. A container has written the file, so it is not trusted.
const ENV_FILE_BYTES_MAX: u64 = 256 << 10;
/// The most files from which one container may take variables.
const ENV_FILES_MAX: usize = 16;

/// The properties of the node and its runtime that variables and volumes depend on.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeFields<'a> {
    pub(super) name: &'a str,
    pub(super) address: IpAddr,
    pub(super) allocatable: &'a Value,
    /// The directory that holds the node's persistent volumes.
    pub(super) volumes: &'a Path,
    /// The pod's own address, or else that of the node.
    pub(super) pod_address: IpAddr,
    pub(super) profile: &'static Profile,
    pub(super) rules: &'static dyn ContainerRules,
    pub(super) layout: &'static dyn VolumeLayout,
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
            rules: &crate::runtime::rules::ProcessRules,
            layout: &volumes::PrivateDirectories,
        }
    }

    pub(super) fn example_for_containers() -> Self {
        Self {
            profile: &crate::runtime::profile::CONTAINERS,
            rules: &crate::runtime::rules::KubeletRules,
            layout: &volumes::Mounter,
            ..Self::example()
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
    references: &References,
    volumes: &VolumePaths,
    node: NodeFields<'_>,
) -> Result<BTreeMap<String, String>, String> {
    node.rules.check_env_sources(container, references)?;

    let resolved: BTreeMap<&str, &str> = references.env(&container.name).collect();

    // First set the variables of `envFrom`. Include a variable that `env` sets again, because `PATH=$(PATH):/x` refers
    // to the old value. Skip a variable that `env` sets with `valueFrom`: `resolved`, which holds the values from
    // ConfigMaps and Secrets, has only its new value, which is set below.
    let from_objects: BTreeSet<&str> =
        container.env.iter().filter(|env| env.value_from.is_some()).map(|env| env.name.as_str()).collect();
    let mut bytes = 0;
    for (name, value) in resolved.iter().filter(|(name, _)| !from_objects.contains(*name)) {
        count_bytes(&mut bytes, value).map_err(|why| format!("variable \"{name}\": {why}"))?;
        variables.insert((*name).to_owned(), (*value).to_owned());
    }

    let mut files = BTreeMap::new();
    for env in &container.env {
        let too_long = |why| format!("variable \"{}\": {why}", env.name);
        let value = match &env.value_from {
            None => Some(expand(env.value.as_deref().unwrap_or_default(), &variables).map_err(too_long)?),
            Some(EnvSource { file_key_ref: Some(reference), .. }) => read_from_file(reference, volumes, &mut files)?,
            Some(source) => resolve(env, source, pod, container, references, &resolved, node)?,
        };
        if let Some(value) = value {
            count_bytes(&mut bytes, &value).map_err(too_long)?;
            variables.insert(env.name.clone(), value);
        }
    }

    Ok(variables)
}

/// Returns the value of a variable with `valueFrom`, or `None` if its optional source is missing. `resolved` has the
/// values that the container gets from ConfigMaps and Secrets.
fn resolve(
    env: &EnvVar,
    source: &EnvSource,
    pod: &Pod,
    container: &Container,
    references: &References,
    resolved: &BTreeMap<&str, &str>,
    node: NodeFields<'_>,
) -> Result<Option<String>, String> {
    let keys = [("configmap", "ConfigMap", &source.config_map_key_ref), ("secret", "Secret", &source.secret_key_ref)];
    for (word, kind, reference) in keys {
        let Some(KeyRef { name, key, optional }) = reference else { continue };
        return match resolved.get(env.name.as_str()) {
            Some(value) => Ok(Some((*value).to_owned())),
            None if *optional => Ok(None),
            None if references.lacks_source(word, name) => Err(format!("{word} \"{name}\" not found")),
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

/// Returns the value of a `fileKeyRef`. `files` caches the files that were read already, by volume and path.
fn read_from_file<'a>(
    reference: &'a FileKeyRef,
    volumes: &VolumePaths,
    files: &mut BTreeMap<(&'a str, &'a str), BTreeMap<String, String>>,
) -> Result<Option<String>, String> {
    let FileKeyRef { volume_name, path, key, optional } = reference;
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

/// Returns the value of a field reference (`fieldRef`), or `None` if the field is not supported.
pub(super) fn pod_field(pod: &Pod, path: &str, node: NodeFields<'_>) -> Option<String> {
    Some(match path {
        "metadata.name" => pod.name.clone(),
        "metadata.namespace" => pod.namespace.clone(),
        "metadata.uid" => pod.uid.clone(),
        "metadata.labels" => format_map(&pod.metadata.labels),
        "metadata.annotations" => format_map(&pod.metadata.annotations),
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

/// Formats labels or annotations as the downward API does: one `name="value"` on each line.
fn format_map(map: &BTreeMap<String, String>) -> String {
    let lines: Vec<String> = map.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    lines.join("\n")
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
        let node = NodeFields::example_for_containers();
        build(BTreeMap::new(), &assignment.pod, &assignment.pod.spec.containers[0], &references, &BTreeMap::new(), node)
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

    /// Expansion fails once the variables exceed what `execve` accepts, whether a variable is doubled again and again
    /// or a large one is repeated.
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
