//! [`Leave`]: takes this host's replica, node and admin keys out of their control plane, and removes its services. Every
//! command that removes the replica's service does it this way, and so does a join that has failed.
//!
//! The only replica of a control plane has nothing to leave, so a new installation can continue with its data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ArgMatches;
use quilt_agent::{Reset, StoredNode};
use quilt_api_types::admin_keys::AdminKeys;
use quilt_api_types::hosts::{Host, HostNode};
use quilt_api_types::status::Status;
use quilt_host::config::{Role, Settings};
use quilt_host::exit::{self, Failure, Hinted, agent_error};
use quilt_host::identity::owner::Owner;
use quilt_host::join::derive_leave_secret;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::{http, output};
use quilt_values::field;
use reqwest::Method;

use super::draft::Draft;
use super::journal::{self, Before, Journal, Stage};
use super::keys::{self, Keys};
use super::service::Service;
use super::steps::{LEAVE, LeaveStep};
use super::{addresses, agent};
use crate::client::session::{Limit, Session};
use crate::client::{Connection, LEADER_STATUS, block_on};
use crate::host::parts::{self, KEYS};
use crate::operator::raft::{CHANGE_TIMEOUT, lacks_first_answer, read_complete_status};

/// The file in a data directory that says that its replica has left the control plane.
const LEFT_FILE: &str = "left";
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_HINT: &str = "or, to stop the replica although the others go on counting it, add --keep-membership";

/// The flag of the commands that remove a replica's service.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Membership {
    /// When removing the service, leave the replica, the node and the keys in the control plane. Until the host is set
    /// up again, the other replicas count it as failed, which can cost them their majority.
    #[arg(long)]
    pub(super) keep_membership: bool,
}

/// What leaves the control plane.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Replica,
    Host,
}

pub(super) struct Leave {
    /// The settings of the replica.
    settings: Settings,
    node_dir: PathBuf,
    services: Vec<Service>,
    /// What the journal says while the steps run.
    stage: Stage,
    /// A connection to the other replicas. `None` if this host has no key.
    connection: Option<Connection>,
    replica: Option<u64>,
    node: Option<HostNode>,
    keys: Vec<String>,
}

impl Leave {
    /// Returns a leave that removes nothing yet.
    fn new(replica: &Settings, node: &Settings, stage: Stage) -> Self {
        Self {
            settings: replica.clone(),
            node_dir: node.data_dir().to_owned(),
            services: Vec::new(),
            stage,
            connection: None,
            replica: None,
            node: None,
            keys: Vec::new(),
        }
    }

    /// Finds what has to be removed, and prints it. Refuses what would cost the majority. Nothing is changed.
    pub(super) fn plan(scope: Scope, membership: Membership, matches: &ArgMatches) -> anyhow::Result<Self> {
        let replica = Draft::open(Role::Server, matches)?.settings;
        let node = if scope == Scope::Host {
            Draft::open(Role::Agent, matches)?.settings
        } else {
            read_settings(Role::Agent)?
        };

        let mut leave = Self::new(&replica, &node, Stage::Leaving);
        if scope == Scope::Host {
            leave.services.push(Service::open(Role::Agent)?);
        }
        leave.services.push(Service::open(Role::Server)?);

        if !membership.keep_membership {
            leave.find_parts(scope, &node)?;
        }
        Ok(leave)
    }

    fn find_parts(&mut self, scope: Scope, node_settings: &Settings) -> anyhow::Result<()> {
        let data_dir = self.settings.data_dir().to_owned();
        // Damaged data must not keep anybody from removing the service.
        let owner = Owner::read(&data_dir, true).ok().flatten();
        let stored = StoredNode::read(&self.node_dir).ok().flatten().filter(|_| scope == Scope::Host);
        let has_left = data_dir.join(LEFT_FILE).exists();
        let id = owner.as_ref().map(|owner| owner.replica.0).filter(|_| !has_left);

        let is_running = id.is_some() && Service::open(Role::Server)?.is_running();
        let own = if is_running { self.ask_own_status().ok() } else { None };
        let (keys, status) = match own {
            Some(own) if is_only_member(&own, id) => return Ok(()),
            _ if owner.is_none() && !journal::key_file().exists() => (None, None),
            own => self.connect(node_settings, owner.as_ref(), own)?,
        };

        match (id, &status) {
            (_, Some(status)) if is_only_member(status, id) => return Ok(()),
            (Some(id), Some(status)) if !status.removed => {
                parts::check_replica_removal(status, id).map_err(|error| exit::reworded(error, add_keep_hint))?;
                self.replica = Some(id);
            }
            (Some(id), None) if is_running => {
                return Err(Failure::Refused(format!("cannot find out whether other replicas depend on replica {id}")))
                    .hint(format!("see quiltd status on another machine; {KEEP_HINT}"));
            }
            (Some(id), None) => output::note(&format!(
                "warning: replica {id} does not run, and cannot leave; if its control plane has other replicas, remove it \
                 there with quiltd host remove or quiltd operator raft remove {id}"
            )),
            _ => {}
        }

        match (keys, stored) {
            (Some(keys), stored) if scope == Scope::Host => self.find_node_and_keys(keys, stored.as_ref())?,
            (Some(keys), _) => self.connection = Some(keys.connection),
            (None, Some(node)) if !has_left => {
                output::note(&format!(
                    "the node stays in its cluster until you run: kubectl delete node {}",
                    node.name
                ));
            }
            (None, _) => {}
        }
        Ok(())
    }

