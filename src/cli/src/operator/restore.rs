//! `quiltd backup restore`: makes a replica's data directory from a backup, either in an empty directory or *in place*,
//! which replaces the data of an existing replica and keeps its keys.
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.
//!
//! The restored control plane begins a new *epoch*: a new Raft group, which replicas of the old one cannot join. The
//! *root key* is the control plane's encryption key for Secrets, private keys and backups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_durable as durable;
use quilt_host::backup_files::REHEARSAL_FILE;
use quilt_host::exit::{Failure, Hinted, hinted};
use quilt_host::identity::Membership;
use quilt_host::identity::names::Wanted;
use quilt_host::identity::owner::Owner;
use quilt_host::identity::renewal::{self, Source};
use quilt_host::identity::root_key::KeyFile;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::tls::validity;
use quilt_host::{identity, output};
use quilt_kube_api::control_plane::{Roster, Standing};
use quilt_proto::{Key, ReplicaId};
use quilt_raft::{EpochName, Feature, NewEpoch, RecoveryError};
use quilt_storage::{Home, HomeError, Identity, RestoreMark};
use serde_json::{Value, json};

use super::backup::{Backup, Contents, read_key};
use super::new_directory::{self, Addresses};
use super::snapshot::Store;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::server::member;

/// Restore a control plane from a backup. This starts a new epoch: replicas from before the restore are refused.
///
/// With --root-key, an empty directory on any host becomes a single replica, with certificates and its settings in
/// server.env. Start this replica, and let new ones join with a token. The CA, the admin key, kubeconfigs and agents
/// stay valid. Stop all old replicas first.
///
/// With --initial-cluster, replicas are restored in place, with the keys in their directories. Restore each one from
/// the same backup with the same --initial-cluster; the first restore prints an epoch, which you pass to the others
/// with --epoch. Existing data is moved aside, not deleted. Asks for confirmation.
///
/// Join tokens in the backup become invalid: they may have been used since the backup was taken.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot restore backup.quilt --root-key root.key --dry-run\n  quiltd operator snapshot restore s3://backups/prod --root-key root.key \\\n    --endpoint https://s3.example.org --credentials-file s3.keys\n  quiltd operator snapshot restore backup.quilt --root-key root.key --listen 10.0.0.7:6443 \\\n    --peer-listen 10.0.0.7:7443\n  quiltd operator snapshot restore backup.quilt --yes -o jsonpath={.epoch} \\\n    --initial-cluster 1=10.0.0.1:7443,2=10.0.0.2:7443,3=10.0.0.3:7443"
)]
pub(super) struct Restore {
    /// Backup: a file or s3://BUCKET/KEY.quilt; a directory or s3://BUCKET/PREFIX stands for the newest one in it.
    file: PathBuf,
    /// File with the root key (the control plane's encryption key), or - for standard input.
    #[arg(long, value_name = "FILE", required_unless_present = "initial_cluster")]
    root_key: Option<PathBuf>,
    #[command(flatten)]
    store: Store,
    #[command(flatten)]
    target: TargetReplica,
    #[command(flatten)]
    addresses: Addresses,
    /// Epoch that the restore of the first replica printed; a new one by default.
    #[arg(long, value_name = "EPOCH")]
    epoch: Option<EpochName>,
    /// Restore a trial copy of the control plane that only reads the backup bucket. The copy can restore
    /// PersistentVolumeClaims, and never changes the original's backups.
    #[arg(long)]
    rehearsal: bool,
    /// Check everything, print what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
}

/// The replica to restore.
#[derive(Debug, clap::Args)]
pub(super) struct TargetReplica {
    /// ID of the replica; by default the one in its data directory, or for an empty directory an ID that was never
    /// used.
    #[arg(long, env = "QUILTD_ID", value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    pub(super) id: Option<u64>,
    /// Data directory of the replica.
    #[arg(long, env = "QUILTD_DATA_DIR", default_value = "/var/lib/quiltd", value_name = "DIR")]
    pub(super) data_dir: PathBuf,
    /// All replicas of the restored control plane and their peer addresses; by default this replica only.
    #[arg(long, env = "QUILTD_INITIAL_CLUSTER", value_delimiter = ',', value_parser = member, value_name = "N=HOST:PORT")]
    pub(super) initial_cluster: Vec<(ReplicaId, String)>,
}

