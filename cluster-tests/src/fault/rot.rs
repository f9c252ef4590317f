//! The fault [`Rot`]: bit rot. Bytes in the files of replicas change, as on failing disks, in different places on each
//! replica.
//!
//! A replica must detect the damage before it serves the data: it refuses to start, or stops, or serves only correct
//! data. At its next start the replica repairs its state machine and its Raft log, if the other replicas are a majority
//! and know what it had acknowledged. Otherwise an operator has to step in and recover the whole control plane from [an
//! intact replica](super::quorum).
//!
//! Nothing repairs a state machine that is damaged on all replicas. In that case the bytes change back when the fault
//! ends, and the replicas that have detected the damage are repaired from one that has not.

use std::fmt::{self, Display, Formatter};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use quilt_test_support::Rng;

use super::obligation::Obligation;
use super::quorum::{self, Witness};
use super::{Cause, Proof, TIMEOUT, Target, serving};
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::process::ProcessState;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Which RocksDB files are damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Files {
    /// The SST tables of the state machine.
    State,
    /// The tables and the write-ahead log of the Raft log, so that the end of the Raft log is unknown.
    Log,
    /// Like [`Files::Log`] on one replica. On each other replica only the largest table of the Raft log, so that the
    /// end of that log stays known.
    Logs,
}

/// What a replica logs when it finds a Raft log that it cannot continue with.
const SET_ASIDE: &str = "the damaged log was set aside";

impl Files {
    /// Returns the subdirectory of the data directory that has these files.
    fn directory(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Log | Self::Logs => "log",
        }
    }

    fn includes(self, path: &Path) -> bool {
        let ending = path.extension().and_then(|ending| ending.to_str());
        matches!((self, ending), (_, Some("sst")) | (Self::Log, Some("log")))
    }

    /// Returns which files are damaged on the affected replica with this index.
    fn for_replica(self, index: usize) -> Self {
        if self == Self::Logs && index == 0 { Self::Log } else { self }
    }
}

impl Display for Files {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::State => f.write_str("rot in the state"),
            Self::Log => f.write_str("rot in the log"),
            Self::Logs => f.write_str("rot at different places of the logs"),
        }
    }
}

/// Whether the bytes change while the replica is stopped or while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Stopped,
    Running,
}

#[derive(Debug)]
pub struct Rot {
    ids: Vec<u16>,
    /// The replicas whose Raft log lost its end, each with the length in bytes of its process's output at that time.
    ends_lost: Vec<(u16, usize)>,
    /// Whether the remaining replicas are no majority, so that it is unknown what the damaged ones had acknowledged.
    beyond_repair: bool,
    witness: Witness,
    /// A description of each changed byte.
    changed: Vec<String>,
    /// The bytes that change back at the end.
    temporary: Vec<FlippedByte>,
}

/// The position of a changed byte.
#[derive(Debug)]
struct FlippedByte {
    /// The file is kept open, since a replica may move or delete it.
    file: File,
    at: u64,
}

impl FlippedByte {
    fn flip(&self) -> Result<()> {
        let mut byte = [0];
        self.file.read_exact_at(&mut byte, self.at)?;
        Ok(self.file.write_all_at(&[byte[0] ^ 0x10], self.at)?)
    }
}

