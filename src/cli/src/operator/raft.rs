//! `quiltd operator raft`: Raft membership and leadership.

use std::time::{Duration, Instant};

use clap::Subcommand;
use quilt_api_types::operators::{NewReplica, Promotion, Transfer, Transferred};
use quilt_api_types::status::Status;
use quilt_host::exit::{Failure, hinted};
use quilt_host::machine::parse_peer_address;
use quilt_host::output;
use reqwest::Method;

use crate::client::{Connection, LEADER_STATUS, duration};
use crate::confirm::prompt;
use crate::format::Output;
use crate::status;

/// How long a command waits for members that have never answered the present leader.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_ANSWER_INTERVAL: Duration = Duration::from_millis(100);

/// List, add, promote, demote and remove replicas, and transfer leadership.
///
/// A replica is added as a learner, which replicates the log but does not vote, and promoted once it has caught up.
/// Changes that would leave the control plane without a quorum of responding voters are refused. All commands are
/// idempotent.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator raft list-peers --ca ca.crt --token-file admin.key\n  quiltd operator raft transfer-leadership 2 --ca ca.crt --token-file admin.key\n  quiltd operator raft remove 3 --dry-run --ca ca.crt --token-file admin.key\n\nTo add a new host, use quiltd token create and quiltd server --join."
)]
pub(crate) struct Raft {
    #[command(subcommand)]
    verb: RaftVerb,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum RaftVerb {
    /// List the replicas with their roles, their progress, and their last contact with the leader.
    #[command(
        after_help = "Examples:\n  quiltd operator raft list-peers --ca ca.crt --token-file admin.key\n  quiltd operator raft list-peers -o json --ca ca.crt --token-file admin.key"
    )]
    ListPeers {
        #[command(flatten)]
        output: Output,
    },
    /// Add a replica as a learner, if you installed its certificates yourself. Otherwise use quiltd server --join.
    #[command(after_help = "Examples:\n  quiltd operator raft add 4 10.0.0.4:7443 --ca ca.crt --token-file admin.key")]
    Add {
        /// ID of the replica, which must never have been used before.
        id: u64,
        /// Address at which other replicas reach the new replica.
        // With the ID `address`, the value would also be that of the global flag `--address`.
        #[arg(id = "peer", value_parser = parse_peer_address, value_name = "HOST:PORT")]
        address: String,
    },
    /// Make a learner a voter, once it has caught up.
    #[command(
        after_help = "Examples:\n  quiltd operator raft promote 4 --ca ca.crt --token-file admin.key\n  quiltd operator raft promote 4 --wait-timeout 10m --ca ca.crt --token-file admin.key"
    )]
    Promote {
        /// ID of the replica.
        id: u64,
        /// How long to wait for the replica to catch up, such as 90s or 10m.
        #[arg(long, alias = "patience", default_value = "60s", value_parser = duration, value_name = "DURATION")]
        wait_timeout: Duration,
    },
    /// Make a voter a learner.
    #[command(
        after_help = "Examples:\n  quiltd operator raft demote 3 --dry-run --ca ca.crt --token-file admin.key\n  quiltd operator raft demote 3 --yes --ca ca.crt --token-file admin.key"
    )]
    Demote {
        /// ID of the replica.
        id: u64,
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove a replica permanently. Its ID cannot be used again.
    #[command(
        after_help = "Examples:\n  quiltd operator raft remove 3 --dry-run --ca ca.crt --token-file admin.key\n  quiltd operator raft remove 3 --yes --ca ca.crt --token-file admin.key"
    )]
    Remove {
        /// ID of the replica.
        id: u64,
        #[command(flatten)]
        consent: Consent,
    },
    /// Transfer leadership to another voter. Clients notice slower responses at most.
    #[command(
        after_help = "Examples:\n  quiltd operator raft transfer-leadership --ca ca.crt --token-file admin.key\n  quiltd operator raft transfer-leadership 2 --ca ca.crt --token-file admin.key"
    )]
    TransferLeadership {
        /// ID of the new leader; by default the most up-to-date voter with enough disk space.
        id: Option<u64>,
        /// Also accept a replica whose disk is nearly full.
        #[arg(short, long)]
        yes: bool,
    },
}

