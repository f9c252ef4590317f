//! `quiltd backup`: the command line for backups of the control plane, and the commands `save`, `inspect` and `verify`.
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.

mod schedule;
mod store;
mod stored;
mod volume;

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Subcommand;

use self::schedule::Schedule;
pub(super) use self::store::Store;
pub(crate) use self::volume::DataSource;
use self::volume::Volume;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::output;
use quilt_host::tls::files;

use super::backup::{Backup, read_key};
use super::new_directory::require_keys;
use super::restore::Restore;
use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;

/// Schedule, take, list, verify and restore backups.
///
/// By default, every replica takes a backup each hour. A restore needs only a backup and the root key, which is the
/// control plane's encryption key. Keep copies of both off the replicas' hosts, apart from each other.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot list\n  quiltd operator snapshot save backup.quilt --ca ca.crt --token-file admin.key\n  quiltd operator snapshot verify backup.quilt --root-key root.key\n  quiltd operator snapshot restore backup.quilt --root-key root.key"
)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    verb: SnapshotVerb,
}

#[derive(Debug, Subcommand)]
enum SnapshotVerb {
    Schedule(Box<Schedule>),
    /// Take a backup now as the schedule does: on the replica that answers, and in the S3 bucket if the schedule has
    /// one.
    #[command(after_help = "Examples:\n  quiltd operator snapshot take")]
    Take {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the backups on the replica that answers and in the schedule's S3 bucket, the oldest first.
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  quiltd operator snapshot list\n  quiltd operator snapshot list /var/lib/quiltd/backups\n  quiltd operator snapshot list s3://backups/prod --endpoint https://s3.example.org --credentials-file s3.keys"
    )]
    List {
        /// Directory or s3://BUCKET/PREFIX to list instead; no running control plane is needed.
        location: Option<PathBuf>,
        #[command(flatten)]
        store: Store,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete the backups that the schedule no longer keeps, on the replica that answers and in the S3 bucket.
    ///
    /// Pruning also runs by itself after each backup. The newest backup always stays. Asks for confirmation.
    #[command(
        after_help = "Examples:\n  quiltd operator snapshot prune --dry-run\n  quiltd operator snapshot prune --yes"
    )]
    Prune {
        /// Print what would be deleted, and delete nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// Save a backup of the whole control plane to a file on this host, encrypted with the root key.
    #[command(
        after_help = "Examples:\n  quiltd operator snapshot save backup.quilt\n  quiltd operator snapshot save /backup/cp.quilt --address https://10.0.0.2:6443 --ca ca.crt --token-file admin.key"
    )]
    Save {
        /// File to write; an existing one is renamed to FILE.previous.
        file: PathBuf,
        /// Do not encrypt the file. Anyone who has the file can read everything except Secrets and private keys.
        #[arg(long)]
        plain: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show the metadata of a backup. Reads only its header.
    #[command(
        after_help = "Examples:\n  quiltd operator snapshot inspect backup.quilt\n  quiltd operator snapshot inspect backup.quilt -o jsonpath={.last_write}"
    )]
    Inspect {
        /// Backup: a file or s3://BUCKET/KEY.quilt; a directory or s3://BUCKET/PREFIX stands for the newest one in it.
        file: PathBuf,
        #[command(flatten)]
        store: Store,
        #[command(flatten)]
        output: Output,
    },
    /// Read a whole backup and check its checksums, the hash of the state, and the consistency of its rows.
    #[command(
        after_help = "Examples:\n  quiltd operator snapshot verify backup.quilt\n  quiltd operator snapshot verify backup.quilt --root-key root.key"
    )]
    Verify {
        /// Backup: a file or s3://BUCKET/KEY.quilt; a directory or s3://BUCKET/PREFIX stands for the newest one in it.
        file: PathBuf,
        #[command(flatten)]
        store: Store,
        /// File with the root key, or - for standard input. Without it, only the checksum of an encrypted backup is
        /// checked.
        #[arg(long, value_name = "FILE")]
        root_key: Option<PathBuf>,
    },
    Restore(Box<Restore>),
    Volume(Box<Volume>),
}

impl Snapshot {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.verb {
            SnapshotVerb::Schedule(schedule) => schedule.run(),
            SnapshotVerb::Take { output, connection } => stored::take(&connection, &output),
            SnapshotVerb::List { location, store, output, connection } => {
                stored::list(location.as_deref(), &store, &connection, &output)
            }
            SnapshotVerb::Prune { dry_run, confirm, output, connection } => {
                stored::prune(dry_run, confirm, &connection, &output)
            }
            SnapshotVerb::Save { file, plain, connection } => save(&file, plain, &connection),
            SnapshotVerb::Inspect { file, store, output } => inspect(&Backup::find(&file, &store)?, &output),
            SnapshotVerb::Verify { file, store, root_key } => verify(&file, &store, root_key.as_deref()),
            SnapshotVerb::Restore(restore) => restore.run(),
            SnapshotVerb::Volume(volume) => volume.run(),
        }
    }
}