    /// Returns this host's keys with a connection to the other replicas, and the best status that can be had. `own` is
    /// the status that this host's replica has given.
    fn connect(
        &self,
        node: &Settings,
        owner: Option<&Owner>,
        own: Option<Status>,
    ) -> anyhow::Result<(Option<Keys>, Option<Status>)> {
        let data_dir = self.settings.data_dir();
        let cas = [ReplicaFiles::new(data_dir).serving_ca(), journal::ca_file()];
        let Some(ca) = cas.into_iter().chain(node.value("ca").map(PathBuf::from)).find(|file| file.exists()) else {
            return Ok((None, own));
        };

        let journal = Journal::read()?;
        let is_unfinished = journal.is_some();
        let mut urls = journal.map(|journal| journal.addresses).unwrap_or_default();
        let login = keys::find_login(&files::read(&ca)?).map(|login| login.addresses).unwrap_or_default();
        let own_urls = [addresses::own_url(&self.settings)?, addresses::local_url(&self.settings)?];
        // The replica of an unfinished leave may be removed already, so it is not asked.
        let known = node.values("server").iter().chain(&login).chain(&own_urls);
        for url in known.filter(|url| !is_unfinished || !own_urls.contains(url)) {
            addresses::append(&mut urls, url.clone());
        }

        let mut keys = match Keys::find(&urls, &ca, data_dir) {
            Ok(Some(keys)) => keys,
            Ok(None) => return Ok((None, own)),
            Err(error) if is_unfinished || own.is_some_and(|own| !own.removed) || is_any_alive(&urls, &ca) => {
                return Err(Failure::Unavailable(format!("this host cannot leave: {}", exit::first_line(&error))))
                    .hint(format!("bring a majority of the replicas back; {KEEP_HINT}"));
            }
            Err(_) => return Ok((None, None)),
        };

        let session = Session::open(&keys.connection, Limit::Total)?;
        let status: Status = block_on(session.get(LEADER_STATUS))?;
        let status = if lacks_first_answer(&status) { read_complete_status(&keys.connection)? } else { status };
        if !self.is_same_control_plane(&status, owner, own.as_ref())? {
            return Ok((None, own));
        }

        // A removed replica may still say that it is ready, but can serve nothing.
        keys.connection.address = session.urls().into_iter().filter(|url| !own_urls.contains(url)).collect();
        if keys.connection.address.is_empty() {
            keys.connection.address = urls;
        }
        Ok((Some(keys), Some(status)))
    }

    /// Whether `status` is from the control plane of this host's replica. A copy that was restored from a backup has the
    /// CA and the keys of its original, and gives the same IDs to other replicas.
    fn is_same_control_plane(
        &self,
        status: &Status,
        owner: Option<&Owner>,
        own: Option<&Status>,
    ) -> anyhow::Result<bool> {
        if let Some(own) = own {
            return Ok(own.epoch == status.epoch);
        }

        let member = status.members.iter().find(|member| owner.is_some_and(|owner| owner.replica.0 == member.id));
        let address = addresses::peer_address(&self.settings, owner)?;
        Ok(member.is_none_or(|member| member.address == address))
    }

    fn find_node_and_keys(&mut self, keys: Keys, stored: Option<&StoredNode>) -> anyhow::Result<()> {
        let Keys { connection, own } = keys;
        let node_id = stored.map(|node| node.id.as_str());
        let record = find_record(&connection, &own, self.replica)?;

        // The node of a tenant's cluster is not found, since only the built-in cluster is asked.
        self.node = find_node(&connection, node_id, record.as_ref())?;
        match (&self.node, stored) {
            (Some(node), _) => parts::describe_node_removal(&connection, node)?,
            (None, Some(node)) if node.cluster != "default" => {
                output::note(&format!("the node stays in its cluster until you run: quiltd node delete {}", node.name));
            }
            (None, _) => {}
        }

        // A replica that has lost its data is known only by the record.
        if let Some(id) = record.as_ref().and_then(|host| host.replica).filter(|_| self.replica.is_none()) {
            parts::check_replica_removal(&read_complete_status(&connection)?, id)?;
            self.replica = Some(id);
        }

        // The keys on a machine that is only a replica are not those of a host: operators may use copies of them.
        if record.is_some() || stored.is_some_and(|node| node.cluster == "default") || journal::key_file().exists() {
            self.keys = record.into_iter().flat_map(|host| host.keys).chain(own).collect();
            parts::describe_revocation(&connection.get::<AdminKeys>(KEYS)?, &self.keys);
        }
        self.connection = Some(connection);
        Ok(())
    }

