//! [`Subnets`]: an index of which Pod subnets of a cluster are taken by nodes, so that finding the lowest free one
//! costs the same however many nodes there are.
//!
//! Each taken subnet has a record, whether a Quilt agent or a kubelet runs its node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::ReadError;
use quilt_values::well_known::INTERNAL_GROUP;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::store::index::Index;

/// The time during which a subnet that was offered to one node is offered to no other, unless it is taken earlier.
const OFFERED_FOR: Duration = Duration::from_secs(5);

/// Returns the name of the record of the subnet at `index`. It is padded, so that the records are in the order of the
/// subnets and the first gap is the lowest free subnet.
pub fn subnet_name(index: u64) -> String {
    format!("{index:08}")
}

/// Returns the record that assigns a subnet to a node.
pub fn subnet_record(node: &str, node_id: &str) -> Value {
    json!({"node_id": node_id, "node": node})
}

#[derive(Debug, Default)]
pub struct Subnets {
    /// This subnet and all after it are free.
    end: u64,
    /// Free subnets before `end`.
    gaps: BTreeSet<u64>,
    /// Free subnets that writes in progress want: for which node, and since when.
    offers: Mutex<BTreeMap<u64, (String, Instant)>>,
}

impl Subnets {
    pub(crate) fn prefix(cluster: &str) -> Option<KeyPrefix> {
        KeyPrefix::resource(cluster, INTERNAL_GROUP, "subnets").ok()
    }

    /// Returns the indexes of all free subnets, lowest first. The sequence is endless, so it goes beyond the cluster's
    /// range for Pods.
    pub fn free(&self) -> impl Iterator<Item = u64> {
        self.gaps.iter().copied().chain(self.end..)
    }

    pub fn lowest_free(&self) -> u64 {
        self.gaps.first().copied().unwrap_or(self.end)
    }

    /// Offers `node` the lowest free subnet that `is_usable` accepts, among the first `count`. Nodes that ask at the
    /// same time get different subnets as long as there are enough, so that their transactions do not compete.
    pub(crate) fn offer(&self, node: &str, count: u64, is_usable: impl Fn(u64) -> bool) -> Option<u64> {
        let mut offers = self.offers.lock();
        offers.retain(|_, (to, since)| to != node && since.elapsed() < OFFERED_FOR);

        let free = || self.free().take_while(|subnet| *subnet < count).filter(|subnet| is_usable(*subnet));
        let subnet = free().find(|subnet| !offers.contains_key(subnet)).or_else(|| free().next())?;
        offers.insert(subnet, (node.to_owned(), Instant::now()));
        Some(subnet)
    }
}

impl Index for Subnets {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        Self::prefix(cluster)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        // The control plane names these records only with numbers.
        let Ok(subnet) = key.parts().name.parse::<u64>() else { return Ok(()) };

        self.offers.get_mut().remove(&subnet);
        if record.is_some() {
            self.gaps.remove(&subnet);
            self.gaps.extend(self.end..subnet);
            self.end = self.end.max(subnet + 1);
        } else if subnet < self.end {
            self.gaps.insert(subnet);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lowest free subnet is the first gap, whatever the order of the changes.
    #[test]
    fn the_first_gap_is_the_lowest_free_subnet() {
        let mut subnets = Subnets::default();
        let mut put = |number: u64, taken: bool| {
            let key = Key::new("c", INTERNAL_GROUP, "subnets", "", &format!("{number:08}")).expect("a key");
            subnets.put(key, taken.then(Record::default).as_ref()).expect("it reads nothing");
            assert_eq!(subnets.free().next(), Some(subnets.lowest_free()));
            subnets.lowest_free()
        };

        let steps =
            [(0, true, 1), (3, true, 1), (1, true, 2), (2, true, 4), (1, false, 1), (3, false, 1), (1, true, 3)];
        for (number, taken, lowest) in steps {
            assert_eq!(put(number, taken), lowest, "{number} {taken}");
        }
    }

    #[test]
    fn nodes_that_ask_together_get_different_subnets() {
        let subnets = Subnets::default();
        let offer = |node| subnets.offer(node, 3, |subnet| subnet != 1);
        assert_eq!(["a", "b", "a", "c"].map(offer), [Some(0), Some(2), Some(0), Some(0)]);
        assert_eq!(subnets.offer("d", 0, |_| true), None);
    }
}
