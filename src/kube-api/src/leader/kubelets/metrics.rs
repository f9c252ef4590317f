//! [`Scrape`]: parses the response of a kubelet's `/metrics/resource`, which has the text format of Prometheus.

use std::collections::BTreeMap;

/// The most Pods in a scrape, which is far more than a kubelet runs. There is a limit because the caller looks up each
/// Pod in the replicated state.
const PODS_MAX: usize = 1_000;
/// The largest value that is accepted. Larger values are no measurements, and their sums would overflow.
const VALUE_MAX: f64 = 1e18;

/// The measurements of one kubelet.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Scrape {
    pub(super) node: Values,
    /// The values of containers, by the namespace and name of their Pod, and then by their own name.
    pub(super) pods: BTreeMap<(String, String), BTreeMap<String, Values>>,
}

/// The measurements of a node or a container.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Values {
    pub(super) cpu: Option<CpuTime>,
    pub(super) memory_bytes: Option<f64>,
    /// The start time in Unix seconds. Only containers have it.
    pub(super) started: Option<f64>,
}

/// The CPU time that was used from the start until a moment.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct CpuTime {
    pub(super) seconds: f64,
    /// The time of the measurement, by the clock of the node.
    pub(super) at_ms: u64,
}

#[derive(Debug, Clone, Copy)]
enum Field {
    Cpu,
    Memory,
    Started,
}

/// The metrics that are read, and whether they are about a container.
const METRICS: [(&str, bool, Field); 5] = [
    ("node_cpu_usage_seconds_total", false, Field::Cpu),
    ("node_memory_working_set_bytes", false, Field::Memory),
    ("container_cpu_usage_seconds_total", true, Field::Cpu),
    ("container_memory_working_set_bytes", true, Field::Memory),
    ("container_start_time_seconds", true, Field::Started),
];

impl Scrape {
    /// Parses a response. Comments, other metrics and invalid lines are skipped, so that one bad line does not discard
    /// the values of a whole node. `now_ms` is used for lines without a timestamp.
    pub(super) fn parse(text: &str, now_ms: u64) -> Self {
        let mut scrape = Self::default();
        for line in text.lines() {
            let _left_out = scrape.add(line.trim(), now_ms);
        }
        scrape
    }

    /// Adds the value in one line. Returns `None` if the line is skipped.
    fn add(&mut self, line: &str, now_ms: u64) -> Option<()> {
        let (name, rest) = line.split_at(line.find(['{', ' ', '\t'])?);
        let (_, is_container, field) = METRICS.into_iter().find(|(known, ..)| *known == name)?;
        let (labels, rest) = parse_labels(rest.trim_start())?;

        let mut numbers = rest.split_whitespace();
        let value = numbers.next()?.parse::<f64>().ok().filter(|value| (0.0..=VALUE_MAX).contains(value))?;
        let at_ms = numbers.next().map_or(Some(now_ms), |time| time.parse().ok())?;

        let values = if is_container {
            let label = |name| labels.iter().find(|(found, _)| *found == name).map(|(_, value)| (*value).to_owned());
            let pod = (label("namespace")?, label("pod")?);
            let container = label("container")?;
            if self.pods.len() >= PODS_MAX && !self.pods.contains_key(&pod) {
                return None;
            }
            self.pods.entry(pod).or_default().entry(container).or_default()
        } else {
            &mut self.node
        };

        match field {
            Field::Cpu => values.cpu = Some(CpuTime { seconds: value, at_ms }),
            Field::Memory => values.memory_bytes = Some(value),
            Field::Started => values.started = Some(value),
        }
        Some(())
    }
}

