//! `quiltd setup agent`: checks this host, writes the agent's configuration and systemd unit, and waits until the node
//! has joined its cluster.
//!
//! A *token* is the line that `quiltd setup token agent` prints. It has the addresses of the control plane's replicas,
//! the hash of their CA, and the secret with which a node joins. The *stored node* is the identity in the agent's data
//! directory, if the host has joined before.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quilt_agent::{AgentOptions, RuntimeKind, StoredNode};
use quilt_host::config::host_path;
use quilt_host::exit::{Failure, Hinted, agent_error, hinted};
use quilt_host::tls::files;
use quilt_host::{http, machine, output};

use super::draft::Draft;
use super::proxy::ProxyVariables;
use super::service::{Service, write_shared};
use super::{Options, checks, packages};
use crate::client::block_on;
use crate::setup_token::{Purpose, SetupToken};
use crate::{Command, config};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The unit's settings for an agent that runs containers. They confine nothing: containers would inherit any
/// confinement, and their containerd would not see the unit's mounts. When memory runs out, the kernel kills containers
/// before the agent.
const WITH_CONTAINERS: &str = "OOMScoreAdjust=-999\n";
/// The unit's settings for an agent that runs Pods as processes, which have no other confinement.
const WITH_PROCESSES: &str = "NoNewPrivileges=yes\nProtectClock=yes\nProtectControlGroups=yes\nProtectKernelModules=yes\n\
    ProtectKernelTunables=yes\nProtectSystem=full\nInaccessiblePaths=-/var/lib/quiltd\n";

pub(super) fn set_up(
    service: &Service,
    mut draft: Draft,
    options: &Options,
    token: Option<SetupToken>,
) -> anyhow::Result<()> {
    let node = StoredNode::read(draft.settings.data_dir()).map_err(agent_error)?;
    let proxy = ProxyVariables::read()?;
    let ca_file = host_path("/etc/quiltd/agent-ca.crt");
    let token_file = token_file();
    let one = |path: &Path| vec![path.display().to_string()];
    let pod_cidr = if node.is_none() { token.as_ref().and_then(|token| token.pod_cidr.clone()) } else { None };

    let reached = match token {
        Some(mut token) => {
            // Try `--server` too, because behind address translation the token's addresses may not lead to the
            // replicas.
            let other = draft.settings.values("server").iter().filter_map(|url| crate::client::tls_address(url).ok());
            let mut servers = token.addresses.clone();
            token.addresses.extend(other.filter(|url| !servers.contains(url)));
            let reached = token.reach()?;
            if let Some(node) = &node {
                check_same_cluster(node, &draft, token.cluster.as_deref(), &reached.ca_pem)?;
            }

            if !servers.contains(&reached.url) {
                servers.push(reached.url.clone());
            }
            draft.set("server", servers)?;
            draft.set("cluster", token.cluster.iter().cloned().collect())?;
            draft.set("ca", one(&ca_file))?;
            draft.set("join-token-file", one(&token_file))?;
            Some((token.secret, reached.ca_pem))
        }
        None if node.is_none() && draft.settings.value("join-token-file").is_none() => {
            return Err(Failure::Usage("--join-file is required: this host is no node yet".into()))
                .hint(Purpose::Agent.hint());
        }
        None => None,
    };
    set_defaults(&mut draft, node.as_ref())?;

    let Command::Agent(command) = config::parse(&draft.settings)?.command else { return Ok(()) };
    let agent = command.options()?;
    let confirm = || {
        let confirmed =
            block_on(async { Ok(tokio::time::timeout(PROBE_TIMEOUT, StoredNode::confirm(&agent)).await?) })?;
        confirmed.map_err(anyhow::Error::msg)
    };

    // Refuse a name that differs from the stored node's. The exception is a node that was deleted from its cluster: if
    // a token is given, it may join again with any name.
    if let Err(error) = StoredNode::check_name(&agent)
        && (reached.is_none() || confirm().is_ok())
    {
        return Err(agent_error(error));
    }
    if agent.runtime == RuntimeKind::Cri {
        packages::check_containers(&agent.containers, options)?;
        if let Some(range) = pod_cidr {
            checks::check_pod_network(&range, "join a cluster with another --pod-cidr")?;
        }
    }
    check_ports(service, &draft, &agent)?;

    if options.dry_run {
        draft.print();
        output::line("would start the service quiltd-agent");
        return Ok(());
    }

    if let Some((secret, ca_pem)) = reached {
        write_shared(&ca_file, &ca_pem)?;
        files::write_private(&token_file, secret.as_bytes())?;
    }
    draft.write()?;
    proxy.store()?;
    service.write_unit(if agent.runtime == RuntimeKind::Cri { WITH_CONTAINERS } else { WITH_PROCESSES })?;

    service.enable("restart")?;
    let name = service.wait("the node to join", options.wait_timeout, confirm)?;

    // The token is removed, because a node that was deleted would use it to join again.
    if agent.join_token_file.as_ref() == Some(&token_file) {
        draft.set("join-token-file", Vec::new())?;
        draft.write()?;
        quilt_durable::remove_optional(&token_file)?;
    }

    output::note(&format!("node {name} has joined the cluster {}", agent.cluster));
    Ok(())
}

/// Returns the file that has the join token until the node has joined.
pub(super) fn token_file() -> PathBuf {
    host_path("/etc/quiltd/agent-join.token")
}

pub(super) fn set_defaults(draft: &mut Draft, node: Option<&StoredNode>) -> anyhow::Result<()> {
    if node.is_none_or(|node| node.has_containers) {
        draft.set_default("runtime", "cri")?;
    }
    // Use a fixed port instead of a free one, so that firewall rules can name it.
    draft.set_default("kubelet-port", "10250")
}

/// Checks that the host has the node's address, and that the agent's ports are free unless the agent itself runs and
/// holds them.
pub(super) fn check_ports(service: &Service, draft: &Draft, agent: &AgentOptions) -> anyhow::Result<()> {
    if let Some(address) = agent.address.filter(|address| machine::is_foreign(*address)) {
        return Err(Failure::Usage(format!("this host does not have the address {address} of --node-ip")))
            .hint("choose one that ip address shows; an address behind NAT belongs in --node-external-ip");
    }
    if service.is_running() {
        return Ok(());
    }

    let address = agent.address.unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into());
    checks::check_port("kubelet-port", SocketAddr::new(address, agent.kubelet_port))?;
    checks::check_ports(&draft.settings)
}

/// Refuses to point an existing node at another cluster or control plane: the node would be unknown there, and would
/// stop its Pods.
pub(super) fn check_same_cluster(
    node: &StoredNode,
    draft: &Draft,
    cluster: Option<&str>,
    ca_pem: &str,
) -> anyhow::Result<()> {
    let trusted = draft.settings.value("ca").and_then(|file| files::read(file.as_ref()).ok());
    if cluster == Some(&node.cluster) && trusted.is_none_or(|it| http::share_certificate(&it, ca_pem)) {
        return Ok(());
    }

    let error = Failure::Refused(format!("this host is the node {} of another cluster", node.name));
    Err(hinted(error, "take it out first: quiltd setup agent --remove; quiltd agent reset"))
}
