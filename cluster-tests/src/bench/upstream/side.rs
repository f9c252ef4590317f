//! [`Side`]: a control plane, what has been created in it, and the CPU time that work costs it.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::plane::{Plane, Programs};
use super::watcher::Watcher;
use super::{CPU, EMPTY, Figure, Plan, Sizes, instructions, manifests};
use crate::bench::usage;
use crate::client::Client;

/// Requests at once.
const AT_ONCE: usize = 24;
/// The Pods that exist from the beginning.
pub(super) const FILLED: &str = "/api/v1/namespaces/filled/pods";
/// The Pods that rows create.
pub(super) const CREATED: &str = "/api/v1/namespaces/created/pods";

/// What a list by node and one by label select, however many Pods there are.
const PODS_OF_A_NODE: usize = 100;
const PODS_OF_A_GROUP: usize = 30;
/// What servers may need beyond their idle use to count as idle, in CPUs.
const SLACK: f64 = 0.15;
/// They are given this many samples to become idle.
const SAMPLES_MAX: usize = 40;

pub(super) struct Side {
    pub(super) name: &'static str,
    pub(super) sizes: Sizes,
    /// Those of the current row.
    pub(super) watchers: Vec<Watcher>,
    /// Of each kubelet, as it was last written.
    pub(super) leases: Vec<RefCell<Value>>,
    /// MiB and idle CPUs before the many clusters were created.
    pub(super) before_clusters: (f64, f64),
    pub(super) plane: Plane,
    start: Duration,
    /// What the empty servers need, in CPUs.
    idle: f64,
    /// The same in thousands of instructions a second, while these are counted.
    idle_instructions: Option<f64>,
    nodes: usize,
    next: Cell<usize>,
}

/// CPU time in milliseconds.
pub(super) struct Cost {
    pub(super) servers: f64,
    pub(super) client: f64,
}

/// Does `work` for the numbers below `count`, many at once. The results are in the order of the numbers.
pub(super) async fn for_each<T, F>(count: usize, work: impl Fn(usize) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    let running = stream::iter(0..count).map(|number| {
        let done = work(number);
        async move { done.await.map(|result| (number, result)) }
    });
    let mut done: Vec<(usize, T)> = running.buffer_unordered(AT_ONCE).try_collect().await?;
    done.sort_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, result)| result).collect())
}

impl Side {
    pub(super) async fn start(programs: &Programs, plan: &Plan) -> Result<Self> {
        let name = programs.name();
        let begun = Instant::now();
        let plane = Plane::start(programs, &plan.under).await.context(name)?;
        let start = begun.elapsed();
        let sizes = plan.sizes;
        let next = Cell::new(0);
        let (watchers, leases, before_clusters, idle, idle_instructions, nodes) = Default::default();
        Ok(Self { name, sizes, watchers, leases, before_clusters, plane, start, idle, idle_instructions, nodes, next })
    }

    /// From now on costs are instructions, if the server runs under callgrind.
    pub(super) async fn start_counting(&mut self) -> Result<()> {
        let Some(counter) = &self.plane.counter else { return Ok(()) };
        counter.start()?;
        tokio::time::sleep(self.sizes.slice).await;
        let (before, begun) = (counter.read()?, Instant::now());
        self.idle = self.measure_cpus(5 * self.sizes.slice).await?;
        let seconds = begun.elapsed().as_secs_f64();
        self.idle_instructions = Some((counter.read()? - before) / seconds);
        Ok(())
    }

    /// How many clients repeat a request. Counts of instructions would depend on how many writes share a log entry.
    pub(super) const fn at_once(&self) -> usize {
        if self.plane.counter.is_some() { 1 } else { AT_ONCE }
    }

