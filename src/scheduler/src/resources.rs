//! [`Resources`] holds amounts of resources as integers, keyed by resource name. CPU is in thousandths; every other
//! resource is in its own unit.

use std::collections::BTreeMap;

use quilt_values::quantity::Quantity;
use serde_json::Value;

pub const PODS: &str = "pods";

/// The resources that every decision reads of every node.
const COMMON: [&str; 3] = ["cpu", "memory", PODS];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// The amounts of the [`COMMON`] resources, in that order.
    common: [Option<i64>; COMMON.len()],
    others: BTreeMap<String, i64>,
}

/// The CPU and memory that the scoring of nodes counts for Pods. It equals their requests, except that a container
/// without a request counts with a default amount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Thousandths of a CPU.
    pub cpu: i64,
    pub memory: i64,
}

impl Footprint {
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self { cpu: self.cpu.saturating_add(other.cpu), memory: self.memory.saturating_add(other.memory) }
    }

    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self { cpu: self.cpu.saturating_sub(other.cpu), memory: self.memory.saturating_sub(other.memory) }
    }
}

impl Resources {
    /// Reads a map of quantities. A malformed quantity, which validation rejects, counts as 0.
    #[must_use]
    pub fn read(map: &BTreeMap<String, Value>) -> Self {
        let amount = |name: &str, value: &Value| {
            let quantity = Quantity::from_value(value).unwrap_or(Quantity::ZERO);
            if name == "cpu" { quantity.milli_value() } else { quantity.value() }
        };

        let mut resources = Self::default();
        for (name, value) in map {
            resources.set(name, amount(name, value));
        }
        resources
    }

    #[inline]
    #[must_use]
    pub fn get(&self, name: &str) -> Option<i64> {
        match COMMON.iter().zip(self.common).find(|(common, _)| **common == name) {
            Some((_, amount)) => amount,
            None => self.others.get(name).copied(),
        }
    }

    pub fn set(&mut self, name: &str, amount: i64) {
        match COMMON.iter().zip(&mut self.common).find(|(common, _)| **common == name) {
            Some((_, known)) => *known = Some(amount),
            None => drop(self.others.insert(name.to_owned(), amount)),
        }
    }

    /// Sets every resource that `other` has to its amount there.
    pub fn put_all(&mut self, other: &Self) {
        self.combine(other, |_, amount| amount);
    }

    /// Keeps only the resources for whose names `keep` returns true.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        for (name, amount) in COMMON.iter().zip(&mut self.common) {
            if amount.is_some() && !keep(name) {
                *amount = None;
            }
        }
        self.others.retain(|name, _| keep(name));
    }

    fn all(&self) -> impl Iterator<Item = (&str, i64)> {
        let common = COMMON.into_iter().zip(self.common).filter_map(|(name, amount)| Some((name, amount?)));
        common.chain(self.others.iter().map(|(name, amount)| (name.as_str(), *amount)))
    }

    /// All amounts above zero.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.all().filter(|(_, amount)| *amount > 0)
    }

    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, i64::saturating_sub);
    }

    /// Raises each amount to that in `other`, if that is larger.
    pub fn at_least(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    /// Combines each amount of `other` with the amount here, which counts as 0 if it is absent.
    fn combine(&mut self, other: &Self, combine: impl Fn(i64, i64) -> i64) {
        for (name, amount) in other.all() {
            let combined = combine(self.get(name).unwrap_or_default(), amount);
            self.set(name, combined);
        }
    }
}
