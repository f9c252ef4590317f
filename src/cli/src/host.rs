//! `quiltd host`: lists the hosts, and removes one that is lost. A *host* is a machine that `quiltd setup host` has
//! given three *parts*: a replica, a node in the built-in cluster, and an admin key.

pub(crate) mod parts;

use std::time::{Duration, Instant};

use clap::Subcommand;
use quilt_api_types::admin_keys::AdminKeys;
use quilt_api_types::hosts::{Host as Parts, HostNode, Hosts};
use quilt_api_types::nodes::NodeProblem;
use quilt_api_types::status::{Member, Status};
use quilt_host::exit::{self, Failure, Hinted, hinted};
use quilt_host::identity::names::host_of;
use quilt_host::output;
use quilt_kube_api::control_plane::HOST_LABEL;
use quilt_values::{condition, field, well_known};
use serde_json::Value;

use self::parts::{KEYS, NODES};
use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::cell;
use crate::operator::raft::read_complete_status;

/// A replica counts as lost once the leader has not heard from it for this long.
const SILENT_MS: u64 = 2_000;
/// How long to wait for that, since the host may have stopped only a moment ago.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
const SILENCE_INTERVAL: Duration = Duration::from_millis(250);

/// List the hosts that quiltd setup host has made, and remove a lost one with its replica, its node and its keys.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd host list\n  quiltd host remove host-3 --dry-run")]
pub(crate) struct Host {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the hosts with their replicas, nodes and admin keys.
    #[command(after_help = "Examples:\n  quiltd host list\n  quiltd host list -o json")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Remove the replica, the node and the admin keys of a host that is lost. Asks for confirmation.
    ///
    /// The command names the PersistentVolumeClaims whose data was on the host. It refuses a host whose replica still
    /// answers: run quiltd uninstall there. The command can be repeated.
    #[command(after_help = "Examples:\n  quiltd host remove host-3 --dry-run\n  quiltd host remove host-3 --yes")]
    Remove {
        /// Name of the host, which is that of its node.
        name: String,
        /// Print what would be removed, and change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
}

/// What the control plane knows about its hosts.
struct Inventory {
    status: Status,
    keys: AdminKeys,
    /// The Nodes with the label of a host.
    nodes: Vec<Value>,
    hosts: Hosts,
}

impl Host {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let inventory = Inventory::read(&self.connection)?;
        match &self.verb {
            Verb::List { output } => output.show(&inventory.hosts, |list| {
                let rows: Vec<_> = list.hosts.iter().map(|host| inventory.row(host)).collect();
                output::table(&["NAME", "ADDRESS", "REPLICA", "NODE", "KEYS"], &rows);
            }),
            Verb::Remove { name, dry_run, confirm } => {
                let host = self.check_removal(&inventory, name)?;
                if *dry_run {
                    return Ok(());
                }
                confirm.ask(&format!("Remove the host {name}?"))?;
                self.remove(host)
            }
        }
    }

