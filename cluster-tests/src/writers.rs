//! Clients that write all the time, one through each replica, and a check that every acknowledged write took effect
//! exactly once.
//!
//! Each write is a POST of a ConfigMap with a generated name and a number in its data. A write that was applied twice
//! leaves two objects with the same number. An acknowledged write that was lost leaves none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tokio::task::JoinHandle;

use crate::client::{CONFIG_MAPS, Client};
use crate::cluster::{Cluster, items, text};
use crate::wait::until;
use crate::watch::{Event, Watch};

/// The longest pause that a writer may see. It is far above the time of an election, and far below what a client would
/// take for an outage.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A write that a replica answered with success.
#[derive(Debug, Clone)]
pub struct Acknowledged {
    /// The number in the ConfigMap's data.
    pub number: u64,
    /// The generated name.
    pub name: String,
    /// When the response arrived.
    pub at: Instant,
    pub took: Duration,
}

/// What one writer has seen.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// The successful writes, in the order of their responses.
    pub acknowledged: Vec<Acknowledged>,
    pub errors: Vec<String>,
    /// The number of writes that were sent, which is also the number of the next write.
    pub tried: u64,
}

#[derive(Debug)]
struct Writer {
    record: Arc<Mutex<Record>>,
    task: JoinHandle<()>,
}

/// The running writers, keyed by the id of the replica that each writes through.
#[derive(Debug)]
pub struct Writers {
    writers: BTreeMap<u16, Writer>,
    stop: Arc<AtomicBool>,
}

impl Writers {
    /// Starts one writer for each of these replicas.
    pub fn start(cluster: &Cluster, ids: &[u16]) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));

        let mut writers = BTreeMap::new();
        for &id in ids {
            let record: Arc<Mutex<Record>> = Arc::default();
            let task = tokio::spawn(write(id, cluster.admin(id)?, record.clone(), stop.clone()));
            writers.insert(id, Writer { record, task });
        }

        Ok(Self { writers, stop })
    }

    /// Returns what the writer of this replica has seen so far.
    #[must_use]
    pub fn record(&self, id: u16) -> Record {
        self.writers[&id].record.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until each of these writers has `more` acknowledged writes than now.
    pub async fn progress(&self, ids: &[u16], more: usize) -> Result<()> {
        for id in ids {
            let wanted = self.record(*id).acknowledged.len() + more;
            until(&format!("{more} more acknowledged writes through replica {id}"), || async {
                let record = self.record(*id);
                let count = record.acknowledged.len();
                ensure!(count >= wanted, "{count} of {wanted} acknowledged; errors: {:?}", record.errors);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Stops all writers after their current write.
    pub async fn stop(self) -> Result<BTreeMap<u16, Record>> {
        self.stop.store(true, Ordering::Relaxed);

        let mut records = BTreeMap::new();
        for (id, writer) in self.writers {
            writer.task.await?;
            let record = writer.record.lock().unwrap_or_else(PoisonError::into_inner).clone();
            records.insert(id, record);
        }

        Ok(records)
    }
}

/// Creates ConfigMaps through replica `id`, one after the other, until `stop` is set.
async fn write(id: u16, client: Client, record: Arc<Mutex<Record>>, stop: Arc<AtomicBool>) {
    let locked = || record.lock().unwrap_or_else(PoisonError::into_inner);
    while !stop.load(Ordering::Relaxed) {
        let number = locked().tried;
        locked().tried += 1;
        let body = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"generateName": format!("write-{id}-"), "labels": {"writer": id.to_string()}},
            "data": {"number": number.to_string()},
        });

        let sent = Instant::now();
        let answer = client.post(CONFIG_MAPS, &body).await.and_then(|reply| reply.expect(201));
        match answer {
            Ok(object) => locked().acknowledged.push(Acknowledged {
                number,
                name: text(&object["metadata"]["name"]),
                at: Instant::now(),
                took: sent.elapsed(),
            }),
            Err(error) => {
                locked().errors.push(format!("write {number} through replica {id}: {error:#}"));
                // Do not retry in a tight loop while the replica is down.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Checks that every replica has every acknowledged write under its name, and no write twice.
pub async fn check(records: &BTreeMap<u16, Record>, cluster: &Cluster) -> Result<()> {
    for id in cluster.ids() {
        check_replica(records, &cluster.admin(id)?).await.with_context(|| format!("as replica {id} shows it"))?;
    }
    cluster.wait_converged(CONFIG_MAPS).await
}

async fn check_replica(records: &BTreeMap<u16, Record>, client: &Client) -> Result<()> {
    for (id, record) in records {
        let list = client.get(&format!("{CONFIG_MAPS}?labelSelector=writer%3D{id}")).await?.expect(200)?;
        let mut present: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        for object in items(&list) {
            let Ok(number) = text(&object["data"]["number"]).parse() else {
                bail!("an object of writer {id} has no number: {object}");
            };
            present.entry(number).or_default().push(text(&object["metadata"]["name"]));
        }

        for write in &record.acknowledged {
            let names = present.get(&write.number).map(Vec::as_slice).unwrap_or_default();
            ensure!(
                names.contains(&write.name),
                "write {} through replica {id} was acknowledged as \"{}\" and is lost; there is {names:?}",
                write.number,
                write.name
            );
        }

        for (number, names) in &present {
            ensure!(
                names.len() == 1,
                "write {number} through replica {id} was applied {} times: {names:?}",
                names.len()
            );
            ensure!(*number < record.tried, "write {number} through replica {id} was never sent");
        }
    }

    Ok(())
}

/// Waits until a watch has delivered every acknowledged write, and checks that it delivered them in order and none
/// twice.
pub async fn check_watch(records: &BTreeMap<u16, Record>, watch: &mut Watch) -> Result<()> {
    let names = |events: &[Event]| -> BTreeSet<String> {
        events.iter().map(|event| text(&event.object["metadata"]["name"])).collect()
    };
    let written: BTreeSet<String> =
        records.values().flat_map(|record| &record.acknowledged).map(|write| write.name.clone()).collect();

    watch.until("every acknowledged write", |events| written.is_subset(&names(events)).then_some(())).await?;
    watch.check_order()?;

    let events = watch.events();
    ensure!(!names(&events).contains(""), "the watch showed an object without a name");
    ensure!(names(&events).len() == events.len(), "the watch showed an object twice");
    Ok(())
}

/// Checks that the writers of these replicas, which kept running, saw no error and no long pause. Returns a summary of
/// their latencies.
pub fn check_unharmed(records: &BTreeMap<u16, Record>, ids: &[u16]) -> Result<String> {
    let mut summary = String::new();
    for id in ids {
        let Record { acknowledged, errors, .. } = &records[id];
        ensure!(errors.is_empty(), "a client of running replica {id} saw {errors:?}");

        let pause = acknowledged.windows(2).map(|pair| pair[1].at - pair[0].at).max().unwrap_or_default();
        ensure!(pause < PAUSE_MAX, "a client of running replica {id} waited {pause:?}");

        let mut took: Vec<Duration> = acknowledged.iter().map(|write| write.took).collect();
        took.sort();
        let median = took.get(took.len() / 2).copied().unwrap_or_default();
        summary += &format!("replica {id}: {} writes, median {median:?}, longest pause {pause:?}\n", took.len());
    }

    Ok(summary)
}
