//! Translates a Pod into the CRI configurations of its sandbox and containers. Nothing here has a side effect.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use quilt_api_types::agents::{NodeFeatures, RuntimeHandler};
use quilt_network::HostPort;

use crate::plugins::devices::Device;
use crate::pod::{MountPropagation, Pod, Port};
use crate::runtime::cri::cgroups::Cgroups;
use crate::runtime::cri::{api, names, resources, security};
use crate::runtime::{Attempt, ContainerConfig, Mount, StartError};

/// The label whose value is the agent's data directory. The agent never removes a sandbox or container that lacks this
/// label.
pub(super) const AGENT_LABEL: &str = "quilt.sh/agent-directory";
pub(super) const UID_LABEL: &str = "io.kubernetes.pod.uid";
/// The file in the directory of a pod that its containers get as `/etc/hosts`.
pub(super) const HOSTS_FILE: &str = "etc-hosts";

/// The properties of the node that the configurations depend on.
#[derive(Debug)]
pub(super) struct NodeSettings {
    /// The agent's data directory, as an absolute path.
    pub(super) data_dir: PathBuf,
    pub(super) cgroups: Cgroups,
    pub(super) memory_bytes: i64,
    pub(super) features: NodeFeatures,
    pub(super) has_default_seccomp: bool,
}

impl NodeSettings {
    pub(super) fn find_handler(&self, pod: &Pod) -> Option<&RuntimeHandler> {
        self.features.runtime_handlers.iter().find(|handler| handler.name == pod.spec.runtime_class_name)
    }

    pub(super) fn compute_resources(&self, pod: &Pod, container: &str) -> api::LinuxContainerResources {
        let mut resources = resources::for_container(pod, container, self.memory_bytes);
        self.cgroups.complete(&mut resources);
        resources
    }
}

/// Builds the configuration of a sandbox. `directory` is the directory of the pod.
pub(super) fn for_sandbox(node: &NodeSettings, pod: &Pod, directory: &Path, attempt: u32) -> api::PodSandboxConfig {
    let Pod { name, namespace, uid, .. } = pod;
    let mut all_labels: HashMap<_, _> = pod.metadata.labels.clone().into_iter().collect();
    all_labels.extend(labels(node, pod));

    api::PodSandboxConfig {
        metadata: Some(api::PodSandboxMetadata {
            name: name.clone(),
            uid: uid.clone(),
            namespace: namespace.clone(),
            attempt,
        }),
        hostname: names::hostname(pod),
        log_directory: text(directory),
        dns_config: None,
        labels: all_labels,
        annotations: pod.metadata.annotations.clone().into_iter().collect(),
        linux: Some(api::LinuxPodSandboxConfig {
            cgroup_parent: node.cgroups.parent(uid),
            security_context: Some(security::for_sandbox(pod)),
            sysctls: security::sysctls(pod),
        }),
    }
}

/// Builds the configuration of a container. `directory` is the directory of its pod.
pub(super) fn for_container(
    node: &NodeSettings,
    directory: &Path,
    attempt: &Attempt<'_>,
    config: &ContainerConfig,
    image: &api::Image,
) -> Result<api::ContainerConfig, StartError> {
    let pod = &*attempt.pod;
    let container = attempt.container;

    let target = config.target.as_deref().map(bare_id);
    let mut security = security::for_container(pod, container, image, target, &node.data_dir.join("seccomp"));
    if let Ok(context) = &mut security {
        if !node.has_default_seccomp {
            security::lift_default_seccomp(pod, container, context);
        }
        security::add_groups(context, &config.volume_groups);
    }

    let mut labels = labels(node, pod);
    labels.insert("io.kubernetes.container.name".to_owned(), container.name.clone());
    let variable = |(key, value): (&String, &String)| api::KeyValue { key: key.clone(), value: value.clone() };
    let device =
        |Device { host_path, container_path, permissions }| api::Device { container_path, host_path, permissions };
    let mut annotations: HashMap<_, _> = config.annotations.clone().into_iter().collect();
    annotations.insert("io.kubernetes.container.restartCount".to_owned(), attempt.number.to_string());

    let has_recursive_mounts = node.find_handler(pod).is_some_and(|handler| handler.recursive_read_only_mounts);
    if let Some(mount) =
        container.volume_mounts.iter().find(|it| it.recursive_read_only == "Enabled" && !has_recursive_mounts)
    {
        return Err(StartError::configuration(format!(
            "failed to resolve recursive read-only mode: volume \"{}\" requested recursive read-only mode, but it is not \
             supported by the runtime",
            mount.name
        )));
    }

    let log = absolute(&attempt.log.file(attempt.number));
    Ok(api::ContainerConfig {
        metadata: Some(api::ContainerMetadata { name: container.name.clone(), attempt: attempt.number }),
        image: Some(api::ImageSpec { image: image.id.clone() }),
        command: config.command.clone(),
        args: config.args.clone(),
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: config.environment.iter().map(variable).collect(),
        mounts: mounts(&config.mounts, directory, has_recursive_mounts),
        devices: config.devices.iter().cloned().map(device).collect(),
        cdi_devices: config.cdi_devices.iter().map(|name| api::CdiDevice { name: name.clone() }).collect(),
        labels,
        annotations,
        log_path: text(log.strip_prefix(directory).unwrap_or(&log)),
        stdin: container.stdin,
        stdin_once: container.stdin_once,
        tty: container.tty,
        linux: Some(api::LinuxContainerConfig {
            resources: Some(node.compute_resources(pod, &container.name)),
            security_context: Some(security.map_err(StartError::configuration)?),
        }),
    })
}

