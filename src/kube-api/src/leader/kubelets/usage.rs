//! [`UsageMeter`]: computes the CPU usage of a node and its Pods from two scrapes of its kubelet, which reports only
//! cumulative CPU time.

use std::collections::{BTreeMap, HashMap};

use quilt_proto::usage::{ContainerUsage, NodeUsage, PodUsage};

use super::metrics::{CpuTime, Values};

/// A container without an earlier reading is measured from its start, if its age is in this range. A shorter time would
/// say little about its usage. An older container has no usage until its second reading.
const FIRST_WINDOW_MS: std::ops::RangeInclusive<u64> = 10_000..=60_000;
/// The highest CPU usage, which is a million CPUs. Sums of higher values could overflow.
const CPU_NANO_MAX: f64 = 1e15;

/// The containers of each Pod, by its uid.
pub(super) type Pods = Vec<(String, BTreeMap<String, Values>)>;

#[derive(Debug, Default)]
pub(super) struct UsageMeter {
    node: Option<Reading>,
    /// The last reading of each container, by the uid of its Pod and its name.
    containers: HashMap<(String, String), Reading>,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    cpu: CpuTime,
    started: Option<f64>,
    /// The CPU usage since the reading before.
    rate: Option<Rate>,
}

#[derive(Debug, Clone, Copy)]
struct Rate {
    cpu_nano: u64,
    window_ms: u64,
}

impl Reading {
    /// Returns the reading that follows `before`, with the rate between the two.
    fn after(before: Option<Self>, values: &Values) -> Option<Self> {
        let Values { cpu, started, .. } = *values;
        let cpu = cpu?;

        // Ignore the earlier reading after a restart, when the counter of CPU time begins again at zero.
        let before = before.filter(|before| before.started == started && before.cpu.seconds <= cpu.seconds);
        let since = match before {
            // A kubelet measures at its own pace, and may answer twice with the same values.
            Some(before) if before.cpu.at_ms == cpu.at_ms => return Some(before),
            Some(before) => Some(before.cpu),
            None => started
                .map(|started| CpuTime { seconds: 0.0, at_ms: (started * 1e3) as u64 })
                .filter(|start| FIRST_WINDOW_MS.contains(&cpu.at_ms.saturating_sub(start.at_ms))),
        };

        let rate = since.filter(|since| since.at_ms < cpu.at_ms).map(|since| {
            let window_ms = cpu.at_ms - since.at_ms;
            let cpu_nano = (cpu.seconds - since.seconds) * 1e12 / window_ms as f64;
            Rate { cpu_nano: cpu_nano.min(CPU_NANO_MAX).round() as u64, window_ms }
        });
        Some(Self { cpu, started, rate })
    }
}

impl UsageMeter {
    /// Takes the values of a scrape. Returns `None` until the node has two measurements.
    ///
    /// A Pod is left out unless all of its containers have values. Otherwise the autoscaler would mistake the usage of
    /// some containers for that of the whole Pod.
    pub(super) fn record(&mut self, node: &Values, pods: Pods) -> Option<NodeUsage> {
        let kib = |values: &Values| values.memory_bytes.map(|bytes| (bytes / 1024.0) as u64);
        let before = std::mem::take(&mut self.containers);

        let mut complete = Vec::new();
        for (uid, containers) in pods {
            let mut measured = Vec::new();
            for (name, values) in containers {
                let key = (uid.clone(), name.clone());
                let reading = Reading::after(before.get(&key).copied(), &values);
                if let Some(reading) = reading {
                    self.containers.insert(key, reading);
                }

                let amounts = reading.and_then(|reading| reading.rate).zip(kib(&values));
                measured.push(amounts.map(|(rate, memory_kib)| ContainerUsage {
                    name,
                    cpu_nano: rate.cpu_nano,
                    memory_kib,
                }));
            }

            let containers = measured.into_iter().collect::<Option<Vec<_>>>().filter(|all| !all.is_empty());
            if let Some(containers) = containers {
                complete.push(PodUsage { uid, containers });
            }
        }

        self.node = Reading::after(self.node, node);
        let Rate { cpu_nano, window_ms } = self.node?.rate?;
        Some(NodeUsage { window_ms, cpu_nano, memory_kib: kib(node)?, pods: complete })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(seconds: f64, at: u64, started: Option<f64>) -> Values {
        Values { cpu: Some(CpuTime { seconds, at_ms: at * 1_000 }), memory_bytes: Some(4096.0), started }
    }

    /// Each step has the CPU seconds, the time of their measurement, the start of the container, and the expected
    /// millicores.
    #[test]
    fn rates_follow_from_two_readings() {
        let mut reading = None;
        for (what, seconds, at, started, expected) in [
            ("the first of an old container", 50.0, 1_000, 0.0, None),
            ("the second", 53.0, 1_015, 0.0, Some(200)),
            ("the same again", 53.0, 1_015, 0.0, Some(200)),
            ("idle", 53.0, 1_030, 0.0, Some(0)),
            ("just restarted", 60.0, 1_045, 1_042.0, None),
            ("after that", 75.0, 1_060, 1_042.0, Some(1_000)),
            ("restarted a while ago", 6.0, 1_075, 1_063.0, Some(500)),
            ("a clock that was set back", 7.0, 1_070, 1_063.0, None),
            ("a count that went back", 1.0, 2_000, 1_063.0, None),
        ] {
            reading = Reading::after(reading, &values(seconds, at, Some(started)));
            assert_eq!(reading.expect(what).rate.map(|rate| rate.cpu_nano / 1_000_000), expected, "{what}");
        }
    }

    #[test]
    fn only_complete_pods_are_reported() {
        let mut meter = UsageMeter::default();
        let pod = |uid: &str, names: &[&str], now: Values| {
            (uid.to_owned(), names.iter().map(|name| ((*name).to_owned(), now)).collect::<BTreeMap<_, _>>())
        };
        let first = values(1.0, 100, None);
        let second = values(2.0, 110, None);

        assert_eq!(meter.record(&first, vec![pod("a", &["x"], first), pod("b", &["x"], first)]), None);
        let usage = meter.record(&second, vec![pod("a", &["x"], second), pod("b", &["x", "y"], second)]);
        let containers = vec![ContainerUsage { name: "x".into(), cpu_nano: 100_000_000, memory_kib: 4 }];
        let pods = vec![PodUsage { uid: "a".into(), containers }];
        assert_eq!(usage, Some(NodeUsage { window_ms: 10_000, cpu_nano: 100_000_000, memory_kib: 4, pods }));

        meter.record(&second, Vec::new());
        assert!(meter.containers.is_empty(), "containers that are gone are forgotten");
    }
}
