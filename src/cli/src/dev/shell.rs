//! For users of `quiltd dev` at a shell: the file `DIR/env` to source, `DIR/bin` with the programs, and a message with
//! commands to try.
//!
//! `DIR` is the directory in which `quiltd dev` keeps all its data. The commands are those of
//! `docs/start/one-machine.md`.

use std::fmt::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use quilt_host::tls::files;

use crate::dev::layout::Layout;
use crate::dev::relay;

/// The environment variable with the absolute path of a kubectl that is not on the `PATH`.
const KUBECTL: &str = "QUILTD_KUBECTL";

/// The smallest control plane that survives the loss of a replica.
const REPLICAS_FOR_FAILOVER: usize = 3;

const PROCESS_WORKLOAD: &str = "kubectl create deployment hello --image=none --replicas=3 -- /bin/sh -c 'while :; do date; sleep 1; done'\n  \
    kubectl rollout status deployment hello";

/// The example of the README.
const CONTAINER_WORKLOAD: &str = "kubectl create deployment nginx --image=nginx:1.21 --port=80 --replicas=3\n  \
    kubectl expose deployment nginx --port=80 --type=LoadBalancer\n  \
    kubectl rollout status deployment nginx\n  \
    curl \"http://$(kubectl get service nginx -o jsonpath='{.status.loadBalancer.ingress[0].ip}')\"";

/// Writes `DIR/env` and fills `DIR/bin`.
pub(crate) fn prepare(layout: &Layout) -> anyhow::Result<()> {
    let bin = layout.dir.join("bin");
    files::private_dir(&bin)?;
    link(&std::env::current_exe().context("cannot determine the path of quiltd")?, &bin.join("quiltd"))?;
    if let Some(kubectl) = std::env::var_os(KUBECTL).map(PathBuf::from).filter(|path| path.is_absolute()) {
        link(&kubectl, &bin.join("kubectl"))?;
    }
    files::write_private(&layout.dir.join("env"), environment(layout, &bin).as_bytes())
}

fn link(program: &Path, link: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(link) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot replace '{}'", link.display()));
        }
        _ => {}
    }
    symlink(program, link).with_context(|| format!("cannot create '{}'", link.display()))
}

fn environment(layout: &Layout, bin: &Path) -> String {
    let addresses: Vec<&str> = layout.replicas.iter().map(|replica| replica.api.as_str()).collect();
    let data_dirs: Vec<String> = layout.agents.iter().map(|agent| agent.data_dir.display().to_string()).collect();
    let mut variables = vec![
        ("KUBECONFIG", layout.kubeconfig.display().to_string()),
        ("QUILTD_ADDRESS", addresses.join(",")),
        ("QUILTD_CA", layout.ca.display().to_string()),
        ("QUILTD_TOKEN_FILE", layout.admin_key_file.display().to_string()),
        ("QUILTD_TENANT_KEY_FILE", layout.api_key_file.display().to_string()),
    ];
    if !data_dirs.is_empty() {
        variables.push(("QUILTD_AGENT_DIRS", data_dirs.join(":")));
    }

    let mut text = "# Source this file to use kubectl and quiltd with this development control plane.\n".to_owned();
    for (name, value) in variables {
        let _infallible = writeln!(text, "export {name}={}", quoted(&value));
    }
    let _infallible = writeln!(text, "export PATH={}:$PATH", quoted(&bin.display().to_string()));

    // Exempt the nodes' addresses from the HTTP proxy, which cannot reach them. Services of type LoadBalancer are
    // reached at these addresses.
    if layout.has_containers() && !relay::proxies().is_empty() {
        let nodes: Vec<String> = layout.agents.iter().map(|agent| agent.address.to_string()).collect();
        let _infallible = writeln!(text, "export no_proxy=\"{},${{no_proxy:-${{NO_PROXY:-}}}}\"", nodes.join(","));
    }
    text
}

/// Quotes a word for a POSIX shell, if necessary.
fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-:,=".contains(c);
    if text.chars().all(plain) { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Returns the message that is shown once everything runs. Each indented line can be typed as it is.
pub(crate) fn greeting(layout: &Layout, elapsed: Duration) -> String {
    let path = |name: &str| quoted(&layout.dir.join(name).display().to_string());
    let count = layout.replicas.len();
    let several = |count: usize, what: &str| format!("{count} {what}{}", if count == 1 { "" } else { "s" });
    let replicas = several(count, "replica");
    let agents = several(layout.agents.len(), "agent");
    let (pods, workload, name) = match layout.runtime {
        "cri" => (" with containers", CONTAINER_WORKLOAD, "nginx"),
        "simulated" => (" with simulated Pods", PROCESS_WORKLOAD, "hello"),
        _ => ("", PROCESS_WORKLOAD, "hello"),
    };

    let mut text = format!(
        "Started {replicas} and {agents}{pods} in {seconds:.1} s; data in {dir}\n\n\
         In another terminal:\n  \
         . {env}\n  \
         quiltd status\n  \
         kubectl get nodes\n  \
         {workload}\n  \
         kubectl get pods -o wide\n  \
         quiltd placement list\n\n",
        seconds = elapsed.as_secs_f32(),
        dir = layout.dir.display(),
        env = path("env"),
    );

    if layout.runtime == "cri" {
        text.push_str("Without a registry, use the image demo:1.\n\n");
    }
    if count >= REPLICAS_FOR_FAILOVER {
        let _infallible = write!(
            text,
            "Kill the leader and continue with another replica:\n  \
             leader=$(quiltd status -o jsonpath={{.leader}})\n  \
             kill -9 \"$(cat {run}/replica-$leader.pid)\"\n  \
             kubectl --context \"replica-$((leader % {count} + 1))\" scale deployment {name} --replicas=5\n  \
             quiltd status\n\n",
            run = path("run"),
        );
    }
    text.push_str("`quiltd ui` opens the web console. Ctrl-C stops everything.");
    text
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[test]
    fn only_special_characters_are_quoted() {
        assert_eq!(quoted("/tmp/quilt/ca.crt"), "/tmp/quilt/ca.crt");
        assert_eq!(quoted("/home/a b/it's"), r"'/home/a b/it'\''s'");
    }
}
