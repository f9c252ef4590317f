//! [`NodeFlags`]: how an agent describes its node to the scheduler. The flags have the names that k3s gives them.

use std::net::IpAddr;
use std::path::PathBuf;

use quilt_agent::{AgentOptions, Taint};
use quilt_host::exit::Failure;
use quilt_kube_api::write::lifecycle::nodes::is_restricted_label;
use quilt_values::{names, well_known};

/// The sysctls that belong to the network or the IPC namespace of a Pod. Others would change the host.
const NAMESPACED_SYSCTLS: [&str; 5] = ["net.", "kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

#[derive(Debug, clap::Args)]
pub(super) struct NodeFlags {
    /// Label of the node; repeatable.
    #[arg(long, value_delimiter = ',', value_parser = parse_label, value_name = "KEY=VALUE")]
    node_label: Vec<(String, String)>,
    /// Taint that the node has before any pod is scheduled on it; repeatable.
    #[arg(long, value_delimiter = ',', value_parser = parse_taint, value_name = "KEY[=VALUE]:EFFECT")]
    node_taint: Vec<Taint>,
    /// Address at which clients from outside reach the node. Services of type LoadBalancer list this address.
    #[arg(long, value_name = "IP")]
    node_external_ip: Option<IpAddr>,
    /// Maximum number of pods on the node.
    #[arg(long, default_value_t = AgentOptions::DEFAULT_PODS_MAX, value_parser = clap::value_parser!(u16).range(1..), value_name = "N")]
    max_pods: u16,
    /// Directory below which the data of PersistentVolumeClaims is kept; the data directory by default.
    #[arg(long, value_name = "DIR")]
    default_local_storage_path: Option<PathBuf>,
}

impl NodeFlags {
    pub(super) fn fill_options(self, options: &mut AgentOptions) -> Result<(), Failure> {
        for (key, value) in self.node_label {
            if options.labels.insert(key.clone(), value).is_some() {
                return Err(Failure::Usage(format!("--node-label has {key} twice; keep one")));
            }
        }

        for taint in self.node_taint {
            if options.taints.iter().any(|other| other.key == taint.key && other.effect == taint.effect) {
                return Err(Failure::Usage(format!("--node-taint has {}:{} twice; keep one", taint.key, taint.effect)));
            }
            options.taints.push(taint);
        }

        options.external_address = self.node_external_ip;
        options.pods_max = self.max_pods;
        options.storage_path = self.default_local_storage_path;
        Ok(())
    }
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let key = key.trim();
    let value = value.trim();

    if !names::qualified_name(key).is_empty() || !names::label_value(value).is_empty() {
        return Err(
            "expected a key and a value of up to 63 letters, digits, - _ and ., such as example.org/disk=ssd".into()
        );
    }
    if key.starts_with(well_known::PREFIX) || key == well_known::HOSTNAME {
        return Err(format!("expected another key: the control plane sets {key}"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = parse_pair(text)?;
    if is_restricted_label(&key) {
        return Err(format!("expected a label that a node may give itself; use kubectl label node NAME {key}={value}"));
    }
    Ok((key, value))
}

fn parse_taint(text: &str) -> Result<Taint, String> {
    let Some((pair, effect @ ("NoSchedule" | "PreferNoSchedule" | "NoExecute"))) = text.trim().rsplit_once(':') else {
        return Err("expected :NoSchedule, :PreferNoSchedule or :NoExecute at the end".into());
    };
    parse_pair(pair).map(|(key, value)| Taint { key, value, effect: effect.to_owned() })
}

pub(super) fn parse_sysctl(text: &str) -> Result<String, String> {
    let pattern = text.trim().replace('/', ".");
    let name = pattern.strip_suffix('*').unwrap_or(&pattern);
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_name && NAMESPACED_SYSCTLS.iter().any(|start| name.starts_with(start)) {
        return Ok(pattern);
    }
    Err(format!("expected a sysctl that affects only its Pod: {}*", NAMESPACED_SYSCTLS.join("*, ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_a_kubelet_takes_them() {
        assert_eq!(
            parse_label(" topology.kubernetes.io/zone = a"),
            Ok(("topology.kubernetes.io/zone".into(), "a".into()))
        );
        for wrong in ["", "a=b c", "node-role.kubernetes.io/worker=true", "quilt.sh/a=b", "kubernetes.io/hostname=a"] {
            assert!(parse_label(wrong).is_err(), "{wrong}");
        }

        assert_eq!(
            parse_taint("gpu:NoExecute"),
            Ok(Taint { key: "gpu".into(), value: String::new(), effect: "NoExecute".into() })
        );
        for wrong in ["gpu=yes", "gpu:Never", ":NoSchedule"] {
            assert!(parse_taint(wrong).is_err(), "{wrong}");
        }

        assert_eq!(parse_sysctl("net/core/*").as_deref(), Ok("net.core.*"));
        for wrong in ["*", "kernel.*", "vm.swappiness", "net.*.a", "net.core.somaxconn=9"] {
            assert!(parse_sysctl(wrong).is_err(), "{wrong}");
        }
    }
}
