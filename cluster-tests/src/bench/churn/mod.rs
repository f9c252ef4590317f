//! The churn run, a test for leaks: objects come and go for hours while their number stays the same, and the replicas'
//! use of memory, disk and CPU must level off.
//!
//! Each minute has some rounds of the [`workload`], each of which creates and deletes a set of objects, and then a
//! pause in which a [`sample`] is taken. At the end, [`judge`] compares the samples of the last two quarters of the
//! run.

pub mod judge;
mod reference;
pub mod sample;
pub mod workload;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::{MissedTickBehavior, interval, sleep};

use self::reference::Reference;
use self::sample::Sample;
use self::workload::Workload;
use crate::cluster::{Cluster, Plan, Shape};

const SHAPE: Shape = Shape { replicas: 3, agents: 0 };
/// How many of each kind of object exist at a time.
const SIZE: usize = 20;
const ROUNDS_PER_SAMPLE: u32 = 38;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before a sample. The workload also deletes whole Kubernetes clusters. The leader removes their data every
/// ten seconds, and that work must be over before the idle CPU time is measured.
const SETTLING: Duration = Duration::from_secs(13);
/// How long the idle CPU time is measured.
const IDLE: Duration = Duration::from_secs(10);

/// Flags that shorten the retention. With their defaults, the Raft log and the earlier versions of objects would grow
/// for most of the run, and hide what else grows.
const RETENTION: [&str; 2] = ["--log-keep=32MiB", "--history-window=5m"];

pub struct ChurnRun {
    cluster: Cluster,
    reference: Reference,
    workload: Workload,
}

impl ChurnRun {
    /// Starts three replicas in a new `directory`.
    pub async fn start(directory: &Path) -> Result<Self> {
        let mut cluster =
            Cluster::launch(Plan { shape: SHAPE, directory: Some(directory.to_owned()), ..Plan::default() }).await?;
        cluster.wait_for_features().await?;

        let ids = cluster.ids();
        cluster.kill_all(&ids).await?;
        for id in &ids {
            cluster.process_mut(*id)?.arguments.extend(RETENTION.map(str::to_owned));
        }
        cluster.recover(&ids).await?;

        let workload = Workload::start(cluster.tenants(&ids)?, SIZE).await?;
        let reference = Reference::start().await?;
        Ok(Self { cluster, reference, workload })
    }

    /// Churns, pauses, and returns a sample of each replica. This takes a minute, or longer on a busy host.
    pub async fn churn_and_sample(&mut self) -> Result<Vec<Sample>> {
        self.reference.restart().await?;

        let mut ticks = interval(ROUND_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for _ in 0..ROUNDS_PER_SAMPLE {
            ticks.tick().await;
            self.workload.run_round().await?;
        }

        sleep(SETTLING).await;
        let sampling = self.cluster.ids().into_iter().map(|id| Sample::take(&self.cluster, id, IDLE));
        let (mut samples, slowdown) = tokio::try_join!(try_join_all(sampling), self.reference.measure_slowdown())?;
        for sample in &mut samples {
            sample.host_slowdown = Some(slowdown);
        }
        Ok(samples)
    }

    /// Ends a successful run and deletes its data, which is kept otherwise.
    pub fn passed(self) {
        self.cluster.passed();
        self.reference.cluster.passed();
    }
}
