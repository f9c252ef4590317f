//! [`Budgets`] tracks how many more Pods each PodDisruptionBudget of a cluster allows to be evicted.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use quilt_proto::{Key, Record, Revision};
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use serde_json::Value;

use crate::pod::Pod;

#[derive(Clone, Debug)]
pub struct Budget {
    pub revision: Revision,
    selector: Arc<LabelSelector>,
    /// How many more Pods may be evicted.
    allowed: i64,
    /// Names of Pods whose eviction is counted already.
    disrupted: Arc<BTreeSet<String>>,
}

impl Budget {
    fn read(record: &Record) -> Result<Self, serde_json::Error> {
        let value: Value = serde_json::from_slice(&record.value)?;
        let number = |path: &[&str]| field::int(&value, path).unwrap_or_default();
        // Until the status has observed the current spec, no disruption is known to be allowed.
        let is_current = number(&["status", "observedGeneration"]) >= number(&["metadata", "generation"]);
        let disrupted = field::map(&value, &["status", "disruptedPods"]);
        let selector = LabelSelector::from_object(field::get(&value, &["spec", "selector"]));

        Ok(Self {
            revision: Revision::new(record.mod_revision),
            // Validation rejects malformed selectors, so the fallback is not reached.
            selector: Arc::new(selector.unwrap_or_else(|_| LabelSelector::nothing())),
            allowed: if is_current { number(&["status", "disruptionsAllowed"]) } else { 0 },
            disrupted: Arc::new(disrupted.into_iter().flatten().map(|(name, _)| name.clone()).collect()),
        })
    }
}

/// The budgets of each namespace.
#[derive(Clone, Debug, Default)]
pub struct Budgets(HashMap<String, BTreeMap<Key, Budget>>);

impl Budgets {
    /// Adds or replaces a budget from its stored version.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn put(&mut self, key: &Key, record: &Record) -> Result<(), serde_json::Error> {
        let budget = Budget::read(record)?;
        self.0.entry(key.parts().namespace.to_owned()).or_default().insert(key.clone(), budget);
        Ok(())
    }

    pub fn remove(&mut self, key: &Key) {
        let namespace = key.parts().namespace;
        if let Some(budgets) = self.0.get_mut(namespace) {
            budgets.remove(key);
            if budgets.is_empty() {
                self.0.remove(namespace);
            }
        }
    }

    /// The budgets that count an eviction of `pod`.
    pub fn covering<'a>(&'a self, pod: &Pod) -> impl Iterator<Item = (&'a Key, &'a Budget)> {
        let at = pod.key.parts();
        let budgets = self.0.get(at.namespace).into_iter().flatten();
        budgets.filter(move |(_, budget)| {
            let is_counted = budget.disrupted.contains(at.name);
            !is_counted && budget.selector.matches_labels(&pod.labels)
        })
    }

    /// Returns for each of these Pods whether its eviction violates a budget, if the Pods before it are evicted too.
    #[must_use]
    pub fn violated(&self, pods: &[&Pod]) -> Vec<bool> {
        let mut evicted: HashMap<&Key, i64> = HashMap::new();
        let mut violated = Vec::with_capacity(pods.len());
        for pod in pods {
            let mut violates = false;
            for (key, budget) in self.covering(pod) {
                let evicted = evicted.entry(key).or_default();
                *evicted += 1;
                violates |= *evicted > budget.allowed;
            }
            violated.push(violates);
        }
        violated
    }

    /// Counts the eviction of `pod`.
    pub fn spend(&mut self, pod: &Pod) {
        let covering: Vec<Key> = self.covering(pod).map(|(key, _)| key.clone()).collect();
        for key in covering {
            if let Some(budget) = self.0.get_mut(key.parts().namespace).and_then(|budgets| budgets.get_mut(&key)) {
                budget.allowed = (budget.allowed - 1).max(0);
            }
        }
    }
}
