//! [`UsageTable`]: the latest CPU and memory usage of nodes and Pods, in the leader's memory. Nothing of it is stored: a
//! new leader has it again as soon as the agents have measured once more.

use std::collections::HashMap;

use quilt_proto::usage::{Measured, NodeUsage, PodUsage, ReportedUsage, UsageReply, UsageRequest};

/// A report is used for this long. Agents report every half minute, and older values say nothing about the present.
const KEPT_MS: u64 = 90_000;
/// Most containers in the table. A report that would exceed this number is kept without its Pods.
const CONTAINERS_MAX: usize = 1_000_000;
/// Most containers in one reply, which has to fit into a message between replicas.
const REPLY_CONTAINERS_MAX: usize = 20_000;

#[derive(Debug, Default)]
pub(crate) struct UsageTable {
    /// The last reports, by cluster and then by node.
    clusters: HashMap<String, HashMap<String, Reported>>,
    /// The number of containers in all reports.
    containers: usize,
}

#[derive(Debug)]
struct Reported {
    /// The time of the report in cluster time, the clock that leaders stamp on log entries.
    at_cluster_ms: u64,
    /// Wall time of the report.
    at_ms: u64,
    /// The node's usage, with its Pods sorted by uid.
    usage: NodeUsage,
}

impl UsageTable {
    /// Replaces the last report of a node.
    pub(crate) fn record(&mut self, report: &ReportedUsage, cluster_ms: u64, wall_ms: u64) {
        self.forget(&report.cluster, &report.node);

        let mut usage = report.usage.clone();
        if self.containers + usage.containers() > CONTAINERS_MAX {
            usage.pods = Vec::new();
        }
        usage.pods.sort_unstable_by(|one, other| one.uid.cmp(&other.uid));

        self.containers += usage.containers();
        let reported = Reported { at_cluster_ms: cluster_ms, at_ms: wall_ms, usage };
        self.clusters.entry(report.cluster.clone()).or_default().insert(report.node.clone(), reported);
    }

    pub(crate) fn forget(&mut self, cluster: &str, node: &str) {
        if let Some(old) = self.clusters.get_mut(cluster).and_then(|nodes| nodes.remove(node)) {
            self.containers -= old.usage.containers();
        }
    }

    pub(crate) fn forget_cluster(&mut self, cluster: &str) {
        let nodes = self.clusters.remove(cluster).unwrap_or_default();
        self.containers -= nodes.values().map(|node| node.usage.containers()).sum::<usize>();
    }

    fn reported(&self, cluster: &str, node: &str, cluster_ms: u64) -> Option<&Reported> {
        let reported = self.clusters.get(cluster)?.get(node)?;
        (cluster_ms.saturating_sub(reported.at_cluster_ms) <= KEPT_MS).then_some(reported)
    }

    fn node(&self, cluster: &str, node: &str, cluster_ms: u64) -> Option<Measured<NodeUsage>> {
        let reported = self.reported(cluster, node, cluster_ms)?;
        let NodeUsage { window_ms, cpu_nano, memory_kib, .. } = reported.usage;
        Some(reported.measured(NodeUsage { window_ms, cpu_nano, memory_kib, pods: Vec::new() }))
    }

    /// The usage of a Pod, if its own node has reported it.
    pub(crate) fn pod(&self, cluster: &str, node: &str, uid: &str, cluster_ms: u64) -> Option<Measured<PodUsage>> {
        let reported = self.reported(cluster, node, cluster_ms)?;
        let pods = &reported.usage.pods;
        let at = pods.binary_search_by(|pod| pod.uid.as_str().cmp(uid)).ok()?;
        Some(reported.measured(pods.get(at)?.clone()))
    }