    /// Finds the host, refuses it unless it can be removed safely, and prints what its removal does.
    fn check_removal<'a>(&self, inventory: &'a Inventory, name: &str) -> anyhow::Result<&'a Parts> {
        let host = inventory.hosts.hosts.iter().find(|host| host.name == name);
        let host = host
            .ok_or_else(|| Failure::NotFound(format!("host '{name}' not found")))
            .hint("quiltd host list shows the hosts; remove any other node with kubectl delete node")?;

        if host.keys.contains(&inventory.keys.own_id) {
            return Err(Failure::Refused(format!("this command uses an admin key of {name}, which would be revoked")))
                .hint("on that host, run quiltd uninstall; elsewhere, first get a key of your own: quiltd setup token login | quiltd login --join-file -");
        }
        if let Some(id) = host.replica {
            let status = self.wait_for_silence(name, id)?;
            parts::check_replica_removal(&status, id)?;
        }

        if let Some(node) = &host.node {
            parts::describe_node_removal(&self.connection, node)?;
        }
        parts::describe_revocation(&inventory.keys, &host.keys);
        inventory.warn_of_similar_keys(host);
        inventory.warn_of_unclaimed_replicas(host);
        Ok(host)
    }

    /// Returns the status once the replica is silent. Two machines from one disk image have the same name, so a name
    /// that is taken does not show that its host is gone.
    fn wait_for_silence(&self, name: &str, id: u64) -> anyhow::Result<Status> {
        let started = Instant::now();
        loop {
            let status = read_complete_status(&self.connection)?;
            match judge_contact(&status, id) {
                Contact::Silent => return Ok(status),
                _ if started.elapsed() <= SILENCE_TIMEOUT => std::thread::sleep(SILENCE_INTERVAL),
                Contact::Answers => {
                    return Err(Failure::Refused(format!("{name} is not lost: its replica {id} answers")))
                        .hint("run quiltd uninstall on that host, or switch it off first");
                }
                Contact::Unknown => {
                    let reason = format!("cannot find out whether {name} is lost: no leader answers");
                    return Err(Failure::Unavailable(reason)).hint("see quiltd status, and try again");
                }
            }
        }
    }

    /// Removes the replica first, because Raft may refuse that. The host stays listed until its last part is gone.
    fn remove(&self, host: &Parts) -> anyhow::Result<()> {
        if let Some(id) = host.replica {
            parts::remove_replica(&self.connection, id)?;
        }
        if let Some(node) = &host.node {
            parts::remove_node(&self.connection, node)?;
        }
        parts::revoke_keys(&self.connection, &host.keys)?;

        output::line(&format!("removed the host {}", host.name));
        Ok(())
    }
}

/// Whether the leader has just heard from a replica.
fn answers(status: &Status, id: u64) -> bool {
    let contact = status.members.iter().find(|member| member.id == id).and_then(|member| member.last_contact_ms);
    status.leader == Some(id) || contact.is_some_and(|ms| ms < SILENT_MS)
}

/// What a status shows about the leader's contact with a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    Answers,
    Silent,
    /// The status is a follower's own, because no leader has answered in time. Only the leader knows the contacts.
    Unknown,
}

fn judge_contact(status: &Status, id: u64) -> Contact {
    if !status.is_from_leader() {
        return Contact::Unknown;
    }

    if answers(status, id) { Contact::Answers } else { Contact::Silent }
}

/// Says whether a Node is ready, and which problems it has.
fn describe_node(node: &Value) -> String {
    let mut words = vec![if condition::is_true(node, "Ready") { "Ready" } else { "NotReady" }.to_owned()];
    words.extend(NodeProblem::list(node).into_iter().map(|problem| problem.condition));
    words.join(",")
}

impl Inventory {
    fn read(connection: &Connection) -> anyhow::Result<Self> {
        let status = Status::clone(&*connection.status()?);
        let keys = connection.get(KEYS).map_err(|error| {
            if status.leader.is_some() {
                return error;
            }
            let hint = "bring a majority of the replicas back; if they are lost for good, see quiltd operator recover";
            hinted(Failure::Unavailable(exit::first_line(&error)), hint)
        })?;

        let selector = format!("{HOST_LABEL}%3Dtrue,{}%3Dtrue", well_known::AGENT);
        let nodes: Value = connection.get(&format!("{NODES}?labelSelector={selector}"))?;
        let nodes = field::items(&nodes, &["items"]).to_vec();

        let mut hosts = parts::list_recorded(connection)?;
        add_unrecorded(&mut hosts, &nodes, &status);
        hosts.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(Self { status, keys, nodes, hosts: Hosts { hosts } })
    }

    fn row(&self, host: &Parts) -> Vec<String> {
        let replica = host.replica.map(|id| {
            let is_voter = self.status.members.iter().any(|member| member.id == id && member.voter);
            let silent = if answers(&self.status, id) { "" } else { ", silent" };
            format!("{id} ({}{silent})", if is_voter { "voter" } else { "learner" })
        });
        let node = host.node.as_ref().map(|own| {
            let stored = self.nodes.iter().find(|node| node["metadata"]["uid"] == own.uid);
            stored.map_or_else(|| "registered".to_owned(), describe_node)
        });
        let keys = self.keys.keys.iter().filter(|key| host.keys.contains(&key.id));
        let keys = keys.map(|key| key.name.as_str()).collect::<Vec<_>>().join(",");

        vec![host.name.clone(), cell(Some(host_of(&host.address))), cell(replica), cell(node), cell(Some(keys))]
    }

