//! Runs the benchmark of the key-value store. It starts two *sides* once: quiltd, and the *peer* that it is compared
//! with.
//!
//! It then takes one measurement (a *case*) after the other, alternating between the two sides in *slices*, each a few
//! seconds of load. Each case adds *rows* to the table of results.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

use super::case::{self, Case, LeaderLoss, What};
use super::client::Freshness;
use super::counts::{LONE_PERIOD, Meter, Pace, Through};
use super::load::{self, SliceResult, Work};
use super::pairs::{Figure, Pair, Row};
use super::report::Results;
use super::servers::{Peer, Servers, Sides};
use super::slices::{self, Failures, Load, Measured, Slices, slice, spec};
use super::syncs::{self, Counting, Method};
use super::{gap, soak, usage};

/// The number of pairs of slices in which syncs are counted.
const SYNC_PAIRS: usize = 3;

#[derive(Clone, Debug)]
pub struct Plan {
    /// Patterns that select rows by a part of their name. All rows are measured if there is none.
    pub patterns: Vec<String>,
    pub slices: Slices,
    /// How often each side loses its leader in each of three ways: by a kill, a pause and a transfer.
    pub losses: usize,
    /// Whether slow cases run without being requested by name.
    pub long: bool,
    pub peer: Option<Peer>,
}

impl Plan {
    /// Returns the requested cases.
    #[must_use]
    pub fn cases(&self) -> Vec<Case> {
        let wanted = |case: &&Case| match self.patterns.as_slice() {
            [] => self.long || !case.takes_long(),
            patterns => patterns.iter().any(|row| case.wanted(row)),
        };
        case::ALL.iter().filter(wanted).copied().collect()
    }

    /// Returns the approximate duration of the run.
    #[must_use]
    pub fn estimate(&self) -> Duration {
        let cases = self.cases().into_iter().map(|case| match case.what {
            What::Load(_) | What::CalmPut(_) => self.slices.time(self.slices.pairs),
            What::Syncs => self.slices.time(SYNC_PAIRS),
            What::Gap(_) => Duration::from_secs(8) * u32::try_from(self.losses).unwrap_or(u32::MAX),
            What::Soak => Duration::from_secs(600),
            What::ColdStart => Duration::from_secs(400),
            What::IdleWatch | What::Idle => Duration::from_secs(20),
        });
        cases.sum::<Duration>() + Duration::from_secs(60)
    }
}

/// Runs the plan, and reports its progress to `say`.
pub async fn run(plan: &Plan, say: &mut dyn FnMut(&str)) -> Result<Results> {
    let cases = plan.cases();
    ensure!(!cases.is_empty(), "no row has such a name");

    let mut sides = Sides::start(plan.peer.as_ref(), &plan.slices.under, say).await?;
    let syncs = syncs::method();

    let mut measured = Vec::new();
    let mut filled = false;
    for case in cases {
        let reads = matches!(case.what, What::Load(Work::Get(Freshness::Linear | Freshness::Stale)));
        if reads && !filled {
            say("writing every key once");
            for servers in sides.each() {
                slices::fill(&plan.slices, &Load::keys(servers, Work::Fill), case.value_bytes).await?;
            }
            filled = true;
        }

        say(&case.rows().first().cloned().unwrap_or_default());
        let result = match case.what {
            What::Load(work) => {
                let loads: Vec<_> = sides.each().map(|servers| Load::keys(servers, work)).collect();
                slices::compare(&plan.slices, &loads, &case, case.quantities(), say).await?
            }
            What::Syncs => match syncs {
                Some(method) => count_syncs(plan, &sides, &case, method).await?,
                None => {
                    say("  neither perf nor strace may count here: no such row");
                    continue;
                }
            },
            What::CalmPut(through) => count_calm_puts(&plan.slices, &sides, &case, through, say).await?,
            What::Gap(loss) => measure_gaps(plan, &mut sides, &case, loss, say).await?,
            What::Soak => measure_soak(plan, &mut sides, &case).await?,
            What::ColdStart => {
                let start = async |servers: &mut Servers| soak::cold_start(plan, servers, &case).await;
                let (ours, peer) = measure_both(&mut sides, start).await?;
                one_row(&case, "ms", Pair { ours, peer })
            }
            What::IdleWatch => {
                let watch = async |servers: &mut Servers| soak::idle_watch(plan, servers, &case).await;
                let (ours, peer) = measure_both(&mut sides, watch).await?;
                one_row(&case, "KiB", Pair { ours, peer })
            }
            What::Idle => measure_idle(&sides, &case).await?,
        };
        // A case without clients has no name, so that it gets no remarks after the table.
        let name = if case.clients > 0 { case.rows().into_iter().next().unwrap_or_default() } else { String::new() };
        measured.push(Measured { name, ..result });
    }
    if let Some(peak) = measure_peak_memory(&sides)? {
        measured.push(peak);
    }
    sides.passed();
    Ok(Results { measured, peer: plan.peer.clone(), syncs })
}

