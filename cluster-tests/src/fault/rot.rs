//! Bytes of replicas' files change, as on failing disks, in different places of each replica. A replica must detect
//! this before it serves them: it refuses to start, or stops, or serves only correct data. The next start repairs its
//! state and its log if the others are a majority and know what it had acknowledged. Otherwise an operator continues
//! with [an intact replica](super::quorum).
//!
//! Nothing repairs a state that is damaged on all replicas. So there the bytes change back when the fault ends, and the
//! replicas that have detected the damage are repaired from one that has not.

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Files {
    /// The tables of the state.
    State,
    /// The tables and the write-ahead log of the Raft log, so that its end is unknown.
    Log,
    /// The same for one replica, and the largest table of the log for each other one, whose end stays known.
    Logs,
}

/// What a replica says that has met a log it cannot go on with.
const SET_ASIDE: &str = "the damaged log was set aside";

impl Files {
    fn place(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Log | Self::Logs => "log",
        }
    }

    fn holds(self, path: &Path) -> bool {
        let ending = path.extension().and_then(|ending| ending.to_str());
        matches!((self, ending), (_, Some("sst")) | (Self::Log, Some("log")))
    }

    /// What changes on the n-th of the affected replicas.
    fn of(self, place: usize) -> Self {
        if self == Self::Logs && place == 0 { Self::Log } else { self }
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Stopped,
    Running,
}

#[derive(Debug)]
pub struct Rot {
    ids: Vec<u16>,
    /// Replicas whose log lost its end, and the length of their output before.
    ends_lost: Vec<(u16, usize)>,
    /// The others are no majority, so nobody knows what these had acknowledged.
    beyond_repair: bool,
    witness: Witness,
    changed: Vec<String>,
    /// The bytes that change back at the end.
    temporary: Vec<Byte>,
}

#[derive(Debug)]
struct Byte {
    /// Open, since a replica may move or delete it.
    file: File,
    at: u64,
}

impl Byte {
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
            // Any of them may be the one whose log loses its end.
            let place = usize::try_from(rng.below(ids.len() as u64))?;
            ids.swap(0, place);
            into_tables(cluster, &ids).await?;
        }
        let majority = cluster.ids().len() / 2 + 1;
        let mut witness = Witness::default();
        for id in &ids {
            // An orderly stop writes the state into tables.
            super::stop(cluster, *id).await?;
            if files == Files::Log && cluster.running().len() >= majority {
                // From now on an intact replica has stored everything that is acknowledged.
                witness.write(cluster).await?;
            }
        }
        if when == When::Running {
            start(cluster, &ids)?;
            serving(cluster, &cluster.running()).await?;
        }
        let mut changed = Vec::new();
        let mut ends_lost = Vec::new();
        let mut temporary = Vec::new();
        for (place, id) in ids.iter().enumerate() {
            let files = files.of(place);
            for path in chosen(&cluster.replica(*id)?.data_dir.join(files.place()), files)? {
                match flip(&path, rng) {
                    Ok((byte, what)) => {
                        changed.push(format!("replica {id}: {what}"));
                        temporary.extend((target == Target::All && files == Files::State).then_some(byte));
                    }
                    // A running replica compacts its files and deletes the old ones.
                    Err(error) => ensure!(when == When::Running && !path.exists(), error),
                }
            }
            // A running replica reads its write-ahead log at its next start.
            if files == Files::Log && when == When::Stopped {
                ends_lost.push((*id, fs::read(&cluster.process(*id)?.log).map_or(0, |log| log.len())));
            }
        }
        if when == When::Stopped {
            start(cluster, &ids)?;
        }
        let beyond_repair = cluster.ids().len() - ends_lost.len() < majority;
        Ok(Self { ids, ends_lost, beyond_repair, witness, changed, temporary })
    }

    pub(super) fn is_about(&self, id: u16) -> bool {
        self.ids.contains(&id)
    }

    pub(super) async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        self.temporary.iter().try_for_each(Byte::flip)?;
        let mut proof = changed(&self.changed);
        if self.beyond_repair {
            let damaged: Vec<u16> = self.ends_lost.iter().map(|(id, _)| *id).collect();
            proof = quorum::recover(cluster, &damaged, &self.witness, proof).await?;
            return Ok(self.ids.iter().fold(proof, |proof, id| unless_panicked(cluster, *id, proof)));
        }
        for id in &self.ids {
            proof = after(cluster, *id, proof).await?;
        }
        for (id, before) in &self.ends_lost {
            proof = noticed(cluster, *id, *before, proof)?;
        }
        Ok(proof)
    }
}