    /// Names the silent replicas of no host, if this host has none. One without a record may have its replica at another
    /// address than its node.
    fn warn_of_unclaimed_replicas(&self, host: &Parts) {
        let is_unclaimed = |id| self.hosts.hosts.iter().all(|host| host.replica != Some(id));
        for member in self.status.members.iter().filter(|_| host.replica.is_none()) {
            let Member { id, address, .. } = member;
            if is_unclaimed(*id) && !answers(&self.status, *id) {
                output::note(&format!(
                    "warning: replica {id} at {address} is silent, and stays, since it is of no known host; if it was on {}, \
                     run: quiltd operator raft remove {id}",
                    host.name
                ));
            }
        }
    }

    /// Names the keys that may be on the host's disk, although they are not recorded as its keys.
    fn warn_of_similar_keys(&self, host: &Parts) {
        let suffix = format!("@{}", host.name);
        let may_have_first = host.keys.is_empty() && host.replica == Some(1);
        for key in self.keys.keys.iter().filter(|key| !host.keys.contains(&key.id)) {
            if key.name.ends_with(&suffix) || may_have_first && key.name == "first" {
                output::note(&format!(
                    "warning: the key {} stays, since only its name points to this host; if it was there, run: quiltd \
                     operator keys revoke {}",
                    output::printable(&key.name),
                    key.id
                ));
            }
        }
    }
}

/// Adds the hosts that have no record. Each of `nodes` is such a host, together with the replica that has its IP
/// address. Nothing but names links a key to them, so they have none.
fn add_unrecorded(hosts: &mut Vec<Parts>, nodes: &[Value], status: &Status) {
    for node in nodes {
        let text = |path: &[&str]| field::text_or_empty(node, path).to_owned();
        let own = HostNode { name: text(&["metadata", "name"]), uid: text(&["metadata", "uid"]) };
        let name = text(&["metadata", "annotations", well_known::NAME]);
        if hosts.iter().any(|host| host.name == name) {
            continue;
        }

        let addresses = field::items(node, &["status", "addresses"]);
        let is_here =
            |peer: &str| addresses.iter().any(|it| it["type"] == "InternalIP" && it["address"] == host_of(peer));
        let is_free = |id| hosts.iter().all(|host| host.replica != Some(id));
        let member = status.members.iter().find(|member| is_here(&member.address) && is_free(member.id));

        let address = member.map(|member| member.address.clone()).unwrap_or_default();
        hosts.push(Parts { name, address, replica: member.map(|member| member.id), node: Some(own), keys: Vec::new() });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn only_the_leader_can_tell_that_a_replica_is_silent() {
        for (leader, contact_ms, expected) in [
            (Some(1), Some(0), Contact::Answers),
            (Some(1), Some(SILENT_MS), Contact::Silent),
            (Some(1), None, Contact::Silent),
            (Some(3), None, Contact::Unknown),
            (None, None, Contact::Unknown),
        ] {
            let members = json!([{"id": 2, "last_contact_ms": contact_ms}]);
            let status = typed(json!({"id": 1, "leader": leader, "members": members}));
            assert_eq!(judge_contact(&status, 2), expected, "leader {leader:?}, contact {contact_ms:?}");
        }
    }

    #[test]
    fn a_host_without_a_record_has_only_the_unclaimed_replica_at_its_address() {
        let node = |name: &str, ip: &str| {
            json!({"metadata": {"name": name, "uid": name, "annotations": {well_known::NAME: name}},
                "status": {"addresses": [{"type": "InternalIP", "address": ip}]}})
        };
        let nodes =
            [node("a", "10.0.0.1"), node("b", "10.0.0.2"), node("claims-a", "10.0.0.1"), node("c", "10.0.0.22")];
        let status =
            typed(json!({"members": [{"id": 1, "address": "10.0.0.1:7443"}, {"id": 2, "address": "10.0.0.2:7443"}]}));

        let mut hosts = vec![Parts { name: "a".into(), replica: Some(1), ..Parts::default() }];
        add_unrecorded(&mut hosts, &nodes, &status);

        let found: Vec<_> = hosts.iter().map(|host| (host.name.as_str(), host.replica)).collect();
        assert_eq!(found, [("a", Some(1)), ("b", Some(2)), ("claims-a", None), ("c", None)]);
    }
}
