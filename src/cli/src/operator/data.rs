//! `quiltd operator data`: checks the data directory of a stopped replica.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Subcommand;
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::identity::owner::Owner;
use quilt_host::identity::root_key;
use quilt_host::output;
use quilt_storage::{Home, HomeError, Identity, Remedy};

/// Check the data directory of a stopped replica.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator data check --data-dir /var/lib/quiltd\n  quiltd operator data hash --data-dir /var/lib/quiltd"
)]
pub(crate) struct Data {
    #[command(subcommand)]
    verb: DataVerb,
}

#[derive(Debug, Subcommand)]
enum DataVerb {
    /// Read all data and verify its checksums. Changes nothing. Exit code 1 if a start would repair or refuse the
    /// directory, 5 if the replica is running.
    #[command(
        after_help = "Examples:\n  quiltd operator data check\n  quiltd operator data check --data-dir /mnt/cp-1"
    )]
    Check {
        #[command(flatten)]
        target: DataDirFlag,
    },
    /// Print the revision and the hash of the state. Replicas with the same applied index have the same hash.
    #[command(after_help = "Examples:\n  quiltd operator data hash\n  quiltd operator data hash --data-dir /mnt/cp-1")]
    Hash {
        #[command(flatten)]
        target: DataDirFlag,
    },
}

#[derive(Debug, clap::Args)]
struct DataDirFlag {
    /// Data directory of the replica.
    #[arg(long, env = "QUILTD_DATA_DIR", default_value = "/var/lib/quiltd", value_name = "DIR")]
    data_dir: PathBuf,
}

impl Data {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.verb {
            DataVerb::Check { target } => check(&target.data_dir),
            DataVerb::Hash { target } => hash(&target.data_dir),
        }
    }
}

fn check(data_dir: &Path) -> anyhow::Result<()> {
    identity(data_dir)?;
    // Lock the directory, and so refuse a running replica. A running replica is still writing, so the check would miss
    // the end of its Raft log without noticing.
    let _reserved = Home::reserve(data_dir).map_err(|error| match error {
        HomeError::InUse(_) => hinted(
            Failure::Refused(format!("directory '{}' is in use by a running replica", data_dir.display())),
            "stop the replica first; a running replica scans its data by itself, see quiltd status",
        ),
        other => other.into(),
    })?;

    let mut report = quilt_storage::check(data_dir).context("the data directory cannot be checked")?;
    if let Err(error) = check_keys(data_dir) {
        report.add(format!("keys: {}", exit::first_line(&error)), Remedy::Correct);
    }

    output::line(&format!(
        "read {} log entries and {} state rows; applied up to log entry {}",
        report.log_entries, report.state_rows, report.applied_index
    ));
    for problem in &report.problems {
        output::line(problem);
    }

    match report.problems.len() {
        0 => {
            output::line("no corruption found");
            Ok(())
        }
        problems => {
            let count = if problems == 1 { "1 problem".to_owned() } else { format!("{problems} problems") };
            Err(hinted(anyhow::anyhow!("{count} in '{}'", data_dir.display()), advice(report.remedy)))
        }
    }
}

/// Reads the keys and certificates as a start does.
fn check_keys(data_dir: &Path) -> anyhow::Result<()> {
    // The keys of an interrupted restore or join are not in place yet. The next start sees to that.
    if quilt_storage::has_pending_restore(data_dir) || Owner::read(data_dir, true)?.is_none() {
        return Ok(());
    }

    root_key::check_identity(data_dir)?;
    quilt_host::identity::read(data_dir)?.check_certificates()
}

/// Returns the advice on what to do about corruption, as in `docs/operate/recovery.md`.
const fn advice(remedy: Remedy) -> &'static str {
    match remedy {
        Remedy::Start => {
            "start the replica: it sets the corrupt data aside and repairs itself from a local snapshot or from a peer; \
             if it has neither, restore it from a backup"
        }
        Remedy::Correct => {
            "a start refuses this directory: correct the mode that is named above, or put back bootstrap.json, root.key \
             and tls/ of this replica"
        }
        Remedy::ChooseHistory => {
            "keep this directory: it has acknowledged writes that the others lack; see 'A data directory was reverted' \
             in the manual"
        }
        Remedy::Replace => {
            "this replica cannot return under its ID; no data is lost while a majority of the others runs: remove it \
             with quiltd operator raft remove, and join with an empty directory"
        }
    }
}

/// Returns the identity of the replica that a data directory belongs to.
pub(super) fn identity(data_dir: &Path) -> anyhow::Result<Identity> {
    let identity = Home::identity_of(data_dir)?;
    Ok(identity.ok_or_else(|| Failure::NotFound(format!("'{}' contains no replica data", data_dir.display())))?)
}

fn hash(data_dir: &Path) -> anyhow::Result<()> {
    let home = Home::open(data_dir, identity(data_dir)?)?;
    home.require_state()?;
    let machine = quilt_state::Machine::open(std::sync::Arc::new(home.state.clone()))?;
    let position = machine.position().unwrap_or_default();

    output::table(
        &["REPLICA", "EPOCH", "APPLIED INDEX", "REVISION", "KEYS", "HASH"],
        &[vec![
            home.identity().replica.to_string(),
            home.epoch().to_string(),
            position.index.to_string(),
            machine.horizon().revision.to_string(),
            machine.live_keys().to_string(),
            machine.hash().to_string(),
        ]],
    );
    Ok(())
}