impl Rot {
    pub(super) async fn begin(
        cluster: &mut Cluster,
        rng: &mut Rng,
        target: Target,
        files: Files,
        when: When,
    ) -> Result<Self> {
        let mut ids = target.choose(cluster, rng).await?;
        if files == Files::Logs {
            // The first replica is the one whose log loses its end, so it is chosen at random.
            let first = usize::try_from(rng.below(ids.len() as u64))?;
            ids.swap(0, first);
            flush_into_tables(cluster, &ids).await?;
        }

        let majority = cluster.ids().len() / 2 + 1;
        let mut witness = Witness::default();
        for id in &ids {
            // A graceful stop flushes the state machine into SST tables, which can then be damaged.
            super::stop(cluster, *id).await?;
            if files == Files::Log && cluster.running().len() >= majority {
                // Write after each stop, so that the replicas which stay intact have a write that the stopped one
                // lacks. The recovery must keep that write.
                witness.write(cluster).await?;
            }
        }

        if when == When::Running {
            start_replicas(cluster, &ids)?;
            serving(cluster, &cluster.running()).await?;
        }

        let mut changed = Vec::new();
        let mut ends_lost = Vec::new();
        let mut temporary = Vec::new();
        for (index, id) in ids.iter().enumerate() {
            let files = files.for_replica(index);
            for path in find_files(&cluster.replica(*id)?.data_dir.join(files.directory()), files)? {
                match flip_random_byte(&path, rng) {
                    Ok((byte, what)) => {
                        changed.push(format!("replica {id}: {what}"));
                        if target == Target::All && files == Files::State {
                            temporary.push(byte);
                        }
                    }
                    // A missing file is no error for a running replica, which deletes old files when it compacts.
                    Err(error) => ensure!(when == When::Running && !path.exists(), error),
                }
            }

            // A running replica does not read its write-ahead log before its next start, so it loses nothing yet.
            if files == Files::Log && when == When::Stopped {
                ends_lost.push((*id, fs::read(&cluster.process(*id)?.log).map_or(0, |log| log.len())));
            }
        }

        if when == When::Stopped {
            start_replicas(cluster, &ids)?;
        }
        let beyond_repair = cluster.ids().len() - ends_lost.len() < majority;
        Ok(Self { ids, ends_lost, beyond_repair, witness, changed, temporary })
    }

    pub(super) fn is_about(&self, id: u16) -> bool {
        self.ids.contains(&id)
    }

    pub(super) async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        for byte in &self.temporary {
            byte.flip()?;
        }
        let mut proof = prove_changes(&self.changed);

        if self.beyond_repair {
            let damaged: Vec<u16> = self.ends_lost.iter().map(|(id, _)| *id).collect();
            proof = quorum::recover(cluster, &damaged, &self.witness, proof).await?;
            for id in &self.ids {
                proof = check_no_panic(cluster, *id, proof);
            }
            return Ok(proof);
        }

        for id in &self.ids {
            proof = wait_until_repaired(cluster, *id, proof).await?;
        }
        for (id, before) in &self.ends_lost {
            proof = check_damage_noticed(cluster, *id, *before, proof)?;
        }

        Ok(proof)
    }
}

/// Returns the proof that bytes have changed. There may be none, if running replicas deleted the files first.
fn prove_changes(bytes: &[String]) -> Proof {
    match bytes {
        [] => Proof::missing("every file was deleted before a byte was changed"),
        bytes => Proof::took(format!("changed: {}", bytes.join(", "))),
    }
}

