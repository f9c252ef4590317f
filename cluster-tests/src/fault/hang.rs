//! The fault [`Hang`]: a disk whose calls neither fail nor return. A replica that cannot continue without these calls
//! must stop, so that the other replicas take over (`docs/decisions/0028-slow-disks.md`). The *shim*, a library that is
//! preloaded into the replica, makes the calls hang.

use std::fmt::{self, Display, Formatter};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;
use serde_json::json;

use super::large::draw_text;
use super::obligation::Obligation;
use super::{Cause, Proof, Target};
use crate::client::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::oracle::Promise;

/// The time within which the replica must exit. It begins to stop after 30 s without progress, and aborts 8 s later.
/// The rest is a margin for detecting the stall.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// This many writes of [`FILLING_BYTES`] each are more than all RocksDB memtables of the state machine can hold.
const FILLING_WRITES: usize = 250;
const FILLING_BYTES: usize = 900_000;
/// A replica that has not applied a write after this time has stalled.
const STALLED_AFTER: Duration = Duration::from_secs(4);

/// The calls that hang.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    /// Reads of files, and `statvfs`. A replica may go on with what it has in memory.
    Reads,
    /// Reads of files, `statvfs`, and every sync.
    ReadsAndSyncs,
    /// Only the flushes of the state machine's memtables. The fault writes large objects until RocksDB stalls.
    Flushes,
}

impl Display for Calls {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reads => "hanging reads",
            Self::ReadsAndSyncs => "hanging reads and syncs",
            Self::Flushes => "hanging flushes in the state",
        })
    }
}

#[derive(Debug)]
pub struct Hang {
    pub(super) id: u16,
    /// When the hanging calls began to block the replica.
    pub(super) since: Instant,
    /// The shim's count of hung calls before the fault.
    hung_before: u64,
    must_stop: Option<Obligation>,
}

impl Hang {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, target: Target, calls: Calls) -> Result<Self> {
        let id = target.one(cluster, rng).await?;
        let shim = cluster.loaded_shim(id)?;
        let hung_before = shim.count_hung_calls()?;

        shim.hang_calls(calls)?;
        let since = match calls {
            Calls::Flushes => match fill_memtables(cluster, rng, id, hung_before).await {
                Ok(stalled) => stalled,
                Err(error) => {
                    shim.heal()?;
                    return Err(error);
                }
            },
            Calls::Reads | Calls::ReadsAndSyncs => Instant::now(),
        };

        let must_stop = match calls {
            Calls::Reads => None,
            Calls::ReadsAndSyncs | Calls::Flushes => Some(
                Obligation::start(cluster, STOP_TIMEOUT, Promise::G16, "a replica whose disk has stalled stops")?
                    .allow_no_excuse(),
            ),
        };
        Ok(Self { id, since, hung_before, must_stop })
    }

    pub(super) async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        let id = self.id;
        let has_stopped = || async {
            ensure!(!cluster.process(id)?.is_alive(), "replica {id} still runs");
            Ok(())
        };
        let stopped = match self.must_stop {
            Some(obligation) => obligation.until(has_stopped).await,
            None => Ok(()),
        };

        let mut proof = Proof::counted(cluster.shim(id)?.count_hung_calls()? - self.hung_before, "calls that hung");
        cluster.shim(id)?.heal()?;
        if let Some(ended) = cluster.process_mut(id)?.ended()? {
            proof.took.push(format!("replica {id} stopped: {}", ended.last_words));
            cluster.restart(id)?;
        }

        stopped.map(|()| proof)
    }
}

/// Writes through another replica until replica `id` stops applying entries. Returns the start time of the first write
/// that replica `id` did not apply. `hung_before` is the number of calls that hung in earlier faults.
async fn fill_memtables(cluster: &Cluster, rng: &mut Rng, id: u16, hung_before: u64) -> Result<Instant> {
    let reader = cluster.admin(id)?;
    let writer = cluster.admin(*cluster.others(id).first().context("there is no other replica")?)?;
    let name = format!("filling-{}", rng.draw());
    let path = format!("{CONFIG_MAPS}/{name}");
    let body = json!({"metadata": {"name": name}, "data": {"text": draw_text(rng, FILLING_BYTES)}});
    writer.post(CONFIG_MAPS, &body).await?.expect(201)?;

    for count in 0..FILLING_WRITES {
        let begun = Instant::now();
        let write_and_read = async {
            // A small patch is enough, since each version of an object is stored whole.
            writer.patch(&path, &json!({"data": {"count": count.to_string()}})).await?.expect(200)?;
            reader.get("/api/v1/namespaces/default").await
        };
        let is_applied = match tokio::time::timeout(STALLED_AFTER, write_and_read).await {
            Ok(reply) => reply?.status.is_success(),
            Err(_no_answer) => false,
        };
        if !is_applied && cluster.shim(id)?.count_hung_calls()? > hung_before {
            return Ok(begun);
        }
    }

    Err(Cause::NoEffect.explain(format!("replica {id} has applied {FILLING_WRITES} large writes")).into())
}