    /// Removes what a join has made, and keeps what the host had `before`.
    pub(super) fn take_back(before: &Before, addresses: &[String]) -> anyhow::Result<()> {
        before.check_data_dir()?;
        let stage = Stage::TakingBack(before.clone());
        Journal { stage: stage.clone(), addresses: addresses.to_vec() }.write()?;

        let node_settings = read_settings(Role::Agent)?;
        let mut leave = Self::new(&read_settings(Role::Server)?, &node_settings, stage);
        let node_id = StoredNode::read(&leave.node_dir).map_err(agent_error)?.map(|node| node.id);
        let is_new_node = before.node_id.is_none() || before.node_id != node_id;
        if is_new_node {
            leave.services.push(Service::open(Role::Agent)?);
        }
        leave.services.push(Service::open(Role::Server)?);

        let owner = Owner::read(&before.data_dir, true).ok().flatten();
        let id = owner.as_ref().map(|owner| owner.replica.0).filter(|_| !before.data_dir.join(LEFT_FILE).exists());
        match Keys::find(addresses, &journal::ca_file(), &before.data_dir)? {
            Some(Keys { connection, own }) => {
                if !leave.is_same_control_plane(&*connection.status()?, owner.as_ref(), None)? {
                    let text = "the control plane of the join has this replica's ID at another address";
                    return Err(Failure::Refused(text.into()).into());
                }

                let record = find_record(&connection, &own, id)?;
                leave.replica = id.or_else(|| record.as_ref()?.replica);
                if is_new_node {
                    leave.node = find_node(&connection, node_id.as_deref(), record.as_ref())?;
                }
                if !before.had_key {
                    leave.keys = own;
                }
                leave.connection = Some(connection);
            }
            // Without a key, only a replica that runs can remove itself. Data is deleted only once its replica has left.
            None if id.is_some() && !Service::open(Role::Server)?.is_running() => {
                return Err(Failure::Refused("the replica does not run, and this host has no valid key".into()).into());
            }
            None => leave.replica = id,
        }
        leave.run()
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        LEAVE.into_iter().try_for_each(|step| self.perform(step))
    }

    /// Returns the question to ask before [`Self::run`]. `question` is about the services only.
    pub(super) fn extend_question(&self, question: &str) -> String {
        if self.has_parts() {
            format!("This host leaves its control plane for good. {question}")
        } else {
            question.to_owned()
        }
    }

    /// Whether anything is taken out of the control plane.
    fn has_parts(&self) -> bool {
        self.replica.is_some() || self.node.is_some() || !self.keys.is_empty()
    }

    fn perform(&self, step: LeaveStep) -> anyhow::Result<()> {
        match (step, &self.connection, &self.stage) {
            (LeaveStep::Begin, Some(connection), Stage::Leaving) if self.has_parts() => {
                output::note("leaving the control plane");
                Journal { stage: Stage::Leaving, addresses: connection.address.clone() }.write()
            }
            (LeaveStep::RemoveReplica, ..) => self.replica.map_or(Ok(()), |id| self.remove_replica(id)),
            (LeaveStep::RemoveServices, ..) => self.services.iter().try_for_each(Service::remove),
            (LeaveStep::RemoveNode, Some(connection), _) => {
                self.node.as_ref().map_or(Ok(()), |node| parts::remove_node(connection, node))
            }
            (LeaveStep::DeleteNewData, _, Stage::TakingBack(before)) => self.delete_new_data(before),
            (LeaveStep::RevokeKeys, Some(connection), _) if !self.keys.is_empty() => {
                parts::revoke_keys(connection, &self.keys)
            }
            (LeaveStep::Finish, _, stage) => {
                if !self.keys.is_empty() || matches!(stage, Stage::TakingBack(before) if !before.had_key) {
                    quilt_durable::remove_optional(&journal::key_file())?;
                }
                if let Stage::TakingBack(before) = stage {
                    before.restore_settings()?;
                }
                Journal::remove()
            }
            _ => Ok(()),
        }
    }