impl TargetReplica {
    /// Returns the ID of the replica whose keys are in the directory. Flags that contradict it are refused.
    pub(super) fn existing_id(&self, control_plane: &str) -> anyhow::Result<ReplicaId> {
        let dir = self.data_dir.display();
        let hint = "restore into an empty directory with --root-key FILE";
        let Some(owner) = Owner::read(&self.data_dir, false)? else {
            return Err(anyhow::anyhow!("directory '{dir}' has no certificates and keys of a replica")).hint(hint);
        };

        let id = owner.replica;
        if owner.control_plane != control_plane {
            let error = format!("{}, but the backup is of control plane {control_plane}", owner.describe());
            return Err(Failure::Refused(error)).hint(hint);
        }

        let hint = format!("use --id {id}, and name it in --initial-cluster on all hosts as {id}=HOST:PORT");
        if let Some(given) = self.id.filter(|given| *given != id.0) {
            return Err(Failure::Refused(format!("{}, not to replica {given}", owner.describe()))).hint(hint);
        }
        if !self.initial_cluster.is_empty() && self.initial_cluster.iter().all(|(member, _)| *member != id) {
            return Err(Failure::Usage(format!("{}, which is not in --initial-cluster", owner.describe()))).hint(hint);
        }
        Ok(id)
    }

    /// Chooses the ID for a replica that is restored into an empty directory.
    fn new_id(&self, contents: &Contents) -> anyhow::Result<ReplicaId> {
        match (self.id, self.initial_cluster.as_slice()) {
            (Some(id), _) => Ok(ReplicaId(id)),
            (None, []) => Ok(ReplicaId(contents.next_id)),
            (None, [(id, _)]) => Ok(*id),
            (None, _) => Err(Failure::Usage("--initial-cluster names several replicas".into()))
                .hint("say with --id N which of them this one is"),
        }
    }

    /// Returns all voters with their peer addresses. Without `--initial-cluster`, that is only replica `id` at the
    /// address `own`.
    pub(super) fn voters(&self, id: ReplicaId, own: String) -> anyhow::Result<BTreeMap<ReplicaId, String>> {
        let voters: BTreeMap<_, _> = self.initial_cluster.iter().cloned().collect();
        if voters.len() < self.initial_cluster.len() {
            return Err(Failure::Usage("--initial-cluster names a replica twice".into()).into());
        }
        Ok(if voters.is_empty() { BTreeMap::from([(id, own)]) } else { voters })
    }
}

/// A restore of the data of one replica.
pub(super) struct ReplicaRestore<'a> {
    pub(super) backup: &'a Backup,
    pub(super) contents: &'a Contents,
    pub(super) key: &'a KeyFile,
    pub(super) data_dir: &'a Path,
    pub(super) id: ReplicaId,
    pub(super) voters: BTreeMap<ReplicaId, String>,
    pub(super) epoch: EpochName,
}

impl ReplicaRestore<'_> {
    fn new_epoch<'f>(&self, forget: &'f dyn Fn(&Key) -> bool) -> NewEpoch<'f> {
        let identity = Identity { cluster: self.backup.manifest.cluster.clone(), replica: self.id.0 };
        NewEpoch { identity, epoch: self.epoch, voters: self.voters.clone(), forget }
    }

    fn summary(&self) -> Value {
        let manifest = &self.backup.manifest;
        json!({
            "data_dir": self.data_dir, "replica": self.id, "address": self.voters.get(&self.id),
            "voters": self.voters.len(), "epoch": self.epoch.to_string(), "backup": self.backup.path,
            "revision": self.epoch.number.max(manifest.revision + 1), "keys": manifest.live_keys,
        })
    }

    /// Replaces the data, and returns a summary. `add_files` writes what has to take effect together with the data
    /// into the directory that it is given.
    pub(super) fn apply(&self, add_files: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<Value> {
        // When restoring a single replica, drop the former members from the stored list of replicas, so that new
        // replicas can join at their addresses.
        let mut former: Vec<u64> = Vec::new();
        if self.voters.len() == 1 {
            let members = self.contents.roster.iter().filter(|entry| entry.standing != Standing::Removed);
            former.extend(members.map(|entry| entry.id));
        }
        let forget = |key: &Key| {
            quilt_kube_api::authn::spent_by_restore(key) || Roster::id_of(key).is_some_and(|id| former.contains(&id))
        };

        let staged =
            quilt_raft::restore(&self.backup.plain_file(), self.data_dir, &self.new_epoch(&forget)).map_err(refusal)?;
        if self.contents.is_key_checked {
            Home::name_root_key(staged.path(), &self.key.fingerprint())?;
        }
        add_files(staged.path())?;
        // The replica has to be able to finish the restore after a power cut.
        crate::system::give_to_owner(self.data_dir)?;
        let done = staged.commit()?;

        let aside = quilt_storage::previous_data_dir(self.data_dir, self.epoch.number);
        let mut summary = self.summary();
        summary["keys"] = json!(done.live_keys);
        summary["void_join_tokens"] = json!(done.forgotten.saturating_sub(former.len() as u64));
        summary["aside"] = json!(aside.exists().then_some(aside));
        Ok(summary)
    }
}

