//! The test of overload. Three replicas on one CPU, each in a memory cgroup of 1 GiB, are offered five times the requests that
//! they can serve. None may be killed, heartbeats and Leases have to pass, each request has to be served or clearly
//! refused, and the *goodput*, which is the rate of requests that are served in time, has to stay above half of its peak.
//!
//! The limits of users are off, as in all tests, since they would refuse the requests before any pool is full.

mod bystanders;
mod cgroup;
mod cpus;
mod flood;
mod kind;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use self::bystanders::{SignsOfLife, Watchers};
use self::cgroup::MemoryCgroup;
use self::flood::{Flood, Tally};
pub use self::kind::Kind;
use self::kind::Reading;
use crate::bench::usage;
use crate::client::{Client, Credential};
use crate::cluster::{Cluster, Shape};
use crate::tenant::Tenant;
use crate::wait::LIMIT;

const MEMORY_BYTES: u64 = 1 << 30;
const FACTOR: f64 = 5.0;

/// The length of a run, and whether its times count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A few seconds, on a host that may be busy with other work. Clients are patient, and goodput is not judged.
    Sample,
    Long,
    /// As long, but the clients are patient, and have so many streams that delayed refusals hold none of their requests back.
    ManyStreams,
}

/// The times of a [`Form`].
struct Times {
    peak: Duration,
    overload: Duration,
    /// When a client gives up.
    timeout: Duration,
    /// The streams of the clients suffice for what the replicas serve in this time, which is longer than a request may
    /// wait. What the clients would send beyond that is held back by HTTP/2's limit of streams.
    carried: Duration,
}

impl Form {
    const fn times(self) -> Times {
        let (peak, overload, timeout, carried) = match self {
            Self::Sample => (1, 3, LIMIT.as_secs(), 6),
            Self::Long => (8, 15, 10, 6),
            Self::ManyStreams => (8, 15, LIMIT.as_secs(), 6 * FACTOR as u64),
        };
        Times {
            peak: Duration::from_secs(peak),
            overload: Duration::from_secs(overload),
            timeout: Duration::from_secs(timeout),
            carried: Duration::from_secs(carried),
        }
    }
}

impl Times {
    /// Returns when goodput begins to count. Until then, the queues are filling.
    fn settled(&self) -> Duration {
        self.overload / 3
    }
}

/// What a run has measured. Rates are per second.
struct Report {
    kind: Kind,
    offered: f64,
    /// The rate that the clients have really sent.
    sent: f64,
    goodput: Goodput,
    tally: Tally,
    slowest_sign_of_life: Duration,
    resident_mib: u64,
    cpus: Cpus,
    /// By how much the Raft term has grown.
    terms: u64,
}

/// The rate of served requests. Beside watches that are never read, it is that of the events for watchers that read.
struct Goodput {
    peak: f64,
    overloaded: f64,
}

/// The CPU time that was used, or its average rate. Whatever else runs on the host falsifies the figures.
#[derive(Clone, Copy)]
struct Cpus {
    replicas: f64,
    clients: f64,
    all: f64,
    read_at: Instant,
}

impl Cpus {
    fn read(cluster: &Cluster) -> Result<Self> {
        let micros = [usage::of(&cluster.pids())?.cpu_us, usage::own_cpu_us()?, usage::host()?.busy_us];
        let [replicas, clients, all] = micros.map(|micros| micros as f64 / 1e6);
        Ok(Self { replicas, clients, all, read_at: Instant::now() })
    }

    fn average_since(self, before: Self) -> Self {
        let seconds = (self.read_at - before.read_at).as_secs_f64();
        Self {
            replicas: (self.replicas - before.replicas) / seconds,
            clients: (self.clients - before.clients) / seconds,
            all: (self.all - before.all) / seconds,
            ..self
        }
    }
}

/// Overloads a new cluster, describes the result to `say`, and judges it.
pub async fn run(kind: Kind, form: Form, say: fn(&str)) -> Result<()> {
    // The cgroups are dropped after the cluster.
    let create_cgroup = |id| MemoryCgroup::create(&format!("{kind:?}-{form:?}-{id}"), MEMORY_BYTES);
    let cgroups = (1..=3).map(create_cgroup).collect::<Result<Vec<_>>>()?;
    let mut cluster = Box::pin(start_in(&cgroups)).await?;

    let report = Box::pin(measure(&mut cluster, kind, &form.times())).await;
    // A killed replica is the cause of whatever else has failed.
    for id in cluster.running() {
        ensure!(cluster.process(id)?.is_alive(), "replica {id} has ended, probably because it was killed for memory");
    }

    let report = report?;
    say(&report.to_string());
    report.judge(form)?;
    cluster.passed();
    Ok(())
}

async fn start_in(cgroups: &[MemoryCgroup]) -> Result<Cluster> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.wait_for_features().await?;

    let ids = cluster.ids();
    cluster.kill_all(&ids).await?;
    for (id, cgroup) in ids.iter().zip(cgroups) {
        cpus::confine_replica(cluster.process_mut(*id)?)?;
        cgroup.enclose(cluster.process_mut(*id)?);
    }
    cluster.recover(&ids).await?;
    Ok(cluster)
}

