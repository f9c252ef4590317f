//! `quiltd setup host`: sets up a replica, a node and a login on one host. The command can be repeated, since each step
//! detects what an earlier run has done. This file makes the checks, and starts a host whose replica is the first or a
//! member already. `join` has the steps of any other host.
//!
//! The two *roles* are the replica (`quiltd server`) and the node (`quiltd agent`). A *login* is the stored addresses,
//! CA and API key with which the command line reaches a control plane. A *setup token* is the line that
//! `quiltd setup token` prints, with which a host finds a control plane and joins it.

use anyhow::Context;
use clap::ArgMatches;
use clap::parser::ValueSource;
use quilt_agent::{RuntimeKind, StoredNode};
use quilt_api_types::hosts::HostParts;
use quilt_api_types::status::Status;
use quilt_host::config::Role;
use quilt_host::exit::{self, Failure, Hinted, agent_error, hinted};
use quilt_host::identity::owner::Owner;
use quilt_host::tls::files;
use quilt_host::{machine, output};
use quilt_kube_api::control_plane::HOST_LABEL;
use quilt_values::{condition, field};
use reqwest::Method;
use serde_json::Value;

use super::draft::Draft;
use super::join::Join;
use super::journal::{self, Journal, Stage};
use super::keys::{self, Admission, Keys, Validity, has_ca};
use super::leave::{self, Leave};
use super::proxy::ProxyVariables;
use super::server::{Arrival, Rights};
use super::service::Service;
use super::{Options, addresses, agent, checks, packages, server};
use crate::client::{Connection, DEFAULT_ADDRESS};
use crate::confirm::Confirm;
use crate::host::parts::{self, NODES};
use crate::login::Login;
use crate::setup_token::{NewSetupToken, Purpose, SetupToken};
use crate::{Command, config};

/// The flags that `setup host` does not take over from the two roles: those that have different meanings for a replica
/// and a node, and those that the command sets itself.
const OMITTED: [&str; 9] =
    ["data_dir", "name", "metrics_listen", "id", "initial_cluster", "server", "cluster", "ca", "join_token_file"];