impl Restore {
    pub(super) fn run(self) -> anyhow::Result<()> {
        // The mark comes before all that can take long, and is dropped after the backup's copy in the directory.
        let dir = self.target.data_dir.as_path();
        let has_any_key = self.root_key.is_some() || ReplicaFiles::new(dir).bootstrap().exists();
        let _mark = if has_any_key && !self.dry_run { new_directory::mark_unless_used(dir)? } else { None };
        if self.dry_run {
            RestoreMark::check(dir)?;
        }

        let backup = Backup::find(&self.file, &self.store)?;
        let given = self.root_key.as_deref().map(read_key).transpose()?;
        if backup.path != self.file {
            output::note(&format!("the newest is '{}'", backup.path.display()));
        }
        output::note(&format!("backup: {}", backup.describe()));

        let was_interrupted = !self.dry_run && quilt_storage::has_pending_restore(dir);
        if was_interrupted {
            quilt_storage::finish_restore(dir).map_err(|error| refusal(error.into()))?;
        }

        // `existing` is the replica's ID for a restore in place, and `None` for an empty directory.
        let has_keys = ReplicaFiles::new(dir).bootstrap().exists();
        let (key, existing) = match given {
            Some(key) if !has_keys || self.target.initial_cluster.is_empty() => {
                if was_interrupted {
                    let error =
                        format!("an earlier restore into '{}' had taken effect, and is now finished", dir.display());
                    return Err(Failure::Refused(error)).hint("start the replica");
                }
                new_directory::require_free(dir, &key)?;
                (key, None)
            }
            given => {
                let (key, id) = self.prepare_in_place(&backup, given.as_ref())?;
                (key, Some(id))
            }
        };

        let contents = backup.contents(&key, Some(dir))?;
        if existing.is_none() {
            new_directory::require_keys(&backup, &contents)?;
            let level = backup.manifest.feature_level.as_ref().map_or(0, |of| of.level);
            if !Feature::SharedNames.is_active_at(level) {
                output::note(
                    "this backup is from before feature level 2 and lacks the names of quiltd init --name: if you had any, \
                     run quiltd operator endpoint add NAME after the start",
                );
            }
        } else if !contents.is_key_checked {
            output::note("warning: the backup has nothing to check root.key with; read a Secret after the start");
        }

        let id = existing.map_or_else(|| self.target.new_id(&contents), Ok)?;
        let voters = self.target.voters(id, self.addresses.peer())?;
        let epoch = self.epoch.unwrap_or_else(|| EpochName::for_backup(wall_us(), &backup.manifest));
        let plan = ReplicaRestore { backup: &backup, contents: &contents, key: &key, data_dir: dir, id, voters, epoch };
        plan.new_epoch(&|_| false).check(&backup.manifest, dir).map_err(refusal)?;
        let address = plan.voters.get(&id).cloned().unwrap_or_default();
        if let Some(other) = self.addresses.peer_advertise.as_ref().filter(|other| **other != address) {
            return Err(
                Failure::Usage(format!("--peer-advertise is {other}, but --initial-cluster has {address}")).into()
            );
        }

        if self.dry_run {
            return self.output.show(&plan.summary(), print_plan);
        }

        let summary = plan.apply(|staged| {
            // The file marks a trial restore, which only reads the backup bucket.
            if self.rehearsal {
                files::write_private(&staged.join(REHEARSAL_FILE), b"")?;
            }

            // The settings come before the data, because systemd reads them before a start can finish the restore.
            if existing.is_some() {
                return self.update_directory(&plan, &address);
            }
            self.addresses.write_environment(dir, Some(id))?;

            let is_provisional = self.target.initial_cluster.is_empty() && self.addresses.peer_advertise.is_none();
            let membership = Membership { replica: id.0, address: address.clone(), is_provisional };
            new_directory::write(staged, &backup, &contents, &key, &self.addresses, membership)
        })?;
        if !self.rehearsal {
            end_rehearsal(dir)?;
        }

        self.output.show(&summary, print_result)?;
        self.print_next_steps(&plan);
        Ok(())
    }

