//! `quiltd setup host`: sets up a replica, a node and a login on one host. The command can be repeated, since each step
//! detects what an earlier run has done.
//!
//! The two *roles* are the replica (`quiltd server`) and the node (`quiltd agent`). A *login* is the stored addresses,
//! CA and API key with which the command line reaches a control plane. A *setup token* is the line that
//! `quiltd setup token` prints, with which a host finds a control plane and joins it.

use anyhow::Context;
use clap::ArgMatches;
use quilt_agent::{RuntimeKind, StoredNode};
use quilt_host::config::Role;
use quilt_host::exit::{self, Failure, Hinted, agent_error};
use quilt_host::identity::owner::Owner;
use quilt_host::tls::files;
use quilt_host::{http, machine, output};
use quilt_values::{condition, field, well_known};
use reqwest::Method;
use serde_json::Value;

use super::draft::Draft;
use super::service::Service;
use super::{Options, agent, checks, packages, server};
use crate::client::{Connection, DEFAULT_ADDRESS};
use crate::login::{Login, StoredLogin};
use crate::setup_token::{NewSetupToken, Purpose, SetupToken};
use crate::{Command, config};

/// The flags that `setup host` does not take over from the two roles: those that have different meanings for a replica
/// and a node, and those that the command sets itself.
const OMITTED: [&str; 9] =
    ["data_dir", "name", "metrics_listen", "id", "initial_cluster", "server", "cluster", "ca", "join_token_file"];
/// The resources that are reserved for the replica, and that Pods cannot request.
const RESERVED: &str = "memory=256Mi";
/// The label of a node on a replica's host. k3s sets it too, and Helm charts select such nodes by it.
const ROLE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const NODES: &str = "/api/v1/nodes";

#[derive(Debug, clap::Args)]
pub(super) struct Host {
    #[command(flatten)]
    pub(super) options: Options,
    /// Give the replica the Linux capabilities that it needs to hold a floating address: a virtual IP address that
    /// moves between replicas.
    #[arg(long, conflicts_with = "remove")]
    allow_vip: bool,
    /// Name of the node; the hostname by default.
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Additional name or IP address for the replica's certificate; repeatable.
    #[arg(long, value_delimiter = ',', value_name = "HOST")]
    tls_san: Vec<String>,
}

/// Lets `setup host` take the flags of both roles.
pub(super) trait WithBothRoles {
    fn with_both_roles(self) -> Self;
}

impl WithBothRoles for clap::Command {
    fn with_both_roles(self) -> Self {
        let command = super::draft::add_flags::<crate::server::Server>(self, &OMITTED);
        super::draft::add_flags::<crate::agent::Agent>(command, &OMITTED)
    }
}

impl Host {
    pub(super) fn set_up(&self, matches: &ArgMatches) -> anyhow::Result<()> {
        // Rewrite the flags that errors name. The errors come from the replica, the agent and their logs, whose flags
        // have another form in this command.
        let translate = |text: &str| {
            text.replace("--name", "--node-name").replace("--data-dir", "data-dir (a key in the files of /etc/quiltd)")
        };
        self.run_steps(matches).map_err(|error| exit::reworded(error, translate))
    }