    /// Of [`Cost::servers`].
    pub(super) const fn unit(&self) -> &'static str {
        if self.plane.counter.is_some() { instructions::UNIT } else { CPU }
    }

    /// What the servers have used so far, in [`Side::unit`].
    fn read_usage(&self) -> Result<f64> {
        self.plane
            .counter
            .as_ref()
            .map_or_else(|| Ok(usage::of(&self.plane.pids())?.cpu_us as f64 / 1e3), instructions::Counter::read)
    }

    pub(super) fn clients(&self) -> &[Client] {
        &self.plane.clients
    }

    /// Consecutive numbers get the servers in turn.
    pub(super) fn client(&self, number: usize) -> &Client {
        &self.plane.clients[number % self.plane.clients.len()]
    }

    /// A number that no earlier call has returned.
    pub(super) fn take_number(&self) -> usize {
        self.next.replace(self.next.get() + 1)
    }

    /// The Pods of [`FILLED`] are dealt out to this many nodes.
    pub(super) fn filled_nodes(&self) -> usize {
        (self.sizes.pods / PODS_OF_A_NODE).max(2)
    }

    /// And to this many values of the label `group`.
    pub(super) fn groups(&self) -> usize {
        (self.sizes.pods / PODS_OF_A_GROUP).max(2)
    }

    pub(super) async fn fill(&mut self) -> Result<()> {
        let name = self.name;
        let nodes = self.filled_nodes();
        let groups = self.groups();
        self.create_namespace("filled").await.context(name)?;
        self.create_namespace("created").await.context(name)?;
        self.add_nodes(nodes).await.context(name)?;
        let pod = |number: usize| manifests::pod(number, &(number % groups).to_string(), number % nodes);
        self.create_all(FILLED, self.sizes.pods, pod).await.context(name)
    }

    /// Returns when it takes Pods.
    pub(super) async fn create_namespace(&self, name: &str) -> Result<()> {
        self.client(0).post("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await?.expect(201)?;
        for client in self.clients() {
            client.wait_for(&format!("/api/v1/namespaces/{name}/serviceaccounts/default"), 200).await?;
        }
        Ok(())
    }

    /// Creates nodes until there are at least this many.
    pub(super) async fn add_nodes(&mut self, total: usize) -> Result<()> {
        let first = self.nodes;
        self.create_all("/api/v1/nodes", total.saturating_sub(first), |number| manifests::node(first + number)).await?;
        self.nodes = total.max(first);
        Ok(())
    }

    pub(super) async fn create_all(&self, path: &str, count: usize, object: impl Fn(usize) -> Value) -> Result<()> {
        let create = |number| {
            let client = self.client(number);
            let object = object(number);
            async move { client.post(path, &object).await?.expect(201).map(drop) }
        };
        for_each(count, create).await.map(drop)
    }

    /// Returns the figures of the empty servers.
    pub(super) async fn measure_idle(&mut self) -> Result<Vec<Figure>> {
        tokio::time::sleep(self.sizes.slice).await;
        self.settle().await?;
        self.idle = self.measure_cpus(2 * self.sizes.slice).await?;
        let [start, memory, cpu] = EMPTY;
        Ok(vec![
            (start, "s", self.start.as_secs_f64()),
            (memory, "MiB", self.measure_mib()?),
            (cpu, "% of a CPU", self.idle * 100.0),
        ])
    }

    /// The resident memory of all processes.
    pub(super) fn measure_mib(&self) -> Result<f64> {
        Ok(usage::rss_kib(&self.plane.pids())?.iter().sum::<u64>() as f64 / 1024.0)
    }

    pub(super) async fn measure_cpus(&self, time: Duration) -> Result<f64> {
        usage::measure_cpus(&self.plane.pids(), time).await
    }

    /// Waits until the servers are idle.
    pub(super) async fn settle(&self) -> Result<()> {
        for _ in 0..SAMPLES_MAX {
            if self.measure_cpus(self.sizes.slice / 10).await? <= self.idle + SLACK {
                break;
            }
        }
        Ok(())
    }

    /// The cost of one of the operations that `work` counts. It includes what the servers do after they have answered,
    /// and not what they need anyway.
    pub(super) async fn measure_cost(&self, work: impl Future<Output = Result<usize>>) -> Result<Cost> {
        let before = self.read_usage()?;
        let begun = Instant::now();
        let own = usage::own_cpu_us()?;
        let operations = work.await? as f64;
        let client = (usage::own_cpu_us()? - own) as f64 / 1e3;
        self.settle().await?;
        let seconds = begun.elapsed().as_secs_f64();
        let used = self.read_usage()? - before;
        let idle = self.idle_instructions.unwrap_or(self.idle * 1e3);
        let servers = (used - idle * seconds).max(0.0);
        Ok(Cost { servers: servers / operations, client: client / operations })
    }
}
