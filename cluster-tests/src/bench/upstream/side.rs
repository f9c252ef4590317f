//! [`Side`]: one of the two control planes in the comparison with upstream Kubernetes, with the objects that have been
//! created in it. It measures the CPU time that work costs it.
//!
//! A *case* is one measurement of the comparison, such as listing or creating Pods.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::calm::Calm;
use super::plane::{Plane, Programs};
use super::watcher::Watcher;
use super::{CPU, EMPTY, Figure, Plan, Sizes, instructions, manifests};
use crate::bench::usage;
use crate::client::Client;

/// The number of concurrent requests.
const AT_ONCE: usize = 24;
/// The number of concurrent requests that prepare a state. With more of them, more writes share a sync.
const FILLING_AT_ONCE: usize = 96;
/// The collection of the Pods that exist from the beginning.
pub(super) const FILLED: &str = "/api/v1/namespaces/filled/pods";
/// The collection of the Pods that cases create.
pub(super) const CREATED: &str = "/api/v1/namespaces/created/pods";

/// The number of Pods that a list by node selects, however many Pods there are.
const PODS_OF_A_NODE: usize = 100;
/// The number of Pods that a list by label selects.
const PODS_OF_A_GROUP: usize = 30;
/// The number of CPUs by which servers may exceed their idle usage and still count as idle.
const SLACK: f64 = 0.15;
/// The number of samples within which servers are expected to become idle.
const SAMPLES_MAX: usize = 40;

pub(super) struct Side {
    pub(super) name: &'static str,
    pub(super) sizes: Sizes,
    /// The watchers of the current case.
    pub(super) watchers: Vec<Watcher>,
    /// The Lease of each kubelet, as it was last written.
    pub(super) leases: Vec<RefCell<Value>>,
    /// The servers' memory in MiB and the number of CPUs that they used when idle, before the case that creates many
    /// Kubernetes clusters in one control plane.
    pub(super) before_clusters: (f64, f64),
    pub(super) calm: Option<Calm>,
    /// The host that the previous failover has lost.
    pub(super) last_lost: Option<usize>,
    pub(super) plane: Plane,
    /// The number of Pods that have been created to prepare a state.
    pub(super) prepared_pods: usize,
    /// How long the start took.
    start: Duration,
    /// The CPUs that the empty servers use.
    idle: f64,
    /// The thousands of instructions that the idle server executes per second, if instructions are counted.
    idle_instructions: Option<f64>,
    nodes: usize,
    /// The next result of [`Side::take_number`].
    next: Cell<usize>,
}

/// The cost of one operation. For the client it is CPU time in milliseconds, and for the servers it is in
/// [`Side::unit`].
pub(super) struct Cost {
    pub(super) servers: f64,
    pub(super) client: f64,
}

/// Does `work` for the numbers below `count`, many at once. The results are in the order of the numbers.
pub(super) async fn for_each<T, F>(count: usize, work: impl Fn(usize) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    run_concurrently(count, AT_ONCE, work).await
}

async fn run_concurrently<T, F>(count: usize, at_once: usize, work: impl Fn(usize) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    let running = stream::iter(0..count).map(|number| {
        let done = work(number);
        async move { done.await.map(|result| (number, result)) }
    });
    let mut done: Vec<(usize, T)> = running.buffer_unordered(at_once).try_collect().await?;
    done.sort_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, result)| result).collect())
}

impl Side {
    pub(super) async fn start(programs: &Programs, plan: &Plan) -> Result<Self> {
        let name = programs.name();
        let begun = Instant::now();
        let plane = Plane::start(programs, &plan.under).await.context(name)?;
        let start = begun.elapsed();

        Ok(Self {
            name,
            sizes: plan.sizes,
            watchers: Vec::new(),
            leases: Vec::new(),
            before_clusters: (0.0, 0.0),
            calm: None,
            last_lost: None,
            plane,
            prepared_pods: 0,
            start,
            idle: 0.0,
            idle_instructions: None,
            nodes: 0,
            next: Cell::new(0),
        })
    }

