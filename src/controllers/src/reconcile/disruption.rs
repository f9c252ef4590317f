//! [`Budgets`]: counts the control plane's own evictions against PodDisruptionBudgets, like evictions by clients. A
//! budget's status says how many disruptions it allows, and is updated in the transaction that deletes the Pod. So two
//! node drains that were decided on the same state cannot both use the same allowed disruption.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::BTreeMap;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;

use crate::cache::object::{Facts, Object};
use crate::plan::Plan;
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, View};

/// The disruption budgets that the evictions of one plan count against.
pub struct Budgets<'a, 'v> {
    view: &'a View<'v>,
    loaded: BTreeMap<Key, Budget>,
}

struct Budget {
    loaded: Loaded<kind::PodDisruptionBudget>,
    is_changed: bool,
}

impl Budget {
    /// Returns the number of disruptions that are left, or 0 while the status is about an earlier spec.
    fn allowed(&self) -> i64 {
        let is_current = self.loaded.fields().status_observed_generation().unwrap_or_default()
            >= typed::Metadata(&self.loaded.value).generation().unwrap_or_default();
        if is_current { self.loaded.fields().status_disruptions_allowed().unwrap_or_default() } else { 0 }
    }

    fn spend(&mut self, pod: &str, now: Timestamp) {
        let left = self.allowed() - 1;
        super::budget::write_allowed(&mut self.loaded, left, now);
        field::set(&mut self.loaded.value, &["status", "disruptedPods", pod], now.rfc3339());
        self.is_changed = true;
    }
}

impl<'a, 'v> Budgets<'a, 'v> {
    #[must_use]
    pub const fn new(view: &'a View<'v>) -> Self {
        Self { view, loaded: BTreeMap::new() }
    }

    /// Counts the eviction of `pod` against every budget that covers it, if all of them allow it. Returns whether they
    /// allow it.
    ///
    /// # Errors
    /// State could not be read.
    pub fn take(&mut self, pod: &Object, now: Timestamp) -> Result<bool, LoadError> {
        // A Pod that is not ready does not count as healthy in any budget, so it can be evicted freely. The exception
        // is a Pod whose node sends no heartbeats but does not have the `NoExecute` taint for that yet. That Pod may
        // still serve, since a fault of the control plane may be why the heartbeats are missing.
        if !self.view.is_ready(pod) && !super::node::readiness::may_serve(self.view, pod)? {
            return Ok(true);
        }

        let budgets = self.view.cluster.resource("policy", "poddisruptionbudgets", pod.namespace());
        let covers = |budget: &Object| match &budget.facts {
            Facts::Selects(Some(selector)) => selector.matches_labels(&pod.labels),
            _ => false,
        };
        let covering: Vec<&Key> = budgets.filter(|budget| covers(budget)).map(|budget| &budget.key).collect();

        for &key in &covering {
            if !self.loaded.contains_key(key)
                && let Some(loaded) = self.view.load_as::<kind::PodDisruptionBudget>(key)?
            {
                self.loaded.insert(key.clone(), Budget { loaded, is_changed: false });
            }
        }

        let exhausted = covering.iter().find(|key| self.loaded.get(key).is_some_and(|budget| budget.allowed() <= 0));
        if let Some(key) = exhausted {
            tracing::debug!(pod = pod.name(), budget = key.parts().name, "eviction waits for a disruption budget");
            return Ok(false);
        }

        for key in covering {
            if let Some(budget) = self.loaded.get_mut(key) {
                budget.spend(pod.name(), now);
            }
        }
        Ok(true)
    }

    /// Adds the changed budgets to the plan that deletes the Pods.
    pub fn write(self, plan: &mut Plan) {
        for budget in self.loaded.into_values().filter(|budget| budget.is_changed) {
            plan.update(budget.loaded);
        }
    }
}