/// Downloads a backup to `file`. An existing file is replaced only by a complete backup, and is kept as
/// `FILE.previous`.
fn save(file: &Path, plain: bool, connection: &Connection) -> anyhow::Result<()> {
    if file.starts_with("s3:") {
        return Err(Failure::Usage("save writes a file on this host".into()))
            .hint("set the bucket with quiltd backup schedule --to, then run quiltd backup take");
    }
    if file.exists() && !file.is_file() {
        return Err(Failure::Usage(format!("'{}' is not a regular file", file.display())))
            .hint("name the file to write, such as backup.quilt");
    }

    let beside = |suffix: &str| file.with_added_extension(suffix);
    let partial = beside(&format!("partial-{}", std::process::id()));
    let previous = beside("previous");
    connection.download(&format!("/api/admin/snapshot?encrypt={}", !plain), &partial)?;

    let saved = Backup::open(&partial).context("the replica did not send a valid backup").and_then(|backup| {
        if file.exists() {
            keep(file, &previous).with_context(|| format!("cannot write '{}'", previous.display()))?;
            output::note(&format!("'{}' existed: it is now '{}'", file.display(), previous.display()));
        }
        files::rename(&partial, file).with_context(|| format!("cannot write '{}'", file.display()))?;
        Ok(backup)
    });
    let backup = saved.inspect_err(|_| drop(std::fs::remove_file(&partial)))?;

    output::line(&format!("saved '{}': {}", file.display(), backup.describe()));
    if !plain && !backup.is_encrypted {
        output::note("warning: below feature level 2, only Secrets and private keys in the file are encrypted");
    }
    Ok(())
}

/// Gives `file` the name `previous`. If the file system has hard links, `file` also keeps its own name until it is
/// replaced.
fn keep(file: &Path, previous: &Path) -> std::io::Result<()> {
    if previous.exists() {
        std::fs::remove_file(previous)?;
    }
    std::fs::hard_link(file, previous).or_else(|_| std::fs::rename(file, previous))
}

fn inspect(backup: &Backup, output: &Output) -> anyhow::Result<()> {
    let manifest = &backup.manifest;
    let taken = i64::try_from(manifest.wall_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let taken = taken.map(|at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()).unwrap_or_default();
    let hash = format!("{:016x}{:016x}", manifest.hash_high, manifest.hash_low);
    let document = serde_json::json!({
        "format": manifest.format, "cluster": manifest.cluster, "epoch": manifest.epoch,
        "revision": manifest.revision, "keys": manifest.live_keys, "hash": hash, "last_write": taken,
        "index": manifest.index, "term": manifest.term, "bytes": manifest.size(), "files": manifest.files.len(),
        "root_key": manifest.root_key, "encrypted": backup.is_encrypted,
    });

    output.show(&document, |_| {
        for (name, value) in [
            ("control plane", manifest.cluster.clone()),
            ("epoch", manifest.epoch.to_string()),
            ("revision", manifest.revision.to_string()),
            ("last write", taken.clone()),
            ("keys", manifest.live_keys.to_string()),
            ("hash", hash.clone()),
            ("root key", manifest.root_key.as_deref().unwrap_or("not named").to_owned()),
            ("encrypted", if backup.is_encrypted { "yes" } else { "only Secrets and private keys" }.to_owned()),
            ("bytes", manifest.size().to_string()),
            ("format", manifest.format.to_string()),
        ] {
            output::line(&format!("{name:<15}{value}"));
        }
    })
}

fn verify(place: &Path, store: &Store, root_key: Option<&Path>) -> anyhow::Result<()> {
    let key = root_key.map(read_key).transpose()?;
    let hint = "save another backup; to check the data of a replica, use quiltd operator data check";
    let backup = Backup::find(place, store);
    let backup = if place.is_file() && *store == Store::default() { backup.hint(hint) } else { backup }?;
    let file = &backup.path;

    if backup.is_encrypted && key.is_none() {
        backup.verify_checksum().hint(hint)?;
        output::note(
            "warning: it is encrypted, so only its checksum is checked; add --root-key FILE to check its rows",
        );
    } else {
        if let Some(key) = &key {
            backup.decrypt(key, None)?;
        }
        let verified = quilt_storage::verify_backup(&backup.plain_file(), &backup.scratch(None)?).hint(hint)?;
        for problem in &verified.problems {
            output::line(problem);
        }
        anyhow::ensure!(verified.problems.is_empty(), "the rows of '{}' are inconsistent", file.display());
    }

    if let Some(key) = &key {
        require_keys(&backup, &backup.contents(key, None)?)?;
    }

    output::line(&format!("'{}' is intact: {}", file.display(), backup.describe()));
    if let Some(key) = key {
        output::line(&format!("'{}' is its root key, with fingerprint {}", key.path.display(), key.fingerprint()));
    }
    Ok(())
}
