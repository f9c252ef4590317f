//! `quiltd setup host`: a replica, a node and a login on one host. Each step finds what an earlier run has done.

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

/// Flags that both roles have, with different meanings, and those that this command sets itself.
const OMITTED: [&str; 9] =
    ["data_dir", "name", "metrics_listen", "id", "initial_cluster", "server", "cluster", "ca", "join_token_file"];
/// What Pods may not request, because the replica needs it.
const RESERVED: &str = "memory=256Mi";
/// As k3s sets it. Charts select such nodes by it.
const ROLE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const NODES: &str = "/api/v1/nodes";

#[derive(Debug, clap::Args)]
pub(super) struct Host {
    #[command(flatten)]
    pub(super) options: Options,
    /// Give the replica the capabilities that it needs to hold a floating address.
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
        // The hints of the roles name flags that have another form here.
        let translate = |text: &str| {
            text.replace("--name", "--node-name").replace("--data-dir", "data-dir (a key in the files of /etc/quiltd)")
        };
        self.run_steps(matches).map_err(|error| exit::reworded(error, translate))
    }

    fn run_steps(&self, matches: &ArgMatches) -> anyhow::Result<()> {
        let options = &self.options;
        let replica = Service::open(Role::Server)?;
        let node = Service::open(Role::Agent)?;
        let mut of_replica = Draft::open(Role::Server, matches)?;
        let mut of_node = Draft::open(Role::Agent, matches)?;
        for (draft, names) in [(&mut of_replica, &*self.tls_san), (&mut of_node, self.node_name.as_slice())] {
            if !names.is_empty() {
                draft.set("name", names.to_vec())?;
            }
        }
        replica.check_unit().and_then(|()| node.check_unit())?;
        config::parse(&of_replica.settings)?.check()?;
        let token = options.read_token(Purpose::Host)?;
        let is_replica = Owner::of(of_replica.settings.data_dir(), token.is_some())?.is_some();
        let stored = StoredNode::read(of_node.settings.data_dir()).map_err(agent_error)?;
        let own = server::own_login(&of_replica.settings)?;
        let ca_pem = match &token {
            Some(token) => token.reach()?.ca_pem,
            None => files::read(&own.ca).unwrap_or_default(),
        };
        check_control_plane(
            &ca_pem,
            is_replica.then_some(&of_replica),
            stored.as_ref().map(|stored| (stored, &of_node)),
        )?;
        // The node is checked first: a range cannot be changed once the replica runs.
        if self.check_node(&node, &mut of_node, stored.as_ref())? == RuntimeKind::Cri && stored.is_none() && !is_replica
        {
            check_pod_network(token.as_ref(), &of_replica)?;
        }
        if options.dry_run {
            server::start(&replica, &of_replica, options, self.allow_vip, token.as_ref())?;
            of_node.print();
            output::line("would start the service quiltd-agent, and log in");
            return Ok(());
        }

        let is_first = token.is_none();
        let known =
            StoredLogin::choose(None)?.filter(|login| has_ca(&login.ca, &ca_pem)).map(|login| login.connection());
        let connection = if let Some(token) = token {
            let login = Login::of_host(Connection::new(Vec::new(), None, None), options.confirm)
                .log_in(Some((token, Purpose::Host)));
            // An earlier run may have used the token up.
            let connection = login
                .map(|login| login.connection())
                .or_else(|error| known.filter(|it| it.status().is_ok()).ok_or(error))?;
            if stored.is_none() {
                check_node_name(&connection, &of_node)?;
            }
            let token =
                (!is_replica).then(|| NewSetupToken::new(Purpose::Server, None).request(&connection)).transpose()?;
            server::start(&replica, &of_replica, options, self.allow_vip, token.as_ref())?;
            connection
        } else {
            server::start(&replica, &of_replica, options, self.allow_vip, None)?;
            known.unwrap_or_else(|| own.connection())
        };
        let connection = self.refresh_login(&replica, connection)?;
        let data_dir = of_node.settings.data_dir().to_owned();
        check_membership(&connection, &of_replica)?;
        // A node that was deleted meanwhile needs a token too.
        agent::set_up(&node, of_node, options, Some(NewSetupToken::new(Purpose::Agent, None).request(&connection)?))?;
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

/// Hosts from one image often have one name. That is found before their replicas get a vote.
fn check_node_name(connection: &Connection, node: &Draft) -> anyhow::Result<()> {
    let name =
        node.settings.value("name").map(str::to_owned).or_else(machine::hostname).unwrap_or_default().to_lowercase();
    if name.is_empty() || connection.get::<Value>(&format!("{NODES}/{name}")).is_err() {
        return Ok(());
    }
    Err(Failure::Refused(format!("the cluster has a node {name} already")))
        .hint(format!("choose another --node-name; or, if that host is gone, run: kubectl delete node {name}"))
}

fn check_membership(connection: &Connection, replica: &Draft) -> anyhow::Result<()> {
    let data_dir = replica.settings.data_dir();
    let status = connection.status()?;
    let id = Owner::of(data_dir, false)?.context("the data of the replica is gone")?.replica.0;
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

/// Refuses a host whose replica or node belongs elsewhere, before its login is replaced.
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

/// Fails while the node is not ready.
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
