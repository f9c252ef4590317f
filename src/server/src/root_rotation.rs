//! Rotates the *root key*, with which replicas *seal* (encrypt) sensitive data. The reasons for the design are in
//! `docs/decisions/0052-root-key-ring.md`.
//!
//! A record in the replicated state has the fingerprint of the key in use, and says whether a rotation is under way.
//! During a rotation, the leader
//!
//! 1. creates a key, which the other replicas fetch over the peer connection and write to their `root.key`;
//! 2. puts its fingerprint into the record once all replicas have the key, upon which each replica seals with it;
//! 3. seals all data again once all replicas use the key.
//!
//! A new leader repeats the step that was interrupted. A replica's keys, its *key ring*, are all in its `root.key`, and
//! no key is ever removed from that file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use parking_lot::Mutex;
use quilt_api_types::admin_keys::Rotation;
use quilt_host::identity::root_key::KeyFile;
use quilt_host::secret;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_kube_api::control_plane::{Export, RootKeyRecord, Roster, Standing};
use quilt_kube_api::seal::fingerprint;
use quilt_kube_api::{Api, RootKey};
use quilt_raft::{Consistency, EventStream, Replica};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// The name of the call with which a replica sends its [`Report`] to the leader. The answer is the text of the leader's
/// `root.key`.
const SERVICE: &str = "operator/root-key";
const DEADLINE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A rotation that takes longer than this raises an alarm.
const EXPECTED_SECS_MAX: u64 = 600;

#[derive(Serialize, Deserialize)]
struct Report {
    replica: u64,
    /// The fingerprints of the keys on the replica's disk, beginning with the key that it seals with.
    fingerprints: Vec<String>,
}

pub(crate) struct RootRotation {
    replica: Replica,
    roster: Roster,
    /// The control plane's *epoch*, a number that changes with each restore from a backup. An export of the key that
    /// became due in another epoch raises no alarm: a restore needs the key, so the operator has a copy.
    epoch: u64,
    /// The key ring with which this replica seals and decrypts data.
    ring: RootKey,
    /// The key ring with the path of its file. The lock is held while both are changed.
    file: Arc<Mutex<KeyFile>>,
    /// Whether this replica has created the first key, at its first start.
    has_created_key: bool,
    /// For how long after its data was sealed a write can still be committed.
    write_deadline: Duration,
    /// The latest fingerprints that each replica has reported to this replica as its leader.
    reports: Mutex<BTreeMap<u64, Vec<String>>>,
    /// The fingerprints of the keys that this process has created, keyed by the fingerprint of the key that each is to
    /// replace.
    successors: Mutex<BTreeMap<String, String>>,
}

impl RootRotation {
    pub(crate) fn new(api: &Arc<Api>, data_dir: &Path) -> Arc<Self> {
        let paths = ReplicaFiles::new(data_dir);
        let ring = api.options.root_key.clone();
        Arc::new(Self {
            replica: api.replica.clone(),
            roster: Roster::new(api.replica.clone(), DEADLINE),
            epoch: api.replica.status().epoch,
            file: Arc::new(Mutex::new(KeyFile { key: ring.clone(), path: paths.root_key() })),
            ring,
            has_created_key: quilt_host::identity::bootstrap(&paths.bootstrap())
                .is_ok_and(|file| file.has_created_root_key),
            write_deadline: api.options.deadline + Duration::from_secs(1),
            reports: Mutex::default(),
            successors: Mutex::default(),
        })
    }

    /// Runs until the future is dropped, when the replica stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let served = Arc::clone(&self);
        self.replica.serve(SERVICE, Arc::new(move |report| Box::pin(std::future::ready(served.take_report(&report)))));

