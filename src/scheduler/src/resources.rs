//! [`Resources`]: amounts by resource name, as integers. CPU is in thousandths, everything else in its unit.

use std::collections::BTreeMap;

use quilt_objects::quantity::Quantity;
use serde_json::Value;

pub const PODS: &str = "pods";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources(BTreeMap<String, i64>);

/// What scores count for Pods: also those that request nothing use something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// In thousandths.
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
    /// Reads a map of quantities. Malformed ones, which validation does not let in, count as 0.
    #[must_use]
    pub fn read(map: &BTreeMap<String, Value>) -> Self {
        let amount = |name: &str, value: &Value| {
            let quantity = Quantity::from_value(value).unwrap_or(Quantity::ZERO);
            if name == "cpu" { quantity.milli_value() } else { quantity.value() }
        };
        Self(map.iter().map(|(name, value)| (name.clone(), amount(name, value))).collect())
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<i64> {
        self.0.get(name).copied()
    }

    pub fn set(&mut self, name: &str, amount: i64) {
        self.0.insert(name.to_owned(), amount);
    }

    /// Takes over all amounts of `other`.
    pub fn put_all(&mut self, other: &Self) {
        self.0.extend(other.0.iter().map(|(name, amount)| (name.clone(), *amount)));
    }

    /// Keeps the resources whose names pass.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| keep(name));
    }

    /// All amounts above zero.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.0.iter().filter(|(_, amount)| **amount > 0).map(|(name, amount)| (name.as_str(), *amount))
    }

    pub fn add(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let sum = self.0.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    pub fn subtract(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let sum = self.0.entry(name.clone()).or_default();
            *sum = sum.saturating_sub(*amount);
        }
    }

    /// Raises each amount to that in `other`, if that is larger.
    pub fn at_least(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let known = self.0.entry(name.clone()).or_default();
            *known = (*known).max(*amount);
        }
    }
}