/// Counts the syncs per put and server, in separate slices.
async fn count_syncs(plan: &Plan, sides: &Sides, case: &Case, method: Method) -> Result<Measured> {
    let mut pairs = Vec::new();
    let mut failures = Failures::default();
    for number in 0..SYNC_PAIRS {
        let mut slices = Vec::new();
        for servers in sides.each() {
            // The count of syncs covers the whole slice, so the slice has no warm-up.
            let mut spec = spec(&plan.slices, &Load::keys(servers, Work::Put), case, number).await?;
            spec.warm_ms = 0;
            let counting = Counting::start(method, &spec.pids)?;
            let result = slice(&spec).await?;
            let calls = counting.stop()?;
            slices.push((result, calls));
        }

        let ours = slices.first().context("a slice of ours")?;
        let peer = slices.get(1);
        failures.note(&ours.0, peer.map(|(result, _)| result));
        let syncs = |(result, calls): &(SliceResult, u64)| *calls as f64 / 3.0 / result.done.max(1) as f64;
        pairs.push(Pair { ours: syncs(ours), peer: peer.map(syncs) });
    }

    let row = Row::of(format!("fsyncs-per-commit/{}", case.size()), "syncs", &pairs);
    Ok(Measured { failures, ..Measured::counted(row.into_iter().collect(), pairs.len()) })
}

/// Counts what the servers do for a lone put, less what they do when idle.
async fn count_calm_puts(
    slices: &Slices,
    sides: &Sides,
    case: &Case,
    through: Through,
    say: &mut dyn FnMut(&str),
) -> Result<Measured> {
    let meter = Meter::detect();
    for gap in meter.describe_gaps() {
        say(&format!("  {gap}"));
    }
    let period = slices.rate.map_or(LONE_PERIOD, |rate| Duration::from_nanos(1_000_000_000 / rate.max(1)));
    // Half of a slice is for the puts, and half for the idle servers.
    let half = slices.length / 2;
    let pace = slices.requests.map_or_else(|| Pace::filling(half, period), |count| Pace { count, period });
    let idle_time = half.min(period.saturating_mul(u32::try_from(pace.count).unwrap_or(u32::MAX)));

    let mut pairs: Vec<Vec<Vec<Figure>>> = Vec::new();
    for number in 0..slices.pairs {
        let values = load::random_bytes(number as u64);
        let mut rng = Rng::new(number as u64);
        let mut pair = Vec::new();
        for servers in sides.each() {
            let mut client = servers.dial()?.connect(through.select(servers.settled().await?)).await?;
            let put = async || {
                let from = rng.index(values.len() - case.value_bytes);
                let key = load::key(case.value_bytes, rng.below(slices.keys));
                Ok(client.put(key, values.slice(from..from + case.value_bytes)).await?)
            };

            let pids = servers.pids();
            let idle = meter.measure_idle(&pids, idle_time).await?;
            pair.push(meter.measure_lone(&pids, idle, pace, put).await?);
            // etcd commits its database a tenth of a second after a put, which must not count as idling.
            tokio::time::sleep(slices::SETTLE).await;
        }
        pairs.push(pair);
    }

    let rows = Row::of_figures(|ending| case.name_calm_row(through, ending), &pairs);
    Ok(Measured::counted(rows, pairs.len()))
}

