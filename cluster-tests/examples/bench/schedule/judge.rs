//! [`Judge`]: scores decisions by the formulas that Kubernetes documents for its default plugins, and checks the rules
//! that must hold. It counts what is in use by itself, so it also finds errors in the scheduler's counts.

use std::collections::HashMap;

use super::trace::{App, Host, Rule, Taint, Trace, ZONES};

/// Kubernetes scores only a part of a large cluster: of 5,000 nodes it looks for 500 that fit.
const SAMPLE: usize = 500;
const PODS_MAX: usize = 110;
const MAX: f64 = 100.0;
/// Weights of the default plugins.
const TAINTS: f64 = 3.0;
const AFFINITY: f64 = 2.0;
const SPREAD: f64 = 2.0;

#[derive(Clone, Debug, Default)]
struct Used {
    cpu: i64,
    memory: i64,
    pods: usize,
}

/// How good a decision is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quality {
    /// The score of the node, in percent of the best one's.
    pub(crate) chosen: f64,
    /// What Kubernetes would have reached with the nodes that it scores.
    pub(crate) sampled: f64,
}

pub(crate) struct Judge<'a> {
    trace: &'a Trace,
    used: Vec<Used>,
    /// The Pods of each application by host and by zone.
    by_host: HashMap<(usize, usize), usize>,
    by_zone: HashMap<usize, [usize; ZONES]>,
    /// Where Kubernetes would begin to look, which moves on with every Pod.
    start: usize,
}

/// The parts of a score before they are normalised.
struct Raw {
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

    pub(crate) fn place(&mut self, app: usize, host: usize) {
        let App { cpu, memory, .. } = self.trace.apps[app];
        let used = &mut self.used[host];
        used.cpu += cpu;
        used.memory += memory;
        used.pods += 1;
        *self.by_host.entry((app, host)).or_default() += 1;
        self.by_zone.entry(app).or_default()[self.trace.hosts[host].zone] += 1;
    }

    fn on_host(&self, app: usize, host: usize) -> usize {
        self.by_host.get(&(app, host)).copied().unwrap_or_default()
    }

    fn in_zones(&self, app: usize) -> [usize; ZONES] {
        self.by_zone.get(&app).copied().unwrap_or_default()
    }

    /// Whether a Pod of the application may go to the host.
    pub(crate) fn fits(&self, app: usize, host: usize) -> bool {
        let own = &self.trace.apps[app];
        let on = &self.trace.hosts[host];
        let used = &self.used[host];
        let zones = self.in_zones(app);
        let fewest = zones.iter().min().copied().unwrap_or_default();
        let obeys = match own.rule {
            Rule::Zones => zones[on.zone] <= fewest,
            Rule::Apart => self.on_host(app, host) == 0,
            Rule::None | Rule::PreferredZones => true,
        };
        obeys
            && used.cpu + own.cpu <= on.cpu
            && used.memory + own.memory <= on.memory
            && used.pods < PODS_MAX
            && (on.ssd || !own.needs_ssd)
            && (own.tolerates || on.taint != Some(Taint::Dedicated))
    }

    fn raw(&self, app: usize, host: usize, hosts: f64) -> Raw {
        let own = &self.trace.apps[app];
        let on = &self.trace.hosts[host];
        let used = &self.used[host];
        let share = |used: i64, has: i64| used as f64 / has as f64;
        let cpu = share(used.cpu + own.cpu, on.cpu);
        let memory = share(used.memory + own.memory, on.memory);
        // NodeResourcesFit with LeastAllocated, and NodeResourcesBalancedAllocation.
        let resources = MAX * (1.0 - (cpu + memory) / 2.0) + MAX * (1.0 - (cpu - memory).abs() / 2.0);
        let in_zone = self.in_zones(app)[on.zone] as f64 * (ZONES as f64 + 2.0).ln();
        let spread = match own.rule {
            // The default constraints: 3 on a host and 5 in a zone.
            Rule::None | Rule::Apart => self.on_host(app, host) as f64 * (hosts + 2.0).ln() + 2.0 + in_zone + 4.0,
            Rule::PreferredZones => in_zone,
            Rule::Zones => 0.0,
        };
        Raw {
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
        let raw: Vec<Raw> = fitting.iter().map(|host| self.raw(app, *host, fitting.len() as f64)).collect();
        let most = |part: fn(&Raw) -> f64| raw.iter().map(part).fold(0.0, f64::max);
        let avoided = most(|raw| raw.avoided);
        let preferred = most(|raw| raw.preferred);
        let spread = most(|raw| raw.spread);
        let least_spread = raw.iter().map(|raw| raw.spread).fold(f64::INFINITY, f64::min);
        let score = |raw: &Raw| {
            let taints = if avoided > 0.0 { MAX * (1.0 - raw.avoided / avoided) } else { MAX };
            let affinity = if preferred > 0.0 { MAX * raw.preferred / preferred } else { 0.0 };
            let even = if spread > 0.0 { MAX * (spread + least_spread - raw.spread) / spread } else { MAX };
            raw.resources + TAINTS * taints + AFFINITY * affinity + SPREAD * even
        };
        let best = raw.iter().map(score).fold(0.0, f64::max);
        let sampled = raw.iter().take(SAMPLE).map(score).fold(0.0, f64::max);
        let own = raw.iter().find(|raw| raw.host == chosen).map(score)?;
        Some(Quality { chosen: MAX * own / best, sampled: MAX * sampled / best })
    }
}

/// The hosts by name.
pub(crate) fn by_name(hosts: &[Host]) -> HashMap<&str, usize> {
    hosts.iter().enumerate().map(|(index, host)| (host.name.as_str(), index)).collect()
}