    fn run_steps(&self, matches: &ArgMatches) -> anyhow::Result<()> {
        let options = &self.options;
        let replica = Service::open(Role::Server)?;
        let node = Service::open(Role::Agent)?;
        let mut replica_draft = Draft::open(Role::Server, matches)?;
        let mut node_draft = Draft::open(Role::Agent, matches)?;
        if !self.tls_san.is_empty() {
            replica_draft.set("name", self.tls_san.clone())?;
        }
        if let Some(name) = &self.node_name {
            node_draft.set("name", vec![name.clone()])?;
        }
        replica.check_unit()?;
        node.check_unit()?;
        config::parse(&replica_draft.settings)?.check()?;

        let token = options.read_token(Purpose::Host)?;
        let is_replica = Owner::read(replica_draft.settings.data_dir(), token.is_some())?.is_some();
        let stored = StoredNode::read(node_draft.settings.data_dir()).map_err(agent_error)?;
        let own = server::own_login(&replica_draft.settings)?;
        let ca_pem = match &token {
            Some(token) => token.reach()?.ca_pem,
            None => files::read(&own.ca).unwrap_or_default(),
        };
        check_control_plane(
            &ca_pem,
            is_replica.then_some(&replica_draft),
            stored.as_ref().map(|stored| (stored, &node_draft)),
        )?;

        // The node is checked first, because it may conflict with the Pod address range, which cannot be changed once
        // the replica runs.
        let runtime = self.check_node(&node, &mut node_draft, stored.as_ref())?;
        if runtime == RuntimeKind::Cri && stored.is_none() && !is_replica {
            check_pod_network(token.as_ref(), &replica_draft)?;
        }

        if options.dry_run {
            server::start(&replica, &replica_draft, options, self.allow_vip, token.as_ref())?;
            node_draft.print();
            output::line("would start the service quiltd-agent, and log in");
            return Ok(());
        }

        let is_first = token.is_none();
        let known =
            StoredLogin::choose(None)?.filter(|login| has_ca(&login.ca, &ca_pem)).map(|login| login.connection());
        let connection = if let Some(token) = token {
            let login = Login::of_host(Connection::new(Vec::new(), None, None), options.confirm)
                .log_in(Some((token, Purpose::Host)));
            // If the login fails, fall back to a stored login that works, because an earlier run may have used the
            // token up.
            let connection = match login {
                Ok(login) => login.connection(),
                Err(error) => known.filter(|it| it.status().is_ok()).ok_or(error)?,
            };

            if stored.is_none() {
                check_node_name(&connection, &node_draft)?;
            }
            let token =
                if is_replica { None } else { Some(NewSetupToken::new(Purpose::Server, None).request(&connection)?) };
            server::start(&replica, &replica_draft, options, self.allow_vip, token.as_ref())?;
            connection
        } else {
            server::start(&replica, &replica_draft, options, self.allow_vip, None)?;
            known.unwrap_or_else(|| own.connection())
        };

        let connection = self.refresh_login(&replica, connection)?;
        let data_dir = node_draft.settings.data_dir().to_owned();
        check_membership(&connection, &replica_draft)?;

        // Create a join token even if this host is a node already, because that node may have been deleted from the
        // cluster meanwhile.
        let agent_token = NewSetupToken::new(Purpose::Agent, None).request(&connection)?;
        agent::set_up(&node, node_draft, options, Some(agent_token))?;
        let name = StoredNode::read(&data_dir).map_err(agent_error)?.context("the node was removed again")?.name;
        node.wait("the node to be ready", options.wait_timeout, || label_ready_node(&connection, &name))?;

        packages::check_kubectl(options);
        output::line(&format!("node {name} is ready; try: kubectl get nodes"));
        if is_first {
            output::note(
                "to add a host, give the output of quiltd setup token host to: quiltd setup host --join-file -",
            );
        }
        Ok(())
    }

    /// Completes the settings of the agent, and checks them and this host.
    fn check_node(
        &self,
        service: &Service,
        draft: &mut Draft,
        stored: Option<&StoredNode>,
    ) -> anyhow::Result<RuntimeKind> {
        agent::set_defaults(draft, stored)?;
        if draft.settings.value("runtime") == Some("cri") {
            draft.set_default("system-reserved", RESERVED)?;
        }

        // The agent's settings must parse before the replica runs, so placeholders stand in for those that will come
        // from the agent's setup token.
        let mut whole = draft.clone();
        for (key, stand_in) in [("server", DEFAULT_ADDRESS), ("cluster", "default"), ("ca", "ca.crt")] {
            whole.set_default(key, stand_in)?;
        }
        let Command::Agent(command) = config::parse(&whole.settings)?.command else {
            anyhow::bail!("expected an agent")
        };

        let agent = command.options()?;
        agent::check_ports(service, draft, &agent)?;
        if agent.runtime == RuntimeKind::Cri {
            packages::check_containers(&agent.containers, &self.options)?;
        }
        Ok(agent.runtime)
    }