    pub(crate) fn answer(&self, request: &UsageRequest, cluster_ms: u64) -> UsageReply {
        let UsageRequest { cluster, nodes, pods } = request;
        let mut reply = UsageReply {
            nodes: nodes.iter().map(|node| self.node(cluster, node, cluster_ms)).collect(),
            pods: Vec::with_capacity(pods.len()),
        };

        let mut containers = 0;
        for pod in pods {
            let measured = self.pod(cluster, &pod.node, &pod.uid, cluster_ms);
            containers += measured.as_ref().map_or(0, |pod| pod.usage.containers.len());
            if containers > REPLY_CONTAINERS_MAX && !reply.pods.is_empty() {
                break;
            }
            reply.pods.push(measured);
        }

        reply
    }
}

impl Reported {
    const fn measured<T>(&self, usage: T) -> Measured<T> {
        Measured { at_ms: self.at_ms, window_ms: self.usage.window_ms, usage }
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::usage::{ContainerUsage, PodOnNode};

    use super::*;

    fn report(node: &str, uid: &str, containers: usize) -> ReportedUsage {
        let container = |at| ContainerUsage { name: format!("c{at}"), cpu_nano: 5, memory_kib: 6 };
        let pod = PodUsage { uid: uid.into(), containers: (0..containers).map(container).collect() };
        let usage = NodeUsage { window_ms: 30_000, cpu_nano: 7, memory_kib: 8, pods: vec![pod] };
        ReportedUsage { cluster: "c".into(), node: node.into(), usage }
    }

    fn ask(nodes: &[&str], pods: &[(&str, &str)]) -> UsageRequest {
        let pod = |(node, uid): &(&str, &str)| PodOnNode { node: (*node).into(), uid: (*uid).into() };
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        UsageRequest { cluster: "c".into(), nodes, pods: pods.iter().map(pod).collect() }
    }

    /// A node's usage is returned until it expires or the node is removed. A Pod is looked up only in the report of the
    /// node that the request names for it.
    #[test]
    fn values_end_with_their_time_and_node() {
        let mut table = UsageTable::default();
        table.record(&report("n1", "a", 1), 1_000, 50);
        table.record(&report("n2", "b", 2), 1_000, 50);

        let request = ask(&["n1", "n3"], &[("n2", "b"), ("n1", "b"), ("n1", "a")]);
        let reply = table.answer(&request, 2_000);
        let node = reply.nodes[0].as_ref().expect("n1 has reported");
        assert_eq!(node.at_ms, 50);
        assert_eq!(node.window_ms, 30_000);
        assert_eq!(node.usage.cpu_nano, 7);
        assert_eq!(node.usage.pods, []);
        assert_eq!(reply.nodes[1], None);

        let containers = |pod: &Option<Measured<PodUsage>>| pod.as_ref().map(|pod| pod.usage.containers.len());
        assert_eq!(reply.pods.iter().map(containers).collect::<Vec<_>>(), [Some(2), None, Some(1)]);
        assert_eq!(table.answer(&request, 1_001 + KEPT_MS).pods, [None, None, None]);

        table.record(&report("n2", "b", 4), 1_000, 50);
        assert_eq!(table.containers, 5);

        table.forget("c", "n1");
        assert_eq!(table.answer(&request, 2_000).nodes, [None, None]);
        assert_eq!(table.containers, 4);

        table.forget_cluster("c");
        assert_eq!(table.containers, 0);
    }

    /// A reply ends early when it has too many containers, but it always has at least one Pod.
    #[test]
    fn replies_are_limited() {
        let mut table = UsageTable::default();
        table.record(&report("n1", "a", REPLY_CONTAINERS_MAX + 1), 0, 0);
        table.record(&report("n2", "b", 1), 0, 0);

        assert_eq!(table.answer(&ask(&[], &[("n1", "a"), ("n2", "b")]), 0).pods.len(), 1);
        assert_eq!(table.answer(&ask(&[], &[("n2", "b"), ("n1", "a")]), 0).pods.len(), 1);
        assert_eq!(table.answer(&ask(&[], &[("n2", "b"), ("n2", "x")]), 0).pods.len(), 2);
    }
}