/// Parses the labels at the start of `text`, if there are any, and returns them with the rest of the text. Escapes stay
/// in the values, since names of objects have none.
fn parse_labels(text: &str) -> Option<(Vec<(&str, &str)>, &str)> {
    let mut found = Vec::new();
    let Some(mut rest) = text.strip_prefix('{') else { return Some((found, text)) };

    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        if let Some(after) = rest.strip_prefix('}') {
            return Some((found, after));
        }

        let (name, value) = rest.split_once('=')?;
        let value = value.trim_start().strip_prefix('"')?;
        let mut is_escaped = false;
        let end = value.find(|character| {
            let is_end = character == '"' && !is_escaped;
            is_escaped = character == '\\' && !is_escaped;
            is_end
        })?;

        found.push((name.trim_end(), value.get(..end)?));
        rest = value.get(end + 1..)?;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Numbers with an exponent, as Go writes them, are read. Invalid values and broken lines do not affect other
    /// lines.
    #[test]
    fn values_of_a_kubelet_are_read() {
        let text = "# TYPE container_cpu_usage_seconds_total counter\r\n\
            container_cpu_usage_seconds_total{container=\"main\",namespace=\"a\",pod=\"web\"} 0.25 1767866400123\r\n\
            container_memory_working_set_bytes{container=\"main\",namespace=\"a\",pod=\"web\"} 1.048576e+07 1767866400123\n\
            container_start_time_seconds{container=\"main\",namespace=\"a\",pod=\"web\"} 1.7678664e+09\n\
            container_swap_usage_bytes{container=\"other\",namespace=\"a\",pod=\"web\"} 0 1767866400123\n\
            container_memory_working_set_bytes{container=\"main\",namespace=\"a\",pod=\"web\"} NaN\n\
            container_memory_working_set_bytes{container=\"main\",namespace=\"a\",pod=\"web\"} +Inf\n\
            container_memory_working_set_bytes{container=\"main\",namespace=\"a\",pod=\"web\"} -1\n\
            container_memory_working_set_bytes{container=\"main\",pod=\"web\"} 1\n\
            container_memory_working_set_bytes{container=\"main\n\
            pod_memory_working_set_bytes{namespace=\"a\",pod=\"web\"} 7 1767866400123\n\
            node_cpu_usage_seconds_total 90.5\n\
            node_cpu_usage_seconds_total 91 soon\n\
            node_memory_working_set_bytes 2048 1767866400000";
        let main = Values {
            cpu: Some(CpuTime { seconds: 0.25, at_ms: 1_767_866_400_123 }),
            memory_bytes: Some(10_485_760.0),
            started: Some(1_767_866_400.0),
        };
        let node = Values { cpu: Some(CpuTime { seconds: 90.5, at_ms: 5 }), memory_bytes: Some(2048.0), started: None };
        let pods = [(("a".to_owned(), "web".to_owned()), [("main".to_owned(), main)].into())].into();
        assert_eq!(Scrape::parse(text, 5), Scrape { node, pods });
    }

    #[test]
    fn pods_are_limited() {
        let line = |pod| format!("container_start_time_seconds{{container=\"c\",namespace=\"a\",pod=\"{pod}\"}} 1\n");
        assert_eq!(Scrape::parse(&(0..2 * PODS_MAX).map(line).collect::<String>(), 0).pods.len(), PODS_MAX);
    }

    fn any_values() -> impl Strategy<Value = Values> {
        (0.0..1e9, any::<u64>(), 0.0..1e15, 0.0..2e9).prop_map(|(seconds, at_ms, memory, started)| Values {
            cpu: Some(CpuTime { seconds, at_ms }),
            memory_bytes: Some(memory),
            started: Some(started),
        })
    }

    proptest! {
        /// Values are read as they were written: with labels in any order, and with another label of any text.
        #[test]
        fn written_values_are_read(
            pods in prop::collection::btree_map(
                ("[a-z0-9-]{1,8}", "[a-z0-9.-]{1,8}"),
                prop::collection::btree_map("[a-z-]{1,8}", any_values(), 1..3),
                0..4,
            ),
            other in "([\"\\\\{}=, #\n]|\\PC){0,12}",
            order in Just(vec![0_usize, 1, 2, 3]).prop_shuffle(),
        ) {
            let other = other.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let mut lines = Vec::new();
            for ((namespace, pod), containers) in &pods {
                for (container, values) in containers {
                    let all = [("namespace", namespace), ("pod", pod), ("container", container), ("other", &other)];
                    let labels: Vec<String> = order.iter().map(|at| format!("{}=\"{}\"", all[*at].0, all[*at].1)).collect();
                    let labels = labels.join(",");
                    let Values { cpu: Some(cpu), memory_bytes: Some(memory), started: Some(started) } = values else { continue };
                    lines.push(format!("container_cpu_usage_seconds_total{{{labels}}} {} {}", cpu.seconds, cpu.at_ms));
                    lines.push(format!("container_memory_working_set_bytes{{{labels},}} {memory:e} {}", cpu.at_ms));
                    lines.push(format!("container_start_time_seconds{{{labels}}}\t{started:e}"));
                }
            }
            prop_assert_eq!(Scrape::parse(&lines.join("\n"), 0), Scrape { node: Values::default(), pods });
        }

        /// No line causes a panic, or changes what the next one says.
        #[test]
        fn any_line_is_read_or_left_out(
            metric in prop::sample::select(METRICS.map(|(name, ..)| name).to_vec()),
            rest in "(pod=\"|container=\"a\",|namespace=\"|[\"\\\\{}=, 0-9e.-]|\\PC){0,20}",
        ) {
            let text = format!("{metric}{rest}\n{metric}{{{rest}\nnode_memory_working_set_bytes 7");
            prop_assert_eq!(Scrape::parse(&text, 0).node.memory_bytes, Some(7.0));
        }
    }
}
