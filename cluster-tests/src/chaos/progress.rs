//! Samples the load, the latency, the leader and the memory during a chaos run, for its chart and for the progress
//! display. On a terminal the display is one line that is updated; elsewhere a new line is printed now and then.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::memory::{Memory, resident_mib};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::workload::Load;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The most samples that are kept of one run.
const SAMPLES_MAX: usize = 8_000;
/// The interval between lines if the output is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest line on a terminal.
const WIDTH: usize = 150;

/// The state that the progress display shows. The run updates it.
#[derive(Debug, Clone, Default)]
pub struct Board {
    /// The scenario, and the number of the run.
    pub title: String,
    /// What the run is doing at the moment.
    pub phase: String,
    pub faults: Vec<String>,
    /// The planned duration.
    pub total: Option<Duration>,
    /// When the first run began. Nothing is shown without it.
    pub begun: Option<Instant>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Sample {
    /// The time since the run began.
    pub at_ms: u64,
    /// Requests acknowledged per second, over the last two seconds.
    pub rate: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The age of the oldest unfinished action of a client, such as a read followed by an update.
    pub waiting_ms: f64,
    pub leader: Option<u64>,
    /// The highest term that any replica reports.
    pub term: Option<u64>,
    /// The resident memory of the harness.
    pub memory_mib: u64,
    /// The resident memory of the largest replica.
    pub replica_mib: u64,
}

/// The task that takes samples and updates the progress display.
pub(super) struct Sampler {
    stop: oneshot::Sender<()>,
    task: JoinHandle<(Vec<Sample>, Memory)>,
}

impl Sampler {
    pub(super) fn start(cluster: &Cluster, load: Arc<Load>, board: Arc<Mutex<Board>>, begun: Instant) -> Result<Self> {
        let clients = cluster.ids().into_iter().map(|id| cluster.admin(id)).collect::<Result<Vec<Client>>>()?;
        let owners = Arc::clone(cluster.network().owners());

        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut samples = Vec::new();
            let mut memory = Memory::default();
            let mut progress = ProgressLine::default();
            let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

            loop {
                tokio::select! {
                    _ = &mut stopped => return (samples, memory),
                    _ = tick.tick() => {}
                }

                let mut sample = take_sample(&clients, &load, begun).await;
                let resident = |(id, process)| Some((id, resident_mib(process)?));
                let replicas: BTreeMap<u16, u64> = owners.processes().into_iter().filter_map(resident).collect();
                sample.replica_mib = replicas.values().copied().max().unwrap_or_default();
                memory.add_sample(sample.at_ms, sample.memory_mib, &replicas);

                progress.show(&board, &sample);
                samples.push(sample);
                if samples.len() >= SAMPLES_MAX {
                    // Every other sample is dropped, so that a run of hours does not fill the memory.
                    samples = samples.into_iter().step_by(2).collect();
                }
            }
        });
        Ok(Self { stop, task })
    }

    pub(super) async fn stop(self) -> (Vec<Sample>, Memory) {
        let _task_is_gone = self.stop.send(());
        self.task.await.unwrap_or_default()
    }
}

/// Measures the load, and asks the replicas for their term and leader. The answer with the highest term is used.
async fn take_sample(clients: &[Client], load: &Load, begun: Instant) -> Sample {
    let asked = clients.iter().map(|client| async {
        let asked = tokio::time::timeout(SAMPLE_INTERVAL, client.get("/api/admin/status")).await;
        asked.ok()?.ok()?.expect(200).ok()
    });
    let answers = futures::future::join_all(asked).await;
    let reports =
        answers.iter().flatten().filter_map(|status| Some((status["term"].as_u64()?, status["leader"].as_u64())));
    let newest = reports.max();

    let latency = load.latency();
    let ms = |time: Duration| time.as_secs_f64() * 1_000.0;
    Sample {
        at_ms: u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX),
        rate: load.rate(),
        p50_ms: ms(latency.p50),
        p99_ms: ms(latency.p99),
        waiting_ms: ms(latency.waiting),
        leader: newest.and_then(|(_, leader)| leader),
        term: newest.map(|(term, _)| term),
        memory_mib: resident_mib(std::process::id()).unwrap_or_default(),
        replica_mib: 0,
    }
}

#[derive(Default)]
struct ProgressLine {
    /// When the last line was printed to a file or pipe, and its phase and title.
    last: Option<(Instant, String)>,
}

impl ProgressLine {
    fn show(&mut self, board: &Mutex<Board>, sample: &Sample) {
        let board = board.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(begun) = board.begun else { return };

        let faults = if board.faults.is_empty() { "no fault".to_owned() } else { board.faults.join(", ") };
        let clock = |time: Duration| format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60);
        let total = board.total.map_or_else(String::new, |total| format!("/{}", clock(total)));
        let leader = sample.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
        let line = format!(
            "{}{total}  {}  {}: {faults}  {:.0} ops/s  p99 {:.0} ms  leader {leader}",
            clock(begun.elapsed()),
            board.title,
            board.phase,
            sample.rate,
            sample.p99_ms.max(sample.waiting_ms),
        );

        let mut err = std::io::stderr();
        let key = format!("{}{}", board.phase, board.title);
        if err.is_terminal() {
            let _output_closed = write!(err, "\r\x1b[2K{}", line.chars().take(WIDTH).collect::<String>());
            let _output_closed = err.flush();
        } else if self.last.as_ref().is_none_or(|(at, last)| at.elapsed() > LINE_INTERVAL || *last != key) {
            let _output_closed = writeln!(err, "{line}");
            self.last = Some((Instant::now(), key));
        }
    }
}