/// A file that a running replica deleted meanwhile did not change.
fn changed(bytes: &[String]) -> Proof {
    match bytes {
        [] => Proof::missing("every file was deleted before a byte was changed"),
        bytes => Proof::took(format!("changed: {}", bytes.join(", "))),
    }
}

/// Checks one of them when the fault ends.
async fn after(cluster: &mut Cluster, id: u16, mut proof: Proof) -> Result<Proof> {
    let obligation =
        Obligation::of(cluster, TIMEOUT, Promise::G13, "damaged data is repaired from the other replicas")?;
    let mut output = None;
    loop {
        if let Some(words) = gone(cluster, id)? {
            // A service manager would restart it, and the start repairs what is damaged.
            cluster.restart(id)?;
            output = Some(words);
        }
        if cluster.check_ready(id).await.is_ok() {
            proof.took.push(match output {
                Some(words) => format!("replica {id} stopped and serves again: {words}"),
                None => format!("replica {id} serves, and the oracle checks its answers"),
            });
            return Ok(unless_panicked(cluster, id, proof));
        }
        if let Some(error) =
            obligation.over(&format!("replica {id} is not back: {}", output.as_deref().unwrap_or_default()))
        {
            return Err(error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A replica must not continue with a damaged write-ahead log.
fn noticed(cluster: &Cluster, id: u16, before: usize, mut proof: Proof) -> Result<Proof> {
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
async fn into_tables(cluster: &mut Cluster, ids: &[u16]) -> Result<()> {
    for id in ids {
        super::stop(cluster, *id).await?;
        cluster.restart(*id)?;
        serving(cluster, &[*id]).await?;
    }
    Ok(())
}

fn chosen(directory: &Path, files: Files) -> Result<Vec<PathBuf>> {
    let mut found = crate::files::walk(directory)?;
    let size = |path: &PathBuf| fs::metadata(path).map_or(0, |about| about.len());
    found.retain(|path| path.is_file() && files.holds(path) && size(path) > 0);
    ensure!(!found.is_empty(), Cause::NoEffect.explain(format!("{} has no file to rot", directory.display())));
    if files == Files::Logs {
        // The other tables have the replica's notes about its log, not the entries.
        found = found.into_iter().max_by_key(size).into_iter().collect();
    }
    Ok(found)
}

fn start(cluster: &mut Cluster, ids: &[u16]) -> Result<()> {
    ids.iter().try_for_each(|id| cluster.restart(*id))
}

/// The last output of a replica that has ended.
fn gone(cluster: &mut Cluster, id: u16) -> Result<Option<String>> {
    let process = cluster.process_mut(id)?;
    process.ended()?;
    let last_words = (process.state() == ProcessState::Absent).then(|| process.last_words());
    cluster.update_owner(id);
    Ok(last_words)
}

/// Adds what the replica reported. A panic is a broken promise.
fn unless_panicked(cluster: &Cluster, id: u16, mut proof: Proof) -> Proof {
    let log = cluster.log(id).unwrap_or_default();
    let noticed = log.lines().filter(|line| line.contains("damaged")).count();
    proof.took.push(format!("replica {id} reports damage in {noticed} lines of its log"));
    match log.lines().find(|line| line.contains("panicked at")) {
        Some(line) => {
            let explanation = format!("replica {id} panicked over damaged files: {line}");
            proof.broken(Promise::G13, "damage is told, not tripped over", explanation)
        }
        None => proof,
    }
}

/// Changes a byte in the middle of a file, where its rows are.
fn flip(path: &Path, rng: &mut Rng) -> Result<(Byte, String)> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let at = rng.within(length / 10..(length / 2).max(length / 10 + 1));
    let byte = Byte { file, at };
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
        assert_eq!(changed(&[]).missing.len(), 1);
        assert!(changed(&[]).took.is_empty());
        let some = changed(&["replica 1: byte 7 of 9 of 000012.sst".into()]);
        assert!(some.missing.is_empty());
        assert!(some.took[0].contains("000012.sst"));
    }
}