/// Confirms a change that lowers the number of tolerated failures.
#[derive(Debug, clap::Args)]
struct Consent {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Print what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// How long the leader may take for a membership change.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

impl Raft {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let changing = self.connection.with_extra_time(CHANGE_TIMEOUT);
        match &self.verb {
            RaftVerb::ListPeers { output } => {
                let status = self.connection.status()?;
                let shown = output.show(&status, |status| status::peers(status));
                status::require_leader(&status)?;
                shown
            }
            RaftVerb::Add { id, address } => {
                let body = NewReplica { id: *id, address: address.clone() };
                changing.execute(&Method::POST, "/api/admin/replicas", &body)?;
                output::line(&format!("replica {id} at {address} is a learner; promote it once it has caught up"));
                Ok(())
            }
            RaftVerb::Promote { id, wait_timeout } => {
                let connection = self.connection.with_extra_time(*wait_timeout);
                let body = Promotion { timeout_secs: Some(wait_timeout.as_secs().max(1)) };
                connection.execute(&Method::POST, &format!("/api/admin/replicas/{id}/promote"), &body)?;
                output::line(&format!("replica {id} is a voter"));
                Ok(())
            }
            RaftVerb::Demote { id, consent } => self.confirm_and(*id, consent, "demote", || {
                changing.execute(&Method::POST, &format!("/api/admin/replicas/{id}/demote"), &())?;
                output::line(&format!("replica {id} is a learner"));
                Ok(())
            }),
            RaftVerb::Remove { id, consent } => self.confirm_and(*id, consent, "remove", || {
                changing.execute(&Method::DELETE, &format!("/api/admin/replicas/{id}"), &())?;
                output::line(&format!("replica {id} removed; stop it and delete its data directory"));
                Ok(())
            }),
            RaftVerb::TransferLeadership { id, yes } => {
                let body = Transfer { to: *id, force: *yes };
                let Transferred { leader } = changing.request(&Method::POST, "/api/admin/leader", &body)?;
                output::line(&format!("replica {leader} leads"));
                Ok(())
            }
        }
    }

    /// Prints the control plane's alarms and the effect of replica `id` losing its vote, asks for confirmation, and
    /// then calls `act`.
    fn confirm_and(
        &self,
        id: u64,
        consent: &Consent,
        verb: &str,
        act: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let status = read_complete_status(&self.connection)?;
        for alarm in &status.alarms {
            output::note(&format!("alarm: {alarm}"));
        }
        output::note(&effect(&status, id, verb));

        if consent.dry_run {
            return check_majority_without(&status, id);
        }
        if !consent.yes {
            prompt("continue?", || {
                let error = Failure::Usage(format!("no terminal to ask for confirmation: {verb} replica {id}?"));
                hinted(error, "add --yes to confirm, or --dry-run to see what would change")
            })?;
        }

        act()
    }
}

/// Returns the leader's status once every member has answered that leader, or has had the time to do so. Before that,
/// a healthy member looks like a lost one.
pub(crate) fn read_complete_status(connection: &Connection) -> anyhow::Result<Status> {
    wait_for_first_answers(FIRST_ANSWER_TIMEOUT, || connection.get(LEADER_STATUS))
}

fn wait_for_first_answers(
    timeout: Duration,
    mut read_status: impl FnMut() -> anyhow::Result<Status>,
) -> anyhow::Result<Status> {
    let started = Instant::now();
    loop {
        let status = read_status()?;
        if !lacks_first_answer(&status) || started.elapsed() >= timeout {
            return Ok(status);
        }
        std::thread::sleep(FIRST_ANSWER_INTERVAL);
    }
}

/// Whether this is the status of a leader that has not heard from one of the members since its election.
pub(crate) fn lacks_first_answer(status: &Status) -> bool {
    status.is_from_leader() && status.members.iter().any(|member| member.last_contact_ms.is_none())
}