/// Waits until a damaged replica serves again, and restarts it whenever it exits.
async fn wait_until_repaired(cluster: &mut Cluster, id: u16, mut proof: Proof) -> Result<Proof> {
    let obligation =
        Obligation::start(cluster, TIMEOUT, Promise::G13, "damaged data is repaired from the other replicas")?;
    let mut output = None;
    loop {
        if let Some(words) = reap_if_ended(cluster, id)? {
            // Restart the replica, as a service manager would. It repairs the damage when it starts.
            cluster.restart(id)?;
            output = Some(words);
        }

        if cluster.check_ready(id).await.is_ok() {
            proof.took.push(match output {
                Some(words) => format!("replica {id} stopped and serves again: {words}"),
                None => format!("replica {id} serves, and the oracle checks its answers"),
            });
            return Ok(check_no_panic(cluster, id, proof));
        }

        let why = format!("replica {id} is not back: {}", output.as_deref().unwrap_or_default());
        if let Some(error) = obligation.overdue_error(&why) {
            return Err(error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that a replica has logged that it stopped using its damaged write-ahead log. `before` is the length of its
/// output before the damage.
fn check_damage_noticed(cluster: &Cluster, id: u16, before: usize, mut proof: Proof) -> Result<Proof> {
    let log = fs::read(&cluster.process(id)?.log)?;
    let since = String::from_utf8_lossy(log.get(before..).unwrap_or_default());
    let Some(line) = since.lines().find(|line| line.contains(SET_ASIDE)) else {
        let explanation = format!("replica {id} continued with a damaged write-ahead log");
        return Ok(proof.broken(Promise::G13, "damage of a write-ahead log is noticed", explanation));
    };

    proof.took.push(format!("replica {id} repaired its log: {line}"));
    Ok(proof)
}

/// Restarts replicas, which writes their write-ahead logs into tables.
async fn flush_into_tables(cluster: &mut Cluster, ids: &[u16]) -> Result<()> {
    for id in ids {
        super::stop(cluster, *id).await?;
        cluster.restart(*id)?;
        serving(cluster, &[*id]).await?;
    }
    Ok(())
}

/// Returns the files in `directory` that are to be damaged.
fn find_files(directory: &Path, files: Files) -> Result<Vec<PathBuf>> {
    let mut found = crate::files::walk(directory)?;
    let size = |path: &PathBuf| fs::metadata(path).map_or(0, |about| about.len());
    found.retain(|path| path.is_file() && files.includes(path) && size(path) > 0);
    ensure!(!found.is_empty(), Cause::NoEffect.explain(format!("{} has no file to rot", directory.display())));

    if files == Files::Logs {
        // The largest table has the entries. The other tables only have the metadata of the log.
        found = found.into_iter().max_by_key(size).into_iter().collect();
    }
    Ok(found)
}

fn start_replicas(cluster: &mut Cluster, ids: &[u16]) -> Result<()> {
    ids.iter().try_for_each(|id| cluster.restart(*id))
}

/// Reaps a replica that has exited, and returns its last output. Returns `None` while it runs.
fn reap_if_ended(cluster: &mut Cluster, id: u16) -> Result<Option<String>> {
    let process = cluster.process_mut(id)?;
    process.ended()?;
    let last_words = (process.state() == ProcessState::Absent).then(|| process.last_words());
    cluster.update_owner(id);
    Ok(last_words)
}

/// Adds to a proof how often a replica has logged damage, and a violation if it has panicked.
fn check_no_panic(cluster: &Cluster, id: u16, mut proof: Proof) -> Proof {
    let log = cluster.log(id).unwrap_or_default();
    let reports = log.lines().filter(|line| line.contains("damaged")).count();
    proof.took.push(format!("replica {id} reports damage in {reports} lines of its log"));

    match log.lines().find(|line| line.contains("panicked at")) {
        Some(line) => {
            let explanation = format!("replica {id} panicked over damaged files: {line}");
            proof.broken(Promise::G13, "damage is told, not tripped over", explanation)
        }
        None => proof,
    }
}

/// Changes a byte in the first half of a file, where its rows are. Returns the byte and a description of it.
fn flip_random_byte(path: &Path, rng: &mut Rng) -> Result<(FlippedByte, String)> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let length = quilt_test_support::measure_written_bytes(path)?;
    let at = rng.within(length / 10..(length / 2).max(length / 10 + 1));
    let byte = FlippedByte { file, at };
    byte.flip()?;

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok((byte, format!("byte {at} of {length} of {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fault that changed no byte took no effect.
    #[test]
    fn an_unchanged_file_is_no_fault() {
        assert_eq!(prove_changes(&[]).missing.len(), 1);
        assert!(prove_changes(&[]).took.is_empty());

        let some = prove_changes(&["replica 1: byte 7 of 9 of 000012.sst".into()]);
        assert!(some.missing.is_empty());
        assert!(some.took[0].contains("000012.sst"));
    }
}