    /// Asks for confirmation, and returns the root key and the ID of the replica in the directory.
    fn prepare_in_place(&self, backup: &Backup, given: Option<&KeyFile>) -> anyhow::Result<(KeyFile, ReplicaId)> {
        let dir = &self.target.data_dir;
        if !self.dry_run {
            self.confirm.ask(&format!("replace the data in '{}' by this backup?", dir.display()))?;
        }

        let id = self.target.existing_id(&backup.manifest.cluster)?;
        Home::reserve(dir).map_err(|error| refusal(error.into()))?;
        let key = identity::read(dir)?.root_key;
        if let Some(given) = given.filter(|given| given.fingerprint() != key.fingerprint()) {
            let given = given.path.display();
            let own = key.path.display();
            return Err(Failure::Refused(format!("'{given}' and '{own}' are different keys")))
                .hint(format!("quiltd backup verify {} --root-key FILE shows the right one", backup.path.display()));
        }

        Ok((key, id))
    }

    /// Puts the addresses from the flags into the certificate and `server.env` of a replica that is restored in place.
    fn update_directory(&self, plan: &ReplicaRestore<'_>, address: &str) -> anyhow::Result<()> {
        let paths = ReplicaFiles::new(plan.data_dir);
        let wanted = Wanted { api_addresses: None, own: self.addresses.names(address), shared: None };
        let missing = wanted.missing(&paths)?;
        if !missing.is_empty() {
            let authorities = plan.contents.authorities.clone().or(identity::authorities(&paths)?);
            let authorities = authorities.as_ref().map(|both| (both, Source::Local));
            renewal::renew(&paths, plan.id, (0, &wanted), validity::now(), authorities)?;
            let names = missing.join(", ");
            let file = paths.serving().0;
            output::note(&if wanted.missing(&paths)?.is_empty() {
                format!("added {names} to the certificate; check the addresses in server.env")
            } else {
                format!("warning: cannot add {names} to '{}': the backup lacks the CA that issued it", file.display())
            });
        }

        self.addresses.write_environment(plan.data_dir, None)
    }

    fn print_next_steps(&self, plan: &ReplicaRestore<'_>) {
        output::note(
            "note: claims have the volumes that they had at the time of the backup; quiltd backup volume orphans lists newer ones",
        );
        if plan.voters.len() == 1 {
            output::note(
                "next: start this replica with quiltd setup server, and let the others join: quiltd setup token server",
            );
        }
        // Each replica is restored by a command of its own. Only the first of these commands, the one without
        // `--epoch`, lists the other replicas.
        for (id, address) in plan.voters.iter().filter(|(id, _)| **id != plan.id && self.epoch.is_none()) {
            output::note(&format!(
                "also restore replica {id} at {address} from this file, with --epoch {}",
                plan.epoch
            ));
        }
    }
}

/// Removes the mark that an earlier trial restore may have left.
fn end_rehearsal(data_dir: &Path) -> anyhow::Result<()> {
    let file = data_dir.join(REHEARSAL_FILE);
    let removed = durable::remove_optional(&file).and_then(|()| durable::sync_dir(data_dir));
    removed.with_context(|| format!("cannot remove '{}'", file.display()))
}

/// A field of a summary as text.
pub(super) fn text(summary: &Value, name: &str) -> String {
    summary[name].as_str().map_or_else(|| summary[name].to_string(), str::to_owned)
}

fn print_plan(summary: &Value) {
    let [dir, id, address, keys] = ["data_dir", "replica", "address", "keys"].map(|name| text(summary, name));
    output::line(&format!("would restore '{dir}' as replica {id} at {address}, with {keys} keys; nothing was changed"));
}

/// Prints the summary of [`ReplicaRestore::apply`].
pub(super) fn print_result(summary: &Value) {
    let [dir, epoch, keys, revision, invalid, id, address] =
        ["data_dir", "epoch", "keys", "revision", "void_join_tokens", "replica", "address"]
            .map(|name| text(summary, name));
    output::line(&format!(
        "restored '{dir}': epoch {epoch}, {keys} keys, revision {revision}; {invalid} tokens and signing keys are no longer valid"
    ));
    output::line(&format!("it is replica {id}, which other replicas reach at {address}"));
    if !summary["aside"].is_null() {
        output::line(&format!("the old data is in '{}'", text(summary, "aside")));
    }
}

/// Turns an error of the recovery into one with the right exit code.
fn refusal(error: RecoveryError) -> anyhow::Error {
    match error {
        RecoveryError::Members(text) => Failure::Usage(text).into(),
        RecoveryError::Home(HomeError::InUse(dir)) => {
            hinted(Failure::Refused(format!("directory '{}' is in use", dir.display())), "stop the replica first")
        }
        error @ (RecoveryError::Clock { .. } | RecoveryError::OtherBackup { .. }) => {
            Failure::Refused(error.to_string()).into()
        }
        error => error.into(),
    }
}

/// This host's clock, in microseconds since the Unix epoch.
pub(super) fn wall_us() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0)
}
