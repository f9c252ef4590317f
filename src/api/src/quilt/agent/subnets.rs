//! [`Subnets`]: which subnets of a cluster are taken, so that finding the lowest free one costs the same however many
//! nodes there are.

use std::collections::BTreeSet;

use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::ReadError;

use crate::authn::token::INTERNAL_GROUP;
use crate::index::Index;

#[derive(Debug, Default)]
pub(crate) struct Subnets {
    /// This subnet and all after it are free.
    end: u64,
    /// Free subnets before `end`.
    gaps: BTreeSet<u64>,
}

impl Subnets {
    /// All free subnets, lowest first. There may be fewer in the cluster's range.
    pub(crate) fn free(&self) -> impl Iterator<Item = u64> {
        self.gaps.iter().copied().chain(self.end..)
    }

    pub(crate) fn lowest_free(&self) -> u64 {
        self.gaps.first().copied().unwrap_or(self.end)
    }
}

impl Index for Subnets {
    fn prefix(cluster: &str) -> Option<KeyPrefix> {
        KeyPrefix::resource(cluster, INTERNAL_GROUP, "subnets").ok()
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        // The control plane gives its own records no other names.
        let Ok(subnet) = key.parts().name.parse::<u64>() else { return Ok(()) };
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
}
