//! [`BatchTurns`]: decides whose batch the leader writes next, when several large restores are being written in
//! batches. Tenants take turns round-robin, and so do the clusters of one tenant.

use std::collections::{HashMap, VecDeque};

/// The most batches that are in memory at once. Each belongs to a different tenant.
const TENANTS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct BatchTurns {
    /// The tenants that wait for a turn, the next one first.
    tenants: VecDeque<String>,
    /// The queue of clusters of each tenant that is waiting or has its turn. A turn is for the first cluster in the
    /// queue.
    clusters: HashMap<String, VecDeque<String>>,
}

impl BatchTurns {
    /// Queues a cluster for a turn, unless it is queued or has its turn already.
    pub(super) fn add_cluster(&mut self, tenant: &str, cluster: &str) {
        let clusters = self.clusters.entry(tenant.to_owned()).or_default();
        if clusters.is_empty() {
            self.tenants.push_back(tenant.to_owned());
        }
        if !clusters.iter().any(|known| known == cluster) {
            clusters.push_back(cluster.to_owned());
        }
    }

    /// Returns the tenant and the cluster that may write a batch now.
    pub(super) fn begin_turn(&mut self) -> Option<(String, String)> {
        let turns_in_progress = self.clusters.len() - self.tenants.len();
        if turns_in_progress == TENANTS_MAX {
            return None;
        }

        let tenant = self.tenants.pop_front()?;
        let cluster = self.clusters.get(&tenant)?.front()?.clone();
        Some((tenant, cluster))
    }

    pub(super) fn end_turn(&mut self, tenant: &str) {
        let Some(clusters) = self.clusters.get_mut(tenant) else { return };

        clusters.pop_front();
        if clusters.is_empty() {
            self.clusters.remove(tenant);
        } else {
            self.tenants.push_back(tenant.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin_all(turns: &mut BatchTurns) -> Vec<String> {
        std::iter::from_fn(|| turns.begin_turn()).map(|(_, cluster)| cluster).collect()
    }

    #[test]
    fn a_turn_that_does_not_end_holds_up_only_its_tenant() {
        let mut turns = BatchTurns::default();
        for at in 0..20 {
            turns.add_cluster("stuck", &format!("s{at}"));
        }
        assert_eq!(begin_all(&mut turns), ["s0"]);

        for _ in 0..3 {
            turns.add_cluster("stuck", "s0");
            turns.add_cluster("quiet", "q");
            assert_eq!(begin_all(&mut turns), ["q"]);
            turns.end_turn("quiet");
        }

        turns.end_turn("stuck");
        assert_eq!(begin_all(&mut turns), ["s1"]);
    }

    #[test]
    fn a_tenant_that_has_had_its_turn_waits_behind_the_others() {
        let mut turns = BatchTurns::default();
        for at in 0..TENANTS_MAX {
            turns.add_cluster(&format!("t{at}"), &format!("c{at}"));
        }
        turns.add_cluster("t0", "second");
        turns.add_cluster("late", "late");
        assert_eq!(begin_all(&mut turns).len(), TENANTS_MAX);

        turns.end_turn("t0");
        assert_eq!(begin_all(&mut turns), ["late"]);
    }
}