async fn measure_gaps(
    plan: &Plan,
    sides: &mut Sides,
    case: &Case,
    loss: LeaderLoss,
    say: &mut dyn FnMut(&str),
) -> Result<Measured> {
    let mut pairs = Vec::new();
    for number in 0..plan.losses {
        let (ours, peer) = measure_both(sides, async |servers| gap::gap(servers, loss, case.value_bytes).await).await?;
        say(&format!(
            "  {:>2}: {ours:.0?} against {}",
            number + 1,
            peer.map_or_else(|| "absent".to_owned(), |gap| format!("{gap:.0?}"))
        ));
        let millis = |gap: Duration| gap.as_secs_f64() * 1_000.0;
        pairs.push(Pair { ours: millis(ours), peer: peer.map(millis) });
    }

    let ours_max = pairs.iter().map(|pair| pair.ours).max_by(f64::total_cmp);
    let peer_max = pairs.iter().filter_map(|pair| pair.peer).max_by(f64::total_cmp);
    let worst = ours_max.map(|ours| Pair { ours, peer: peer_max });
    let [median, longest] = loss.rows().map(|name| format!("{name}/{}", case.size()));
    let rows = [Row::of(median, "ms", &pairs), Row::of(longest, "ms", worst.as_slice())];
    Ok(Measured::counted(rows.into_iter().flatten().collect(), pairs.len()))
}

async fn measure_soak(plan: &Plan, sides: &mut Sides, case: &Case) -> Result<Measured> {
    let (ours, peer) = measure_both(sides, async |servers| soak::soak(plan, servers, case).await).await?;
    let row = |name: &str, unit, of: fn(&soak::Soaked) -> f64| {
        Row::of(format!("{name}/{}", case.size()), unit, &[Pair { ours: of(&ours), peer: peer.as_ref().map(of) }])
    };
    let rows = [
        row("rss-after-1M-puts", "MiB", |soaked| soaked.resident),
        row("rss-after-1.5M-puts", "MiB", |soaked| soaked.resident_later),
        row("elections", "terms", |soaked| soaked.elections),
    ];
    Ok(Measured::counted(rows.into_iter().flatten().collect(), 1))
}

/// Measures our side, and then the peer, if there is one.
async fn measure_both<T>(
    sides: &mut Sides,
    measure: impl AsyncFn(&mut Servers) -> Result<T>,
) -> Result<(T, Option<T>)> {
    let ours = measure(&mut sides.ours).await?;
    let Some(peer) = &mut sides.peer else { return Ok((ours, None)) };
    Ok((ours, Some(measure(peer).await?)))
}

fn one_row(case: &Case, unit: &'static str, pair: Pair) -> Measured {
    Measured::counted(Row::of(case.rows().remove(0), unit, &[pair]).into_iter().collect(), 1)
}

/// Measures both idle sides at once, since neither has anything to do.
async fn measure_idle(sides: &Sides, case: &Case) -> Result<Measured> {
    let each = futures::future::try_join_all(sides.each().map(soak::idle)).await?;
    let row = |name: &str, unit, of: fn(&soak::Idle) -> f64| {
        let pair = each.first().map(|ours| Pair { ours: of(ours), peer: each.get(1).map(of) });
        Row::of(format!("{name}/{}", case.size()), unit, pair.as_slice())
    };
    let rows = [row("idle-cpu", "% of a core", |idle| idle.cpu), row("idle-rss", "MiB", |idle| idle.resident)];
    Ok(Measured::counted(rows.into_iter().flatten().collect(), 1))
}

/// Returns, for each side, the highest peak memory of any of its servers in the whole run. A server's peak starts again
/// from zero after a kill.
fn measure_peak_memory(sides: &Sides) -> Result<Option<Measured>> {
    let mib = |servers: &Servers| usage::peak_rss_kib(&servers.pids()).map(|kib| kib as f64 / 1_024.0);
    let pair = Pair { ours: mib(&sides.ours)?, peer: sides.peer.as_ref().map(mib).transpose()? };
    Ok(Row::of("rss-peak".to_owned(), "MiB", &[pair]).map(|row| Measured::counted(vec![row], 1)))
}