async fn measure(cluster: &mut Cluster, kind: Kind, times: &Times) -> Result<Report> {
    let leader = cluster.leader().await?;
    let ids = if kind == Kind::Reconnects { cluster.others(leader) } else { cluster.ids() };
    let connect = |credential: Credential| -> Result<Vec<Client>> {
        ids.iter().map(|id| Ok(cluster.admin(*id)?.with(credential.clone()))).collect()
    };

    let admin = cluster.admin(leader)?;
    kind.prepare(&admin).await?;
    let replicas = connect(kind.find_credential(cluster, &admin).await?)?;
    let flood = Flood { kind, replicas, timeout: times.timeout, carried: times.carried, requests: Arc::default() };

    let owners = connect(Credential::Bearer(cluster.manifest().api_key.clone()))?;
    let tenant = Tenant::create(cluster.tenants(&ids)?, &json!({})).await?;
    let node = tenant.register("node").await?;
    let signs_of_life = SignsOfLife::prepare(&node, &owners).await?;

    let peak = flood.measure_peak(times.peak).await?;
    let term_before = read_term(cluster, ids[0]).await?;
    if kind == Kind::Reconnects {
        cluster.kill(leader).await?;
    }

    let cpus_before = Cpus::read(cluster)?;
    let (tally, goodput) = tokio::select! {
        outcome = Box::pin(overload(&flood, peak, times, &owners)) => outcome?,
        Err(error) = Box::pin(signs_of_life.send()) => return Err(error),
    };

    let offered = FACTOR * peak;
    Ok(Report {
        kind,
        offered,
        sent: tally.count_sent() as f64 / times.overload.as_secs_f64(),
        goodput,
        tally,
        slowest_sign_of_life: signs_of_life.slowest.get(),
        resident_mib: usage::peak_rss_kib(&cluster.pids())? >> 10,
        cpus: Cpus::read(cluster)?.average_since(cpus_before),
        terms: read_term(cluster, ids[0]).await? - term_before,
    })
}

async fn read_term(cluster: &Cluster, id: u16) -> Result<u64> {
    cluster.status(id).await?["term"].as_u64().context("the status has no term")
}

/// Offers a multiple of `peak`. `owners` are clients of the overloaded tenant.
async fn overload(flood: &Flood, peak: f64, times: &Times, owners: &[Client]) -> Result<(Tally, Goodput)> {
    let counted = times.overload - times.settled();
    if flood.kind != Kind::UnreadWatches {
        let tally = flood.offer(peak, times.overload, Reading::All).await?;
        let served = tally.served.iter().filter(|at| (times.settled()..times.overload).contains(*at)).count();
        return Ok((tally, Goodput { peak, overloaded: served as f64 / counted.as_secs_f64() }));
    }

    let watchers = Watchers::default();
    let measure = async {
        let undisturbed = watchers.measure_rate(times.peak / 2).await;
        let (tally, overloaded) =
            tokio::join!(flood.offer(peak, times.overload, Reading::Nothing), watchers.measure_rate(times.overload),);
        Ok((tally?, Goodput { peak: undisturbed, overloaded }))
    };
    tokio::select! {
        measured = measure => measured,
        Err(error) = watchers.run(owners) => Err(error),
    }
}

impl Tally {
    fn count_served_by_second(&self) -> Vec<usize> {
        let seconds = self.served.iter().max().map_or(0, |last| last.as_secs() + 1);
        (0..seconds).map(|second| self.served.iter().filter(|at| at.as_secs() == second).count()).collect()
    }

    fn count_sent(&self) -> usize {
        self.served.len() + self.refused.len() + self.failed.values().sum::<usize>()
    }
}

impl Report {
    fn judge(&self, form: Form) -> Result<()> {
        let Tally { served, refused, failed, .. } = &self.tally;
        ensure!(!served.is_empty(), "no request was served");

        // A replica closes the connections of clients that do not read, with all their requests.
        let is_expected = |error: &str| self.kind == Kind::UnreadWatches && error.starts_with("error ");
        let unclear = Vec::from_iter(failed.iter().filter(|(error, _)| !is_expected(error)).take(5));
        ensure!(unclear.is_empty(), "requests were neither served nor clearly refused: {unclear:#?}");

        if form != Form::Sample {
            let Goodput { peak, overloaded } = self.goodput;
            ensure!(!refused.is_empty(), "nothing was refused, so the replicas were not overloaded");
            ensure!(overloaded > peak / 2.0, "goodput has fallen from {peak:.0} to {overloaded:.0} a second");
            ensure!(self.terms == 0 || self.kind == Kind::Reconnects, "load alone has moved the leadership");
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, offered, sent, goodput, tally, slowest_sign_of_life, resident_mib, cpus, terms } = self;
        let mut refusals = tally.refused.clone();
        refusals.sort();
        let median = refusals.get(refusals.len() / 2).copied().unwrap_or_default();

        writeln!(f, "{kind:?}: offered {offered:.0}/s, sent {sent:.0}/s ({} found no free stream)", tally.unsent)?;
        writeln!(f, "  goodput: peak {:.0}/s, under overload {:.0}/s", goodput.peak, goodput.overloaded)?;
        writeln!(f, "  served in each second: {:?}", tally.count_served_by_second())?;
        let failed: usize = tally.failed.values().sum();
        writeln!(
            f,
            "  served {}, refused {} (median after {median:.1?}), failed {failed}",
            tally.served.len(),
            refusals.len()
        )?;
        writeln!(
            f,
            "  slowest heartbeat or Lease: {slowest_sign_of_life:.1?}; most resident memory: {resident_mib} MiB"
        )?;
        writeln!(f, "  busy CPUs: replicas {:.1}, clients {:.1}, host {:.1}", cpus.replicas, cpus.clients, cpus.all)?;
        match terms {
            0 => write!(f, "  the leader has stayed"),
            terms => write!(f, "  the leader has changed: the term has grown by {terms}"),
        }
    }
}
