//! `quiltd operator recover`: disaster recovery, when a majority of the replicas is lost permanently.
//!
//! `collect` reports the Raft log of each surviving replica, and `plan` chooses the survivor with the most complete
//! log. `apply` starts a new *epoch* from that survivor's data: a new Raft group, which replicas of the old one cannot
//! join.

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use quilt_api_types::status::Status;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::root_key::{self, KeyFile};
use quilt_host::tls::files;
use quilt_host::{identity, output};
use quilt_proto::ReplicaId;
use quilt_raft::{EpochName, Findings, View};
use quilt_storage::Home;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::operator::backup::Backup;
use crate::operator::data;
use crate::operator::restore::{self, TargetReplica, text};

/// Recover from the permanent loss of a majority of the replicas.
///
/// Stop the surviving replicas and run collect on each; run plan with the files they wrote; run apply on the replica
/// that the plan names. Start that replica, run verify, and let new replicas join by token. Writes that only lost
/// replicas had are lost: if a majority can still be started, start those replicas instead of recovering.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator recover collect --data-dir /var/lib/quiltd > cp-1.json\n  quiltd operator recover plan cp-1.json cp-2.json > plan.json\n  quiltd operator recover apply plan.json --data-dir /var/lib/quiltd\n  quiltd operator recover verify plan.json --ca ca.crt --token-file admin.key"
)]
pub(crate) struct Recover {
    #[command(subcommand)]
    verb: RecoverVerb,
}

#[derive(Debug, Subcommand)]
enum RecoverVerb {
    /// Print what data a surviving replica has, once it is stopped, as JSON. Changes nothing.
    #[command(after_help = "Examples:\n  quiltd operator recover collect > cp-1.json")]
    Collect {
        /// Data directory of the survivor.
        #[arg(long, env = "QUILTD_DATA_DIR", default_value = "/var/lib/quiltd", value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Choose the survivor with the most complete log, and explain what is lost. Prints the plan as JSON; changes
    /// nothing.
    #[command(after_help = "Examples:\n  quiltd operator recover plan cp-1.json cp-2.json > plan.json")]
    Plan {
        /// Output of quiltd operator recover collect, one file for each survivor.
        #[arg(required = true)]
        findings: Vec<PathBuf>,
    },
    /// Start a new epoch (a new Raft group, which old replicas cannot join) with the chosen survivor as its first
    /// replica. Asks for confirmation.
    ///
    /// Refused if a majority of the old voters responds. Moves the old data aside. Applying a plan again changes
    /// nothing.
    #[command(
        after_help = "Examples:\n  quiltd operator recover apply plan.json\n  quiltd operator recover apply plan.json --yes -o jsonpath={.epoch} --id 1 \\\n    --initial-cluster 1=10.0.0.1:7443,2=10.0.0.2:7443,3=10.0.0.3:7443"
    )]
    Apply {
        /// File with the plan.
        plan: PathBuf,
        #[command(flatten)]
        replica: TargetReplica,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
    /// Check that the running control plane is the recovered one.
    #[command(
        after_help = "Examples:\n  quiltd operator recover verify plan.json\n  quiltd operator recover verify plan.json --ca ca.crt --token-file admin.key"
    )]
    Verify {
        /// File with the plan.
        plan: PathBuf,
        #[command(flatten)]
        connection: Connection,
    },
}

/// The output of `plan`.
#[derive(Debug, Serialize, Deserialize)]
struct Plan {
    /// ID of the control plane.
    cluster: String,
    /// The survivor to continue with.
    replica: u64,
    /// The survivor's epoch when the plan was made.
    of_epoch: u64,
    /// The term of the last entry in the survivor's log. The new epoch begins with that entry.
    last_term: u64,
    last_index: u64,
    /// The voters that the survivor knew, with their peer addresses.
    voters: std::collections::BTreeMap<u64, String>,
    /// The other voters that have no output of `collect`, or that would not vote because they have lost their log or
    /// have a conflicting history.
    missing: Vec<u64>,
    /// The number of entries at the end of the log that no survivor knows to be committed. They are kept, since some
    /// may have been acknowledged.
    kept_uncommitted: u64,
}