/// The resources that are reserved for the replica, and that Pods cannot request.
const RESERVED: &str = "memory=256Mi";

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
        let mut roles = self.open_roles(matches)?;
        if !options.dry_run {
            quilt_storage::finish_restore(roles.replica_draft.settings.data_dir())?;
        }

        let token = options.read_token(Purpose::Host)?;
        let unfinished = match Journal::read()? {
            Some(Journal { stage: Stage::Leaving, .. }) | None => None,
            Some(_) if options.dry_run => {
                output::line("would finish or take back the join that an earlier command has begun");
                return Ok(());
            }
            Some(Journal { stage: Stage::TakingBack(before), addresses }) => {
                output::note("taking back the join that has failed before");
                Leave::take_back(&before, &addresses)
                    .hint("repeat this command; or, to keep the replica's data, run quiltd setup host --remove")?;
                if token.is_none() {
                    return Err(require_token());
                }
                roles = self.open_roles(matches)?;
                None
            }
            Some(Journal { stage: Stage::Joining(before), addresses }) => Some((before, addresses)),
        };

        let admission = token.map(|token| anyhow::Ok(Admission { reached: token.reach()?, token })).transpose()?;
        let is_first = admission.is_none() && unfinished.is_none();
        let arrival = if is_first { Arrival::Other } else { Arrival::Joining };
        let is_replica = Owner::read(roles.replica_draft.settings.data_dir(), !is_first)?.is_some();

        // The replica of an existing host changes its addresses only on request.
        if !is_replica || unfinished.is_some() || matches.value_source("address") == Some(ValueSource::CommandLine) {
            addresses::follow_node_ip(&mut roles.replica_draft, &roles.node_draft)?;
        }
        let confirm = self.check_host(&mut roles, admission.as_ref(), arrival)?;
        if unfinished.is_none() {
            server::check(&roles.replica, &roles.replica_draft, arrival)?;
        }

        let mut connection = match (unfinished, admission) {
            (Some((before, addresses)), admission) => Join::resume(&roles, admission, before, addresses)?.run()?,
            (None, Some(admission)) if !is_replica => {
                let url = admission.reached.url.clone();
                let join = Join::check(&roles, admission)?;
                if options.dry_run {
                    return roles.print_plan(Some(&url));
                }
                join.run()?
            }
            (None, _) if options.dry_run => return roles.print_plan(None),
            (None, admission) => roles.start(admission.as_ref())?,
        };

        addresses::append(&mut connection.address, addresses::local_url(&roles.replica_draft.settings)?);
        Login::of_host(connection, confirm).log_in(None)?;

        self.print_next_steps(&roles.read_parts()?.name);
        if is_first {
            output::note(
                "to add a host, give the output of quiltd setup token host to: quiltd setup host --join-file -",
            );
        }
        Ok(())
    }

    fn open_roles(&self, matches: &ArgMatches) -> anyhow::Result<Roles<'_>> {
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
        Ok(Roles { replica, node, replica_draft, node_draft, options: &self.options, rights: self.allow_vip.into() })
    }

    /// Checks the node and the login against this host and the control plane. Returns whether the user has agreed to
    /// replace the login.
    fn check_host(
        &self,
        roles: &mut Roles<'_>,
        admission: Option<&Admission>,
        arrival: Arrival,
    ) -> anyhow::Result<Confirm> {
        let Roles { node, replica_draft, node_draft, .. } = roles;
        let is_replica = Owner::read(replica_draft.settings.data_dir(), arrival == Arrival::Joining)?.is_some();
        let stored = StoredNode::read(node_draft.settings.data_dir()).map_err(agent_error)?;
        let ca_pem = match admission {
            Some(admission) => admission.reached.ca_pem.clone(),
            None if arrival == Arrival::Joining => files::read(&journal::ca_file())?,
            None => files::read(&server::own_login(&replica_draft.settings)?.ca).unwrap_or_default(),
        };
        check_control_plane(
            &ca_pem,
            is_replica.then_some(&*replica_draft),
            stored.as_ref().map(|stored| (stored, &*node_draft)),
        )?;

        // The node is checked first, because it may conflict with the Pod address range, which cannot be changed once
        // the replica runs.
        let runtime = self.check_node(node, node_draft, stored.as_ref())?;
        if runtime == RuntimeKind::Cri && stored.is_none() && !is_replica {
            check_pod_network(admission.map(|admission| &admission.token), replica_draft)?;
        }

        if self.options.dry_run {
            return Ok(self.options.confirm);
        }
        Login::of_host(Connection::new(Vec::new(), None, None), self.options.confirm).confirm_early(&ca_pem)?;
        Ok(Confirm::GIVEN)
    }

    /// Completes the settings of the agent, and checks them and this host.
    fn check_node(
        &self,
        service: &Service,
        draft: &mut Draft,
        stored: Option<&StoredNode>,
    ) -> anyhow::Result<RuntimeKind> {
        ProxyVariables::read()?;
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

    fn print_next_steps(&self, name: &str) {
        let command = if packages::check_kubectl(&self.options) { "kubectl get nodes" } else { "quiltd node list" };
        // The login is root's. Root writes nothing into the home of another user, who controls every path in there.
        match std::env::var_os("SUDO_USER").filter(|user| !user.is_empty() && user != "root") {
            Some(user) => output::line(&format!(
                "node {name} is ready; log in as {} with: sudo quiltd setup token login | quiltd login --join-file -\n\
                 then try: {command}",
                user.display()
            )),
            None => output::line(&format!("node {name} is ready; try: {command}")),
        }
    }
}

/// The two services of a host, with the settings that they are about to get.
pub(super) struct Roles<'a> {
    pub(super) replica: Service,
    node: Service,
    pub(super) replica_draft: Draft,
    node_draft: Draft,
    pub(super) options: &'a Options,
    pub(super) rights: Rights,
}