    /// Measures costs in instructions from now on, if the server runs under callgrind.
    pub(super) async fn start_counting(&mut self) -> Result<()> {
        let Some(counter) = &self.plane.counter else { return Ok(()) };
        counter.start()?;
        tokio::time::sleep(self.sizes.slice).await;
        let before = counter.read()?;
        let begun = Instant::now();
        self.idle = self.measure_cpus(5 * self.sizes.slice).await?;
        let seconds = begun.elapsed().as_secs_f64();
        self.idle_instructions = Some((counter.read()? - before) / seconds);
        Ok(())
    }

    /// Returns how many clients repeat a request. It is one while instructions are counted, since with more clients the
    /// count would depend on how many writes share a Raft log entry.
    pub(super) const fn at_once(&self) -> usize {
        if self.plane.counter.is_some() { 1 } else { AT_ONCE }
    }

    /// Returns the unit of [`Cost::servers`].
    pub(super) const fn unit(&self) -> &'static str {
        if self.plane.counter.is_some() { instructions::UNIT } else { CPU }
    }

    /// Returns what the servers have used so far, in [`Side::unit`].
    fn read_usage(&self) -> Result<f64> {
        match &self.plane.counter {
            Some(counter) => counter.read(),
            None => Ok(usage::of(&self.plane.pids())?.cpu_us as f64 / 1e3),
        }
    }

    pub(super) fn clients(&self) -> &[Client] {
        &self.plane.clients
    }

    /// Returns a client. `number` selects the server, round robin.
    pub(super) fn client(&self, number: usize) -> &Client {
        &self.plane.clients[number % self.plane.clients.len()]
    }

    /// Returns a number that no earlier call has returned.
    pub(super) fn take_number(&self) -> usize {
        self.next.replace(self.next.get() + 1)
    }

    /// Returns the number of nodes over which the Pods of [`FILLED`] are spread.
    pub(super) fn filled_nodes(&self) -> usize {
        (self.sizes.pods / PODS_OF_A_NODE).max(2)
    }

    /// Returns the number of values of the label `group` over which the Pods of [`FILLED`] are spread.
    pub(super) fn groups(&self) -> usize {
        (self.sizes.pods / PODS_OF_A_GROUP).max(2)
    }

    /// Creates the namespaces of [`FILLED`] and [`CREATED`].
    pub(super) async fn create_namespaces(&self) -> Result<()> {
        self.create_namespace("filled").await.context(self.name)?;
        self.create_namespace("created").await.context(self.name)
    }

    /// Creates Pods in [`FILLED`], and their nodes, until the side has as many as its sizes say.
    pub(super) async fn fill(&mut self) -> Result<()> {
        let name = self.name;
        let nodes = self.filled_nodes();
        let groups = self.groups();

        self.add_nodes(nodes).await.context(name)?;
        let pod = |number: usize| manifests::pod(number, &(number % groups).to_string(), number % nodes);
        self.prepare_pods(FILLED, self.sizes.pods.saturating_sub(self.prepared_pods), pod).await.context(name)
    }

    /// Creates Pods that belong to a state, and whose creation is not measured.
    pub(super) async fn prepare_pods(&mut self, path: &str, count: usize, pod: impl Fn(usize) -> Value) -> Result<()> {
        let side = &*self;
        let create = |number| {
            let pod = pod(number);
            async move { side.client(number).post(path, &pod).await?.expect(201).map(drop) }
        };
        // A replica under callgrind would not answer so many requests in time.
        let at_once = if self.plane.counter.is_some() { AT_ONCE } else { FILLING_AT_ONCE };
        run_concurrently(count, at_once, create).await?;

        self.prepared_pods += count;
        Ok(())
    }

    /// Creates a namespace, and waits until it accepts Pods, which need its default service account.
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

    /// Measures the empty servers, and returns their figures.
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

    /// Returns the resident memory of all processes.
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

    /// Runs `work`, which returns its number of operations, and returns the cost of one. That includes what the servers
    /// do after they have answered, and excludes their idle usage.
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