impl Recover {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.verb {
            RecoverVerb::Collect { data_dir } => {
                output::line(&serde_json::to_string_pretty(&collect(&data_dir)?)?);
                Ok(())
            }
            RecoverVerb::Plan { findings } => {
                let found = findings.iter().map(|file| read(file)).collect::<anyhow::Result<Vec<Findings>>>()?;
                let plan = plan(&found)?;
                explain(&plan);
                output::line(&serde_json::to_string_pretty(&plan)?);
                Ok(())
            }
            RecoverVerb::Apply { plan, replica, confirm, output } => {
                output.show(&apply(&read(&plan)?, &replica, confirm)?, print_result)
            }
            RecoverVerb::Verify { plan, connection } => verify(&read(&plan)?, &connection),
        }
    }
}

fn read<T: serde::de::DeserializeOwned>(file: &std::path::Path) -> anyhow::Result<T> {
    let text = files::read(file)?;
    serde_json::from_str(&text).map_err(|error| Failure::Usage(format!("'{}': {error}", file.display())).into())
}

fn open(data_dir: &std::path::Path) -> anyhow::Result<Home> {
    let home = Home::open(data_dir, data::identity(data_dir)?).context("the data directory cannot be used")?;
    // Opening writes files, which must not stay root's if the command is killed.
    crate::system::restore_owner(data_dir)?;
    home.require_state()?;
    Ok(home)
}

fn collect(data_dir: &std::path::Path) -> anyhow::Result<Findings> {
    Ok(quilt_raft::examine(&open(data_dir)?)?)
}

/// Chooses the survivor with the most complete log as Raft elects a leader: by the term of the last entry, then by its
/// index. Only survivors of the newest epoch are considered.
fn plan(found: &[Findings]) -> anyhow::Result<Plan> {
    let best = found.iter().max_by_key(|one| (one.epoch, one.last_term, one.last_index));
    let best = best.context("no output of collect was given")?;
    if let Some(other) = found.iter().find(|one| one.cluster != best.cluster) {
        return Err(Failure::Refused(format!(
            "replica {} belongs to control plane {}, replica {} to {}",
            best.replica, best.cluster, other.replica, other.cluster
        ))
        .into());
    }
    if best.voters.is_empty() {
        return Err(Failure::Refused("none of these replicas has any data to continue with".into()))
            .hint("collect from another replica, or restore a backup");
    }

    let current = || found.iter().filter(|one| one.epoch == best.epoch);
    let contradicts = |one: &&Findings| one.has_conflict != best.has_conflict || one.committed_index > best.last_index;
    if let Some(other) = current().find(contradicts) {
        return Err(Failure::Refused(format!(
            "replicas {} and {} have different histories, and a recovery keeps only one",
            best.replica, other.replica
        )))
        .hint("give only the report of the one to keep; see 'A data directory was reverted' in the manual");
    }

    let can_vote = |id: &u64| current().any(|one| one.replica == *id && !one.has_lost_log && !one.has_conflict);
    let mut missing: Vec<u64> = best.voters.iter().copied().filter(|id| !can_vote(id)).collect();
    if missing.len() * 2 < best.voters.len() {
        return Err(Failure::Refused(format!(
            "a majority of the {} voters has survived: no recovery is needed",
            best.voters.len()
        )))
        .hint("start these replicas; they will elect a leader");
    }
    missing.retain(|id| *id != best.replica);

    let committed = current().map(|one| one.committed_index).max().unwrap_or(0);
    let voters = best.members.iter().filter(|(id, _)| best.voters.contains(id));
    Ok(Plan {
        cluster: best.cluster.clone(),
        replica: best.replica,
        of_epoch: best.epoch,
        last_term: best.last_term,
        last_index: best.last_index,
        voters: voters.map(|(id, address)| (*id, address.clone())).collect(),
        missing,
        kept_uncommitted: best.last_index.saturating_sub(committed),
    })
}