pub(super) fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let ports = pod.spec.all_containers().flat_map(|container| &container.ports).filter(|port| port.host_port != 0);
    let translate = |port: &Port| {
        // An IPv6 `hostIP` is skipped, because Pods have no IPv6 address to which the port could lead.
        let address = if port.host_ip.is_empty() { Ipv4Addr::UNSPECIFIED } else { port.host_ip.parse().ok()? };
        let Port { protocol, host_port, container_port, .. } = *port;
        Some(HostPort { protocol, address: Some(address).filter(|it| !it.is_unspecified()), host_port, container_port })
    };
    ports.filter_map(translate).collect()
}

/// Strips the prefix, such as `containerd://`, from the `containerID` of a Pod's status.
pub(super) fn bare_id(container_id: &str) -> &str {
    container_id.split_once("://").map_or(container_id, |(_runtime, id)| id)
}

/// Makes a path absolute, because the runtime has another working directory than the agent.
pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

pub(super) fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Returns the agent's own label and the labels that a kubelet sets. `crictl` and collectors of logs and metrics find
/// the pod by the kubelet's labels.
fn labels(node: &NodeSettings, pod: &Pod) -> HashMap<String, String> {
    let labels = [
        ("io.kubernetes.pod.name", pod.name.clone()),
        ("io.kubernetes.pod.namespace", pod.namespace.clone()),
        (UID_LABEL, pod.uid.clone()),
        (AGENT_LABEL, text(&node.data_dir)),
    ];
    labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Translates the mounts of a container, and adds `/etc/hosts` unless a volume is mounted there.
fn mounts(mounts: &[Mount], directory: &Path, has_recursive_mounts: bool) -> Vec<api::Mount> {
    let hosts =
        Mount { host_path: directory.join(HOSTS_FILE), container_path: "/etc/hosts".to_owned(), ..Mount::default() };
    let hosts = mounts.iter().all(|mount| mount.container_path != hosts.container_path).then_some(&hosts);

    let translate = |mount: &Mount| {
        let propagation = match mount.propagation {
            MountPropagation::None => api::MountPropagation::PropagationPrivate,
            MountPropagation::HostToContainer => api::MountPropagation::PropagationHostToContainer,
            MountPropagation::Bidirectional => api::MountPropagation::PropagationBidirectional,
        };
        api::Mount {
            container_path: text(&Path::new("/").join(&mount.container_path)),
            host_path: text(&absolute(&mount.host_path)),
            readonly: mount.read_only,
            selinux_relabel: !mount.is_of_host,
            propagation: propagation.into(),
            recursive_read_only: has_recursive_mounts
                && matches!(&*mount.recursive_read_only, "Enabled" | "IfPossible"),
            ..api::Mount::default()
        }
    };

    mounts.iter().chain(hosts).map(translate).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::logs::ContainerLog;

    /// Builds a Pod from `spec`, and adds a container if it has none.
    pub(in crate::runtime::cri) fn pod(spec: &Value) -> Pod {
        let mut spec = spec.clone();
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "a"}]);
        }
        let metadata = json!({"namespace": "default", "name": "web", "uid": "u-1", "labels": {UID_LABEL: "other"}});
        Pod::parse(&json!({"metadata": metadata, "spec": spec})).expect("a pod")
    }

    fn node() -> NodeSettings {
        NodeSettings {
            has_default_seccomp: true,
            data_dir: "/data".into(),
            cgroups: Cgroups::new(Path::new("/data"), false),
            memory_bytes: 1,
            features: NodeFeatures::default(),
        }
    }

    #[test]
    fn a_pod_cannot_set_the_labels_by_which_it_is_found() {
        let config = for_sandbox(&node(), &pod(&json!({})), Path::new("/data/u-1"), 0);
        assert_eq!([&config.labels[UID_LABEL], &config.labels[AGENT_LABEL]], ["u-1", "/data"]);
    }

    #[test]
    fn the_hosts_file_is_mounted_unless_a_volume_is() {
        let pod = pod(&json!({
            "volumes": [{"name": "host", "hostPath": {"path": "/srv"}}],
            "containers": [{"name": "a", "volumeMounts": [{"name": "host", "mountPath": "srv"}]}],
        }));
        let log = Arc::new(ContainerLog::new("/data/u-1/containers/a".into()));
        let attempt = Attempt { pod: Arc::new(pod.clone()), container: &pod.spec.containers[0], number: 2, log };

        for (path, expected) in [
            ("srv", vec![("/srv", "/srv", false), ("/data/u-1/etc-hosts", "/etc/hosts", true)]),
            ("/etc/hosts", vec![("/srv", "/etc/hosts", true)]),
        ] {
            let mount = Mount {
                host_path: "/srv".into(),
                container_path: path.to_owned(),
                is_of_host: path == "srv",
                ..Mount::default()
            };
            let config = ContainerConfig { mounts: vec![mount], ..ContainerConfig::default() };
            let config = for_container(&node(), Path::new("/data/u-1"), &attempt, &config, &api::Image::default());
            let config = config.expect("a configuration");
            let mounts = config.mounts.iter().map(|it| (&*it.host_path, &*it.container_path, it.selinux_relabel));
            assert_eq!(mounts.collect::<Vec<_>>(), expected);
            assert_eq!(config.log_path, "containers/a/2.log");
        }
    }
}