        let this = &*self;
        let lead = this.replica.while_leading(std::future::pending(), |_| repeat(|| this.lead_rotation()));
        tokio::join!(Box::pin(lead), Box::pin(repeat(|| this.follow_state())));
    }

    /// Returns the alarm about a root key that no operator has exported, or about a stuck rotation. Only the leader
    /// raises it, since it concerns the whole control plane.
    pub(crate) fn alarm(&self) -> Option<String> {
        self.replica.leadership().borrow().held()?;
        let record = Roster::root_key(&self.replica.own_view()).ok()??;
        describe_alarm(&record, self.epoch, self.replica.wall_ms() / 1000)
    }

    fn take_report(&self, report: &[u8]) -> Result<Bytes, String> {
        let Report { replica, fingerprints } = serde_json::from_slice(report).map_err(|error| error.to_string())?;
        if !self.replica.status().members.iter().any(|member| member.id.0 == replica) {
            return Err(format!("replica {replica} is not a member"));
        }

        self.reports.lock().insert(replica, fingerprints);
        Ok(self.ring.text().into())
    }

    /// Waits until the state has the root key's record. Returns the record, and a watch of its later changes.
    async fn read_record(&self) -> anyhow::Result<(RootKeyRecord, EventStream)> {
        let prefix = Roster::root_key_prefix().context("the record of the root key has no prefix")?;
        // Wait until the replica is ready. While it still replays the log, the record may name an earlier key, to which
        // the replica must not switch back.
        self.replica.ready().wait_for(|is_ready| *is_ready).await?;

        loop {
            let view = self.replica.own_view();
            let mut changes = self.replica.watch(prefix.clone(), view.revision());
            match Roster::root_key(&view)? {
                Some(record) => return Ok((record, changes)),
                None => wait_for_change(&mut changes).await,
            }
        }
    }

    /// Does the next step of every replica, leader or not. It first switches to the key that the record names.
    ///
    /// During a rotation, or if this replica lacks that key, it reports its own keys to the leader and fetches the
    /// leader's. Otherwise, the replica that created the first key notes in the record that an operator has to export
    /// the key, unless the record's `export` is set already.
    async fn follow_state(&self) -> anyhow::Result<()> {
        let (record, mut changes) = self.read_record().await?;
        let named = self.ring.only(&record.fingerprint);
        if let Some(named) = named.clone()
            && fingerprint(&self.ring) != record.fingerprint
        {
            self.store_ring(move |ring| named.followed_by(ring)).await?;
            tracing::info!(fingerprint = record.fingerprint, "this replica seals with another root key");
        }

        if record.rotation.is_some() || named.is_none() {
            let report = Report { replica: self.replica.id().0, fingerprints: self.ring.fingerprints() };
            let answer = self.replica.ask_leader(SERVICE, serde_json::to_vec(&report)?.into(), DEADLINE).await?;
            let keys = RootKey::parse(&String::from_utf8_lossy(&answer)).context("the leader has sent no key")?;
            self.store_ring(move |ring| ring.followed_by(&keys)).await?;
            sleep(POLL_INTERVAL).await;
        } else if self.has_created_key && record.export.is_none() {
            let due = Some(Export::Due { epoch: self.epoch });
            self.roster.change_root_key(|record| record.export = record.export.or(due)).await?;
        } else {
            wait_for_change(&mut changes).await;
        }

        Ok(())
    }

    /// Changes the key ring: first in the file, and only then in memory.
    async fn store_ring(&self, change: impl FnOnce(&RootKey) -> RootKey + Send + 'static) -> anyhow::Result<()> {
        let file = Arc::clone(&self.file);
        tokio::task::spawn_blocking(move || {
            let file = file.lock();
            let changed = change(&file.key);
            if changed.text() != file.text() {
                files::write_private(&file.path, changed.text().as_bytes())?;
                file.key.replace(&changed);
            }
            Ok(())
        })
        .await?
    }

    /// Does the next step of a rotation on the leader.
    async fn lead_rotation(&self) -> anyhow::Result<()> {
        let (record, mut changes) = self.read_record().await?;
        let Some(Rotation { replaces: old, .. }) = &record.rotation else {
            wait_for_change(&mut changes).await;
            return Ok(());
        };

        let done = if *old == record.fingerprint {
            self.distribute_key(&record).await
        } else {
            self.reseal_state(&record).await
        };

        if let Err(error) = &done {
            self.note_progress(&record, &format!("trying again after an error: {error:#}")).await?;
        }
        done
    }

    async fn distribute_key(&self, step: &RootKeyRecord) -> anyhow::Result<()> {
        let known = self.successors.lock().get(&step.fingerprint).cloned();
        let Some(new) = known else {
            let key = RootKey::new(secret::random()?);
            let new = fingerprint(&key);
            self.store_ring(move |ring| ring.followed_by(&key)).await?;
            self.successors.lock().insert(step.fingerprint.clone(), new);
            return Ok(());
        };

        self.wait_for_replicas(step, "store", |fingerprints| fingerprints.contains(&new)).await?;
        self.change_record(step, |record| {
            record.fingerprint.clone_from(&new);
            record.export = Some(Export::Due { epoch: self.epoch });
        })
        .await
    }

    async fn reseal_state(&self, step: &RootKeyRecord) -> anyhow::Result<()> {
        self.wait_for_replicas(step, "use", |fingerprints| fingerprints.first() == Some(&step.fingerprint)).await?;

        self.note_progress(step, "encrypting Secrets and private keys again").await?;
        let mut records = self.roster.reseal_all(&self.ring).await?;
        // Wait, and then seal everything once more, because writes that were sealed with the old key may not be
        // committed yet.
        sleep(self.write_deadline).await;
        records += self.roster.reseal_all(&self.ring).await?;

        self.change_record(step, |record| record.rotation = None).await?;
        tracing::info!(fingerprint = step.fingerprint, records, "the root key is replaced");
        Ok(())
    }

    /// Waits until the fingerprints of all replicas satisfy `is_wanted`, including the replicas that are about to join.
    async fn wait_for_replicas(
        &self,
        step: &RootKeyRecord,
        verb: &str,
        is_wanted: impl Fn(&[String]) -> bool,
    ) -> anyhow::Result<()> {
        loop {
            // The reports are read before the roster, the replicated list of members and joining replicas. A replica
            // that is not in the roster yet joins after these reports were made, so it gets its keys from a replica
            // that has the new key.
            let reports = self.reports.lock().clone();
            let entries = Roster::entries(&self.replica.read(Consistency::Linearizable, DEADLINE).await?)?;
            let mut missing: BTreeSet<u64> = self.replica.status().members.iter().map(|member| member.id.0).collect();
            missing.extend(entries.iter().filter(|entry| entry.standing == Standing::Joining).map(|entry| entry.id));
            missing.retain(|id| !reports.get(id).is_some_and(|fingerprints| is_wanted(fingerprints)));
            if missing.is_empty() {
                return Ok(());
            }

            let ids = missing.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            self.note_progress(step, &format!("waiting for replica {ids} to {verb} the new key")).await?;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn note_progress(&self, step: &RootKeyRecord, progress: &str) -> anyhow::Result<()> {
        self.change_record(step, |record| {
            if let Some(rotation) = &mut record.rotation {
                progress.clone_into(&mut rotation.progress);
            }
        })
        .await
    }

    /// Changes the record, unless another leader has moved the rotation on meanwhile. `step` is the record as it was
    /// when the current step began.
    async fn change_record(&self, step: &RootKeyRecord, change: impl Fn(&mut RootKeyRecord)) -> anyhow::Result<()> {
        let replaced = |record: &RootKeyRecord| record.rotation.as_ref().map(|rotation| rotation.replaces.clone());
        let change = move |record: &mut RootKeyRecord| {
            if record.fingerprint == step.fingerprint && replaced(record) == replaced(step) {
                change(record);
            }
        };
        self.roster.change_root_key(change).await?;
        Ok(())
    }
}

/// Runs `step` for ever. An error that repeats is logged once.
async fn repeat<F: Future<Output = anyhow::Result<()>>>(step: impl Fn() -> F) {
    let mut logged = None;
    loop {
        let failed = Box::pin(step()).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = &failed {
            if failed != logged {
                tracing::warn!(error, "cannot update the root key yet");
            }
            sleep(RETRY_INTERVAL).await;
        }
        logged = failed;
    }
}

/// Waits for the next change. If the watch has ended, it may have missed a change, so this returns after a pause.
async fn wait_for_change(changes: &mut EventStream) {
    let Ok(_) = changes.next().await else { return sleep(POLL_INTERVAL).await };
}

fn describe_alarm(record: &RootKeyRecord, epoch: u64, now_secs: u64) -> Option<String> {
    if record.export == Some(Export::Due { epoch }) {
        let alarm = "the root key was not exported, and no backup can be restored without it";
        return Some(format!("{alarm}: quiltd operator keys export FILE"));
    }
    let Rotation { requested_at, progress, .. } = record.rotation.as_ref()?;
    let is_late = now_secs.saturating_sub(*requested_at) > EXPECTED_SECS_MAX;
    is_late.then(|| format!("the rotation of the root key has not finished: {progress}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsaved_key_and_a_stuck_rotation_are_alarms() {
        let rotation = Some(Rotation { progress: "waiting".into(), ..Rotation::default() });
        let alarm = |export, now_secs| {
            let record = RootKeyRecord { export, rotation: rotation.clone(), ..RootKeyRecord::default() };
            describe_alarm(&record, 2, now_secs).unwrap_or_default()
        };
        assert!(alarm(Some(Export::Due { epoch: 2 }), 0).ends_with("keys export FILE"));
        for export in [None, Some(Export::Done), Some(Export::Due { epoch: 1 })] {
            assert_eq!(alarm(export, EXPECTED_SECS_MAX), "");
            assert!(alarm(export, EXPECTED_SECS_MAX + 1).ends_with("has not finished: waiting"));
        }
    }
}