    fn remove_replica(&self, id: u64) -> anyhow::Result<()> {
        if let Some(connection) = &self.connection {
            parts::remove_replica(connection, id)?;
        } else {
            // A replica may not know yet that an operator has removed it.
            parts::optional(self.ask_own(Method::DELETE, &format!("/api/admin/replicas/{id}"), 3 * CHANGE_TIMEOUT))?;
            output::line(&format!("removed replica {id}"));
        }

        let data_dir = match &self.stage {
            Stage::TakingBack(before) => &before.data_dir,
            _ => self.settings.data_dir(),
        };
        if ReplicaFiles::new(data_dir).bootstrap().exists() {
            files::write_public(&data_dir.join(LEFT_FILE), b"This replica has left its control plane.\n")?;
        }
        Ok(())
    }

    fn delete_new_data(&self, before: &Before) -> anyhow::Result<()> {
        before.delete_new_files()?;
        quilt_durable::remove_optional(&agent::token_file())?;
        if before.node_id.is_some() {
            return Ok(());
        }

        let Ok(Some(reset)) = Reset::open(&self.node_dir) else { return Ok(()) };
        block_on(async {
            // Claims are never deleted, whether they are from an earlier node or from the time of this join.
            if reset.claims() == 0 {
                Box::pin(reset.run(|_| {})).await.map_err(agent_error)
            } else {
                Box::pin(reset.remove_pods(|_| {})).await.map_err(agent_error)
            }
        })
    }

    fn ask_own_status(&self) -> anyhow::Result<Status> {
        Ok(serde_json::from_str(&self.ask_own(Method::GET, LEADER_STATUS, STATUS_TIMEOUT)?)?)
    }

    /// Sends a request to this host's replica, with the secret that needs no admin key.
    fn ask_own(&self, method: Method, path: &str, timeout: Duration) -> anyhow::Result<String> {
        let data_dir = self.settings.data_dir();
        let url = addresses::local_url(&self.settings)?;
        let ca_pem = files::read(&ReplicaFiles::new(data_dir).serving_ca())?;
        let request = http::direct_client(&ca_pem, timeout)?.request(method, format!("{url}{path}"));
        let request = request.bearer_auth(derive_leave_secret(data_dir)?);

        block_on(async {
            let response = request.send().await.map_err(|error| http::unreachable(&url, Some(&ca_pem), &error))?;
            if response.status().is_success() {
                Ok(response.text().await?)
            } else {
                Err(http::response_error(response).await)
            }
        })
    }
}

/// Returns the settings that the configuration files give a service.
fn read_settings(role: Role) -> anyhow::Result<Settings> {
    Ok(Draft::open(role, &ArgMatches::default())?.settings)
}

/// Whether a replica runs at one of these URLs, even if it has no majority.
fn is_any_alive(urls: &[String], ca: &Path) -> bool {
    let ask = |url: &String| {
        let client = http::direct_client(&files::read(ca)?, ALIVE_TIMEOUT)?;
        block_on(async { Ok(client.get(format!("{url}/livez")).send().await?) })
    };
    urls.iter().any(|url| ask(url).is_ok())
}

fn add_keep_hint(text: &str) -> String {
    format!("{text}; {KEEP_HINT}")
}

fn is_only_member(status: &Status, id: Option<u64>) -> bool {
    matches!(status.members.as_slice(), [only] if Some(only.id) == id)
}

/// Returns the record of the host that has one of these keys, or this replica.
fn find_record(connection: &Connection, keys: &[String], replica: Option<u64>) -> anyhow::Result<Option<Host>> {
    let is_own =
        |host: &Host| host.keys.iter().any(|key| keys.contains(key)) || replica.is_some() && host.replica == replica;
    Ok(parts::list_recorded(connection)?.into_iter().find(is_own))
}

/// Returns the Node with the ID in the agent's data directory. An agent that was killed as it registered has stored no
/// ID, and then the host's record has the Node.
fn find_node(connection: &Connection, id: Option<&str>, record: Option<&Host>) -> anyhow::Result<Option<HostNode>> {
    let node = id.map(|id| parts::find_node(connection, id)).transpose()?.flatten();
    let node = node.map(|node| {
        let text = |name| field::text_or_empty(&node, &["metadata", name]).to_owned();
        HostNode { name: text("name"), uid: text("uid") }
    });
    Ok(node.or_else(|| record?.node.clone()))
}

/// Refuses to set up a replica that has left its control plane.
pub(super) fn check_not_left(data_dir: &Path, owner: &Owner) -> anyhow::Result<()> {
    if data_dir.join(LEFT_FILE).exists() { Err(refuse_removed(data_dir, owner.replica.0)) } else { Ok(()) }
}

pub(super) fn refuse_removed(data_dir: &Path, id: u64) -> anyhow::Error {
    let hint = format!(
        "stop the service quiltd if it runs, move {} away, and repeat this command with --join-file",
        data_dir.display()
    );
    exit::hinted(Failure::Refused(format!("replica {id} on this host was removed from the control plane")), hint)
}
