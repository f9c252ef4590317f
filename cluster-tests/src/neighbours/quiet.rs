//! [`QuietTenant`]: the well-behaved tenant of the noisy-neighbour test. It repeats ordinary requests, none of which
//! may fail, and measures their latency.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow};
use futures::future::try_join_all;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::caller::Caller;
use super::table::Case;
use crate::bench::histogram::Histogram;
use crate::client::{CONFIG_MAPS, Credential};
use crate::watch::{Event, Watch};

/// The name under which the time from a write to its watch event is recorded.
const WATCH: &str = "watch";

/// A histogram of latencies for each request, keyed by the request's name.
pub type Latencies = BTreeMap<String, Histogram>;

#[derive(Default)]
struct Record {
    /// How often each request has succeeded.
    counts: BTreeMap<String, usize>,
    latencies: Latencies,
    failure: Option<String>,
}

/// The handle of the quiet tenant's thread, which stops when this is dropped.
pub(super) struct QuietTenant {
    record: watch::Sender<Record>,
    changes: watch::Receiver<Record>,
}

impl QuietTenant {
    /// Starts to send each request once in every `interval`. The tenant has its own thread, so that the clients of the
    /// noisy tenants do not delay it.
    pub(super) fn start(caller: &Caller, cases: BTreeMap<String, Case>, interval: Duration) -> Result<Self> {
        let counts = cases.keys().cloned().chain([WATCH.to_owned()]).map(|name| (name, 0)).collect();
        let (record, changes) = watch::channel(Record { counts, ..Record::default() });
        let caller = Caller::connect(&caller.client, caller.variables.clone())?;
        let repeater = Repeater { caller, interval, record: record.clone() };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || runtime.block_on(repeater.run(&cases)));
        Ok(Self { record, changes })
    }

    /// Waits until each request has begun and succeeded `rounds` more times.
    pub(super) async fn wait_for_rounds(&self, rounds: usize) -> Result<()> {
        let mut changes = self.changes.clone();
        let before = changes.borrow().counts.clone();
        changes.wait_for(|now| before.iter().all(|(name, count)| now.counts[name] > count + rounds)).await?;
        Ok(())
    }

    pub(super) async fn wait_for_failure(&self) -> Error {
        match self.changes.clone().wait_for(|record| record.failure.is_some()).await {
            Ok(record) => anyhow!("the quiet tenant's {}", record.failure.as_deref().unwrap_or_default()),
            Err(error) => error.into(),
        }
    }

    /// Returns the latencies since the last call.
    pub(super) fn take_latencies(&self) -> Latencies {
        let mut taken = Latencies::new();
        self.record.send_modify(|record| taken = std::mem::take(&mut record.latencies));
        taken
    }
}

/// Sends the requests on the quiet tenant's thread.
struct Repeater {
    caller: Caller,
    interval: Duration,
    record: watch::Sender<Record>,
}

impl Repeater {
    async fn run(&self, cases: &BTreeMap<String, Case>) {
        let requests = cases.iter().map(|(name, case)| self.repeat(name, async |_| self.caller.send_once(case).await));
        let error = tokio::select! {
            Err(error) = try_join_all(requests) => error,
            Err(error) = self.watch_writes() => error,
            () = self.record.closed() => return,
        };
        self.record.send_modify(|record| record.failure = Some(format!("{error:#}")));
    }

    /// Keeps one watch open, and repeatedly writes an object and waits for its event.
    async fn watch_writes(&self) -> Result<()> {
        let client = self.caller.client.with(Credential::Bearer(self.caller.expand("{api_key}")?));
        let path = self.caller.expand("/clusters/{cluster}")? + CONFIG_MAPS;
        let selected = format!("{path}?fieldSelector=metadata.name%3Dwatched");
        let mut watch = Watch::from_now(&client, &selected).await.context(WATCH)?;

        self.repeat(WATCH, async |round| {
            let data = json!({"round": round.to_string()});
            client.patch(&format!("{path}/watched"), &json!({"data": data})).await?.expect(200)?;
            let find_write = |events: &[Event]| (events.last()?.object["data"] == data).then_some(());
            watch.until("the event of a write", find_write).await
        })
        .await
    }

    async fn repeat(&self, name: &str, mut request: impl AsyncFnMut(usize) -> Result<()>) -> Result<()> {
        let mut turns = tokio::time::interval(self.interval);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut round = 0;
        loop {
            turns.tick().await;
            let began = Instant::now();
            request(round).await.with_context(|| format!("{name} has failed after {:.1?}", began.elapsed()))?;
            round += 1;

            // This corrects for coordinated omission: the requests that were due meanwhile would have waited too.
            // Without them a long stall would count once.
            let waits = std::iter::successors(Some(began.elapsed()), |wait| wait.checked_sub(self.interval));
            self.record.send_modify(|record| {
                record.counts.insert(name.to_owned(), round);
                let latencies = record.latencies.entry(name.to_owned()).or_default();
                for wait in waits {
                    latencies.record(wait);
                }
            });
        }
    }
}