/// Refuses to take the vote from replica `id` if the other voters that serve would be no majority.
pub(crate) fn check_majority_without(status: &Status, id: u64) -> anyhow::Result<()> {
    if count_tolerated_failures(status, Some(id)).is_some() {
        return Ok(());
    }
    let reason = format!("without replica {id}, the voters that serve would be no majority");
    Err(hinted(Failure::Refused(reason), "see the other voters with quiltd status"))
}

/// Describes what it does to the quorum if replica `id` loses its vote.
pub(crate) fn effect(status: &Status, id: u64, verb: &str) -> String {
    let voters = status.members.iter().filter(|replica| replica.voter).count();
    match status.members.iter().find(|replica| replica.id == id) {
        Some(replica) if replica.voter => {
            let left = voters.saturating_sub(1);
            let before = count_tolerated_failures(status, None).unwrap_or(0);
            let after = count_tolerated_failures(status, Some(id)).unwrap_or(0);
            let leads =
                if status.leader == Some(id) { "; it is the leader, and transfers leadership first" } else { "" };
            format!("{verb} replica {id}: voters {voters} -> {left}, failures tolerated {before} -> {after}{leads}")
        }
        Some(_) => format!("{verb} replica {id}: it is a learner, voters stay {voters}"),
        None => format!("{verb} replica {id}: it is not a member, voters stay {voters}"),
    }
}

/// Counts how many more voters may fail without losing the majority, once `leaving` has lost its vote. Returns `None`
/// if the voters that respond and are ready are no majority.
fn count_tolerated_failures(status: &Status, leaving: Option<u64>) -> Option<usize> {
    let voters = status.members.iter().filter(|member| member.voter && Some(member.id) != leaving);
    let majority = voters.clone().count() / 2 + 1;

    let serves = |id| !status.silent_voters.contains(&id) && !status.unready_voters.contains(&id);
    voters.filter(|voter| serves(voter.id)).count().checked_sub(majority)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn the_effect_counts_voters_not_replicas() {
        let member = |id: u64, voter: bool| json!({"id": id, "voter": voter});
        let status = typed(
            json!({"leader": 1, "members": [member(1, true), member(2, true), member(3, true), member(4, false)]}),
        );

        assert_eq!(effect(&status, 2, "remove"), "remove replica 2: voters 3 -> 2, failures tolerated 1 -> 0");
        assert!(effect(&status, 1, "demote").ends_with("transfers leadership first"));
        assert_eq!(effect(&status, 4, "remove"), "remove replica 4: it is a learner, voters stay 3");
        assert_eq!(effect(&status, 9, "remove"), "remove replica 9: it is not a member, voters stay 3");
    }

    #[test]
    fn a_new_leader_is_asked_until_all_members_have_answered_it() {
        let long = Duration::from_secs(60);
        for (leader, timeout, expected) in
            [(Some(1), long, Some(7)), (Some(1), Duration::ZERO, None), (None, long, None)]
        {
            let mut contacts = [None, Some(7)].into_iter();
            let read_status = || {
                let late = json!({"id": 2, "last_contact_ms": contacts.next().expect("at most two reads")});
                Ok(typed(json!({"id": 1, "leader": leader, "members": [{"id": 1, "last_contact_ms": 0}, late]})))
            };

            let status = wait_for_first_answers(timeout, read_status).expect("a status");
            assert_eq!(status.members[1].last_contact_ms, expected, "leader {leader:?}, {timeout:?}");
        }
    }

    #[test]
    fn only_voters_that_serve_tolerate_a_failure() {
        let members = [1, 2, 3, 4].map(|id| json!({"id": id, "voter": true}));
        for list in ["silent_voters", "unready_voters"] {
            let status = typed(json!({"members": members, list: [4]}));
            assert_eq!(effect(&status, 3, "remove"), "remove replica 3: voters 4 -> 3, failures tolerated 0 -> 0");
            assert_eq!(effect(&status, 4, "remove"), "remove replica 4: voters 4 -> 3, failures tolerated 0 -> 1");
        }
    }
}