fn explain(plan: &Plan) {
    let missing: Vec<String> = plan.missing.iter().map(u64::to_string).collect();
    output::note(&format!(
        "continue with replica {}: it has the most complete log, up to entry {} of term {}",
        plan.replica, plan.last_index, plan.last_term
    ));

    let replicas = if missing.len() == 1 { "replica" } else { "replicas" };
    if !missing.is_empty() {
        output::note(&format!("lost: {replicas} {}, and every write that only they had", missing.join(", ")));
    }
    output::note(&match plan.kept_uncommitted {
        0 => "all entries of that log are known to be committed".to_owned(),
        1 => "the last entry of that log may not have been committed; it is kept".to_owned(),
        count => format!("the last {count} entries of that log may not have been committed; they are kept"),
    });
}

fn apply(plan: &Plan, replica: &TargetReplica, confirm: Confirm) -> anyhow::Result<Value> {
    let dir = &replica.data_dir;
    let id = replica.id.map_or_else(|| data::identity(dir).map(|identity| identity.replica), Ok)?;
    if id != plan.replica {
        return Err(Failure::Refused(format!("the plan is for replica {}, not {id}", plan.replica)))
            .hint("run apply on the host of that replica");
    }

    let id = replica.existing_id(&plan.cluster)?;
    root_key::check_identity(dir)?;
    let home = open(dir)?;
    let found = quilt_raft::examine(&home)?;
    let backup = dir.join(format!("recover-{}-{}.quilt", plan.of_epoch, plan.last_index));
    // If this plan was applied before, it has left a newer epoch and this backup. Then only report the earlier result.
    if found.epoch > plan.of_epoch && backup.exists() {
        let epoch = EpochName::for_backup(found.epoch, &quilt_storage::inspect_backup(&backup)?);
        return Ok(serde_json::json!({
            "data_dir": dir, "replica": id, "epoch": epoch.to_string(), "revision": found.revision,
            "backup": backup, "applied_before": true, "voters": found.voters.len(),
        }));
    }

    let same = found.cluster == plan.cluster
        && (found.epoch, found.last_term, found.last_index) == (plan.of_epoch, plan.last_term, plan.last_index);
    if !same || found.replica != plan.replica {
        return Err(Failure::Refused(format!("the data in '{}' has changed since the plan was made", dir.display())))
            .hint("stop the replica, run collect again and make a new plan");
    }

    let key = KeyFile::read(dir)?;
    key.check(&View::offline(home.state.clone())?, dir)?;
    let own = found.members.get(&id.0).cloned().or_else(|| replica.initial_cluster.first().map(|_| String::new()));
    let own = own.context("the survivor is no member").hint("name it with --initial-cluster N=HOST:PORT")?;
    let voters = replica.voters(id, own)?;
    refuse_if_quorum_responds(plan, dir)?;

    explain(plan);
    confirm.ask(&format!("start a new epoch with replica {}, losing writes that only others had?", plan.replica))?;

    // The survivor's whole log is applied and saved as a backup, which is then restored in a new epoch. Its own
    // state stays as it is until then: after an interruption, it must not have applied uncommitted entries.
    let copy = home.copy_state()?;
    let applied = quilt_raft::replay(&home, &copy)?;
    let snapshot = copy.snapshots.newest().context("the state is empty: there is nothing to recover")?;
    let is_key_checked = key.check(&View::offline(copy.state.clone())?, dir)?;
    let (_, chunks) = quilt_storage::backup(snapshot, is_key_checked.then(|| key.fingerprint()));
    files::write_chunks(&backup, chunks.map(|chunk| chunk.map_err(anyhow::Error::from)))?;
    drop((copy, home));
    output::note(&format!("applied the last {applied} entries of the log"));

    let backup = Backup::open(&backup)?;
    let contents = backup.contents(&key, None)?;
    let epoch = EpochName::for_backup(restore::wall_us(), &backup.manifest);
    restore::ReplicaRestore { backup: &backup, contents: &contents, key: &key, data_dir: dir, id, voters, epoch }
        .apply(|_| Ok(()))
}

fn print_result(result: &Value) {
    let [dir, epoch, backup] = ["data_dir", "epoch", "backup"].map(|name| text(result, name));
    if result["applied_before"].as_bool() == Some(true) {
        output::line(&format!("already applied: '{dir}' is in epoch {epoch}"));
    } else {
        restore::print_result(result);
    }
    output::line(&if result["voters"] == 1 {
        "start this replica, and let the others join with empty directories: quiltd token create".to_owned()
    } else {
        format!("start this replica; create the others with quiltd backup restore from '{backup}' and --epoch {epoch}")
    });
}