    /// Stores the login with the addresses of all replicas, once they answer.
    fn refresh_login(&self, replica: &Service, connection: Connection) -> anyhow::Result<Connection> {
        let answer =
            replica.wait("the control plane to answer", self.options.wait_timeout, || match connection.status() {
                Err(error) if exit::is_temporary(&error) => Err(error),
                answer => Ok(answer),
            })?;

        let refuse = |error| {
            Failure::Usage(format!(
                "--join-file is required, since this host has no valid key: {}",
                exit::first_line(&error)
            ))
        };
        answer.map_err(refuse).hint(Purpose::Host.hint())?;
        Ok(Login::of_host(connection, self.options.confirm).log_in(None)?.connection())
    }
}

fn check_pod_network(token: Option<&SetupToken>, replica: &Draft) -> anyhow::Result<()> {
    let [(_, own), _] = server::read_ranges(&replica.settings)?.or_defaults();
    match token.map(|token| &token.pod_cidr) {
        None => checks::check_pod_network(&own.to_string(), "choose another --pod-cidr"),
        Some(Some(range)) => {
            checks::check_pod_network(range, "make this host only a replica, with quiltd setup server")
        }
        Some(None) => Ok(()),
    }
}

/// Refuses a node name that the cluster has already, before this host's replica gets a vote. Hosts from one disk image
/// often have the same name.
fn check_node_name(connection: &Connection, node: &Draft) -> anyhow::Result<()> {
    let name =
        node.settings.value("name").map(str::to_owned).or_else(machine::hostname).unwrap_or_default().to_lowercase();
    if name.is_empty() || connection.get::<Value>(&format!("{NODES}/{name}")).is_err() {
        return Ok(());
    }

    Err(Failure::Refused(format!("the cluster has a node {name} already")))
        .hint(format!("choose another --node-name; or, if that host is gone, run: kubectl delete node {name}"))
}

/// Fails if the replica on this host was removed from the control plane.
fn check_membership(connection: &Connection, replica: &Draft) -> anyhow::Result<()> {
    let data_dir = replica.settings.data_dir();
    let status = connection.status()?;
    let id = Owner::read(data_dir, false)?.context("the data of the replica is gone")?.replica.0;
    if status.joining.contains(&id) || status.members.iter().any(|member| member.id == id) {
        return Ok(());
    }

    Err(Failure::Refused(format!("replica {id} on this host was removed from the control plane"))).hint(format!(
        "run systemctl stop quiltd, move {} away, and repeat this command with --join-file",
        data_dir.display()
    ))
}

fn has_ca(file: &std::path::Path, ca_pem: &str) -> bool {
    files::read(file).is_ok_and(|own| http::share_certificate(&own, ca_pem))
}

/// Refuses a host whose replica or node belongs to another control plane, before its login is replaced.
fn check_control_plane(
    ca_pem: &str,
    replica: Option<&Draft>,
    node: Option<(&StoredNode, &Draft)>,
) -> anyhow::Result<()> {
    if let Some(Draft { settings, .. }) = replica
        && !has_ca(&server::own_login(settings)?.ca, ca_pem)
    {
        return Err(Failure::Refused("this host has a replica of another control plane".into())).hint(format!(
            "to give that one up, run quiltd setup host --remove and quiltd agent reset, which deletes the claims; \
             then move {} away, and repeat this command with --yes",
            settings.data_dir().display()
        ));
    }
    node.map_or(Ok(()), |(node, draft)| agent::check_same_cluster(node, draft, Some("default"), ca_pem))
}

/// Gives the Node the label [`ROLE_LABEL`]. Fails while the Node is not ready.
fn label_ready_node(connection: &Connection, name: &str) -> anyhow::Result<()> {
    let nodes: Value = connection.get(NODES)?;
    let is_own = |node: &&Value| field::text(node, &["metadata", "annotations", well_known::NAME]) == Some(name);
    let mut node = field::items(&nodes, &["items"]).iter().find(is_own).context("its Node does not exist")?.clone();
    let ready = condition::get(&node, "Ready").unwrap_or(&Value::Null);
    anyhow::ensure!(ready["status"] == "True", "{}", field::text_or_empty(ready, &["message"]));

    field::set(&mut node, &["metadata", "labels", ROLE_LABEL], "true");
    let path = format!("{NODES}/{}", field::text_or_empty(&node, &["metadata", "name"]));
    connection.execute(&Method::PUT, &path, &node)
}