impl Roles<'_> {
    /// Returns the name and the address of this host, with the replica and the node that are on its disk.
    pub(super) fn read_parts(&self) -> anyhow::Result<HostParts> {
        let settings = &self.replica_draft.settings;
        let owner = Owner::read(settings.data_dir(), true)?;
        let stored = StoredNode::read(self.node_draft.settings.data_dir()).map_err(agent_error)?;

        let given = self.node_draft.settings.value("name").or_else(|| Some(&stored.as_ref()?.name));
        let name = given.map(str::to_owned).or_else(|| Some(machine::hostname()?.to_lowercase()));
        Ok(HostParts {
            name: name.ok_or_else(|| Failure::Usage("--node-name is required on a host without a hostname".into()))?,
            address: addresses::peer_address(settings, owner.as_ref())?,
            replica: owner.map(|owner| owner.replica.0),
            node_id: stored.map(|node| node.id),
            keys: Vec::new(),
        })
    }

    fn print_plan(&self, join_url: Option<&str>) -> anyhow::Result<()> {
        server::print_plan(&self.replica_draft, join_url)?;
        self.node_draft.print();
        output::line("would start the service quiltd-agent, and log in");
        Ok(())
    }

    /// Starts a host that begins a control plane, or whose replica is a member already. Returns a connection with the key
    /// for root's login.
    fn start(&self, admission: Option<&Admission>) -> anyhow::Result<Connection> {
        let settings = &self.replica_draft.settings;
        let own = server::own_login(settings)?;
        let find_keys = |urls: &[String]| Keys::find(urls, &own.ca, settings.data_dir());

        if let Some(admission) = admission {
            let known = find_keys(&admission.token.addresses)?;
            let parts =
                HostParts { keys: known.iter().flat_map(|keys| keys.own.clone()).collect(), ..self.read_parts()? };
            let validity = admission.check(&parts)?;
            match known {
                Some(_) => {}
                None if validity == Validity::UsedUp => return Err(keys::refuse_used_token()),
                None => admission.get_key(&parts)?,
            }
        }
        server::launch(&self.replica, &self.replica_draft, self.options, self.rights, Arrival::Other)?;

        let login = keys::find_login(&files::read(&own.ca)?);
        let known = login.as_ref().map(|login| &login.addresses).or_else(|| Some(&admission?.token.addresses));
        let mut urls = known.unwrap_or(&own.addresses).clone();
        addresses::append(&mut urls, addresses::local_url(settings)?);
        let found = self.replica.wait("the control plane to answer", self.options.wait_timeout, || find_keys(&urls))?;
        let mut keys = found.ok_or_else(require_token)?;

        let status = keys.connection.status()?;
        check_membership(&status, &self.replica_draft)?;
        if status.members.len() == 1 {
            addresses::replace_former(&mut keys.connection.address, addresses::own_url(settings)?);
        }
        self.start_node(&keys)?;
        // A leave that was killed before its first change is given up.
        Journal::remove()?;

        // A key that root has logged in with stays root's key.
        let with_login = login.map(|login| keys.connection.with_only_key(Some(login.token_file)));
        Ok(with_login.filter(|connection| connection.status().is_ok()).unwrap_or(keys.connection))
    }

    /// Starts the agent, waits until its node is ready, and records the parts of this host.
    pub(super) fn start_node(&self, keys: &Keys) -> anyhow::Result<()> {
        // Create a join token even if this host is a node already, because that node may have been deleted from the
        // cluster meanwhile.
        let mut token = NewSetupToken::for_node_beside_replica().request(&keys.connection)?;
        addresses::append(&mut token.addresses, addresses::local_url(&self.replica_draft.settings)?);
        agent::set_up(&self.node, self.node_draft.clone(), self.options, Some(token))?;

        let parts = self.read_parts()?;
        let id = parts.node_id.as_deref().context("the node was removed again")?;
        keys.record(&parts)?;
        self.node.wait("the node to be ready", self.options.wait_timeout, || label_ready_node(&keys.connection, id))
    }
}

pub(super) fn require_token() -> anyhow::Error {
    hinted(Failure::Usage("--join-file is required, since this host has no valid key".into()), Purpose::Host.hint())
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

/// Fails if the replica on this host was removed from the control plane. Warns if it has no vote, or cannot get the peer
/// address that this command has set.
fn check_membership(status: &Status, replica: &Draft) -> anyhow::Result<()> {
    let data_dir = replica.settings.data_dir();
    let id = Owner::read(data_dir, false)?.context("the data of the replica is gone")?.replica.0;
    let member = status.members.iter().find(|member| member.id == id);

    let wanted = replica.settings.value("peer-advertise").filter(|_| replica.is_changed("peer-advertise"));
    if let Some((member, wanted)) = member.zip(wanted)
        && member.address != wanted
        && status.members.len() > 1
    {
        output::note(&format!(
            "warning: the other replicas go on dialling {}; to move this one to {wanted}, let the host leave with quiltd \
             setup host --remove, and join again",
            member.address
        ));
    }

    match member {
        _ if status.joining.contains(&id) => {}
        Some(member) if member.voter => {}
        Some(_) => output::note(&format!(
            "warning: replica {id} has no vote; to give it one: quiltd operator raft promote {id}"
        )),
        None => return Err(leave::refuse_removed(data_dir, id)),
    }
    Ok(())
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

/// Gives the Node with this UID the label of a host. Fails while the Node is not ready.
fn label_ready_node(connection: &Connection, id: &str) -> anyhow::Result<()> {
    let mut node = parts::find_node(connection, id)?.context("its Node does not exist")?;
    let ready = condition::get(&node, "Ready").unwrap_or(&Value::Null);
    anyhow::ensure!(ready["status"] == "True", "{}", field::text_or_empty(ready, &["message"]));

    field::set(&mut node, &["metadata", "labels", HOST_LABEL], "true");
    let path = format!("{NODES}/{}", field::text_or_empty(&node, &["metadata", "name"]));
    connection.execute(&Method::PUT, &path, &node)
}
