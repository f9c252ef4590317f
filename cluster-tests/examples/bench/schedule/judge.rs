//! [`Judge`]: rates the scheduler's choices of nodes by the formulas that Kubernetes documents for its default plugins.
//! It also checks that each choice obeys the Pod's hard constraints. It counts the used resources by itself, so it also
//! finds errors in the scheduler's counts.
//!
//! A *host* is a node of the benchmark's made-up cluster. An *application* is a set of identical Pods.

use std::collections::HashMap;

use super::trace::{App, Host, Rule, Taint, Trace, ZONES};

/// Kubernetes scores only a part of a large cluster: of 5,000 nodes it looks for 500 that fit.
const SAMPLE: usize = 500;
const PODS_MAX: usize = 110;
/// The highest score that one plugin gives.
const SCORE_MAX: f64 = 100.0;
/// Weights of the default plugins.
const TAINTS_WEIGHT: f64 = 3.0;
const AFFINITY_WEIGHT: f64 = 2.0;
const SPREAD_WEIGHT: f64 = 2.0;

/// The resources that the Pods on one host have requested.
#[derive(Clone, Debug, Default)]
struct Used {
    cpu: i64,
    memory: i64,
    pods: usize,
}

/// How good a decision is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quality {
    /// The score of the chosen node, in percent of the best node's score.
    pub(crate) chosen: f64,
    /// The best score among the nodes that Kubernetes would have sampled, in percent of the best node's score.
    pub(crate) sampled: f64,
}

pub(crate) struct Judge<'a> {
    trace: &'a Trace,
    used: Vec<Used>,
    /// The number of Pods, keyed by application and host.
    by_host: HashMap<(usize, usize), usize>,
    /// The number of Pods in each zone, keyed by application.
    by_zone: HashMap<usize, [usize; ZONES]>,
    /// The host at which Kubernetes would begin its sample. It moves on with every judged Pod.
    start: usize,
}

/// The parts of a score before they are normalised.
struct RawScore {
    host: usize,
    resources: f64,
    avoided: f64,
    preferred: f64,
    spread: f64,
}

impl<'a> Judge<'a> {
    pub(crate) fn new(trace: &'a Trace) -> Self {
        let used = vec![Used::default(); trace.hosts.len()];
        Self { trace, used, by_host: HashMap::new(), by_zone: HashMap::new(), start: 0 }
    }

    /// Records that a Pod of the application runs on the host.
    pub(crate) fn place(&mut self, app: usize, host: usize) {
        let App { cpu, memory, .. } = self.trace.apps[app];
        let used = &mut self.used[host];
        used.cpu += cpu;
        used.memory += memory;
        used.pods += 1;

        *self.by_host.entry((app, host)).or_default() += 1;
        self.by_zone.entry(app).or_default()[self.trace.hosts[host].zone] += 1;
    }

    fn count_on_host(&self, app: usize, host: usize) -> usize {
        self.by_host.get(&(app, host)).copied().unwrap_or_default()
    }

    fn count_in_zones(&self, app: usize) -> [usize; ZONES] {
        self.by_zone.get(&app).copied().unwrap_or_default()
    }

    /// Whether a Pod of the application may go to the host.
    pub(crate) fn fits(&self, app: usize, host: usize) -> bool {
        let own = &self.trace.apps[app];
        let on = &self.trace.hosts[host];
        let used = &self.used[host];

        let zones = self.count_in_zones(app);
        let fewest = zones.iter().min().copied().unwrap_or_default();
        let obeys = match own.rule {
            Rule::Zones => zones[on.zone] <= fewest,
            Rule::Apart => self.count_on_host(app, host) == 0,
            Rule::None | Rule::PreferredZones => true,
        };

        obeys
            && used.cpu + own.cpu <= on.cpu
            && used.memory + own.memory <= on.memory
            && used.pods < PODS_MAX
            && (on.ssd || !own.needs_ssd)
            && (own.tolerates || on.taint != Some(Taint::Dedicated))
    }

    fn raw(&self, app: usize, host: usize, hosts: f64) -> RawScore {
        let own = &self.trace.apps[app];
        let on = &self.trace.hosts[host];
        let used = &self.used[host];

        let share = |used: i64, has: i64| used as f64 / has as f64;
        let cpu = share(used.cpu + own.cpu, on.cpu);
        let memory = share(used.memory + own.memory, on.memory);
        // NodeResourcesFit with LeastAllocated, and NodeResourcesBalancedAllocation.
        let resources = SCORE_MAX * (1.0 - (cpu + memory) / 2.0) + SCORE_MAX * (1.0 - (cpu - memory).abs() / 2.0);

        let in_zone = self.count_in_zones(app)[on.zone] as f64 * (ZONES as f64 + 2.0).ln();
        let spread = match own.rule {
            // The default spread constraints have a `maxSkew` of 3 for hosts and of 5 for zones.
            Rule::None | Rule::Apart => self.count_on_host(app, host) as f64 * (hosts + 2.0).ln() + 2.0 + in_zone + 4.0,
            Rule::PreferredZones => in_zone,
            Rule::Zones => 0.0,
        };

        RawScore {
            host,
            resources,
            avoided: if on.taint == Some(Taint::Avoided) { 1.0 } else { 0.0 },
            preferred: if own.preferred_zone == Some(on.zone) { 1.0 } else { 0.0 },
            spread,
        }
    }

    /// Judges the decision to put a Pod of the application on this host, before it is placed there.
    pub(crate) fn judge(&mut self, app: usize, chosen: usize) -> Option<Quality> {
        let hosts = self.trace.hosts.len();
        let fitting: Vec<usize> = (0..hosts)
            .map(|step| (self.start + step) % hosts)
            .filter(|host| *host == chosen || self.fits(app, *host))
            .collect();
        self.start = (self.start + SAMPLE) % hosts;

        let raw: Vec<RawScore> = fitting.iter().map(|host| self.raw(app, *host, fitting.len() as f64)).collect();
        let most = |part: fn(&RawScore) -> f64| raw.iter().map(part).fold(0.0, f64::max);
        let avoided = most(|raw| raw.avoided);
        let preferred = most(|raw| raw.preferred);
        let spread = most(|raw| raw.spread);
        let least_spread = raw.iter().map(|raw| raw.spread).fold(f64::INFINITY, f64::min);

        let score = |raw: &RawScore| {
            let taints = if avoided > 0.0 { SCORE_MAX * (1.0 - raw.avoided / avoided) } else { SCORE_MAX };
            let affinity = if preferred > 0.0 { SCORE_MAX * raw.preferred / preferred } else { 0.0 };
            let even = if spread > 0.0 { SCORE_MAX * (spread + least_spread - raw.spread) / spread } else { SCORE_MAX };
            raw.resources + TAINTS_WEIGHT * taints + AFFINITY_WEIGHT * affinity + SPREAD_WEIGHT * even
        };

        let best = raw.iter().map(score).fold(0.0, f64::max);
        let sampled = raw.iter().take(SAMPLE).map(score).fold(0.0, f64::max);
        let own = raw.iter().find(|raw| raw.host == chosen).map(score)?;
        Some(Quality { chosen: SCORE_MAX * own / best, sampled: SCORE_MAX * sampled / best })
    }
}

/// Returns the index of each host, keyed by its name.
pub(crate) fn index_by_name(hosts: &[Host]) -> HashMap<&str, usize> {
    hosts.iter().enumerate().map(|(index, host)| (host.name.as_str(), index)).collect()
}