/// Refuses if a majority of the old voters responds. Then nothing is lost, and applying the plan would create a second
/// control plane beside the first.
fn refuse_if_quorum_responds(plan: &Plan, dir: &std::path::Path) -> anyhow::Result<()> {
    let own = identity::read(dir)?;
    let probe = quilt_raft::Probe {
        id: ReplicaId(plan.replica),
        cluster: &plan.cluster,
        epoch: plan.of_epoch,
        identity: own.peer_identity()?,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let reachable = runtime.block_on(quilt_raft::reachable(probe, &plan.voters))?;

    let alive = plan.voters.keys().filter(|id| reachable.contains(id)).count();
    if alive * 2 > plan.voters.len() {
        return Err(Failure::Refused(format!(
            "{alive} of {} voters respond: the quorum is not lost",
            plan.voters.len()
        )))
        .hint("start this replica as usual, or remove it with quiltd operator raft remove");
    }
    Ok(())
}

fn verify(plan: &Plan, connection: &Connection) -> anyhow::Result<()> {
    let Status { epoch, leader, revision, failures_tolerated, .. } = connection.get("/api/admin/status")?;
    if epoch <= plan.of_epoch {
        return Err(Failure::Refused(format!("the control plane is in epoch {epoch}: the plan was not applied")))
            .hint("run quiltd operator recover apply on the replica that the plan names, and start it");
    }

    let leader = leader.ok_or_else(|| Failure::Unavailable(format!("epoch {epoch} has no leader yet")))?;
    output::line(&format!(
        "epoch {epoch} is active: replica {leader} leads, revision {revision}, failures tolerated: {failures_tolerated}"
    ));
    output::line("replicas of the old epoch cannot connect: let their hosts join with empty directories");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(replica: u64, last: (u64, u64), committed_index: u64) -> Findings {
        Findings {
            replica,
            cluster: "cp".into(),
            epoch: 0,
            term: last.0,
            last_term: last.0,
            last_index: last.1,
            committed_index,
            applied_index: 0,
            revision: 0,
            members: (1..=5).map(|id| (id, format!("cp-{id}:7443"))).collect(),
            voters: (1..=5).collect(),
            has_lost_log: false,
            has_conflict: false,
        }
    }

    #[test]
    fn a_survivor_that_would_not_vote_makes_no_majority() {
        let reverted = Findings { has_lost_log: true, ..survivor(3, (1, 1), 1) };
        let chosen = plan(&[survivor(1, (1, 9), 9), survivor(2, (1, 5), 5), reverted]).expect("a plan");
        assert_eq!(chosen.replica, 1);
        assert_eq!(chosen.missing, [3, 4, 5]);
    }

    #[test]
    fn the_operator_chooses_between_two_histories() {
        let in_conflict = Findings { has_conflict: true, ..survivor(1, (6, 90), 90) };
        let without_committed_entries = survivor(1, (6, 20), 20);
        for reverted in [in_conflict, without_committed_entries] {
            let refusal = plan(&[reverted.clone(), survivor(2, (5, 50), 50)]).expect_err("two histories");
            assert!(format!("{refusal:#}").contains("different histories"), "{refusal:#}");
            assert_eq!(plan(&[reverted]).expect("a plan").replica, 1);
        }
    }

    #[test]
    fn a_survivor_without_data_gives_no_plan() {
        let empty = Findings { voters: [].into(), ..survivor(1, (0, 0), 0) };
        assert!(plan(&[empty]).is_err());
    }

    /// A longer log from an older term is less complete. With a majority of survivors there is no plan.
    #[test]
    fn the_most_complete_log_is_chosen() {
        let chosen = plan(&[survivor(4, (3, 90), 69), survivor(2, (4, 70), 60)]).expect("a plan");
        assert_eq!(chosen.replica, 2);
        assert_eq!(chosen.missing, [1, 3, 5]);
        assert_eq!(chosen.kept_uncommitted, 1, "the other survivor knows that the rest is committed");

        let majority = [survivor(1, (1, 1), 1), survivor(2, (1, 1), 1), survivor(3, (1, 1), 1)];
        assert!(plan(&majority).is_err());
    }
}
