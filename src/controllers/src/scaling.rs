//! [`ScalingHistory`]: what autoscalers have recommended and done, in the leader's memory. As in upstream, a new leader
//! starts with the present number of replicas.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use quilt_proto::Key;
use quilt_values::label_selector::LabelSelector;

use crate::adapters::{Adapters, MetricReader};

/// Longer than any stabilization window or period of a policy.
const KEPT_MS: u64 = 3_600_000;

#[derive(Default)]
pub struct ScalingHistory {
    /// By the key of the autoscaler. Times are cluster time.
    histories: Mutex<HashMap<Key, History>>,
    pub(crate) adapters: Adapters,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// When each number of replicas was last recommended.
    recommended: BTreeMap<i64, u64>,
    /// How many replicas were added at what time, negative if they were removed.
    changes: Vec<(u64, i64)>,
    /// A change that was planned: the replicas before and after it. It counts once the replicas have changed.
    planned: Option<(u64, i64, i64)>,
    /// When the metrics were last looked at, and for which spec.
    evaluated: Option<(u64, String)>,
    /// Of the Pods of its target.
    selector: Option<LabelSelector>,
}

impl ScalingHistory {
    pub(crate) fn new(reader: Option<MetricReader>) -> Self {
        Self { histories: Mutex::default(), adapters: Adapters::new(reader) }
    }

    /// Has an autoscaler look at its metrics again without waiting for its interval.
    pub(crate) fn repeat(&self, key: &Key) {
        self.histories.lock().entry(key.clone()).or_default().evaluated = None;
    }

    pub(crate) fn select(&self, key: &Key, selector: Option<LabelSelector>) {
        self.histories.lock().entry(key.clone()).or_default().selector = selector;
    }

    /// The autoscalers of a namespace whose selectors `matches` accepts, as `namespace/name` and in order.
    pub(crate) fn selecting(&self, namespace: &str, matches: impl Fn(&LabelSelector) -> bool) -> Vec<String> {
        let all = self.histories.lock();
        let found = all
            .iter()
            .filter(|(key, own)| key.parts().namespace == namespace && own.selector.as_ref().is_some_and(&matches));
        let mut names: Vec<String> = found.map(|(key, _)| format!("{namespace}/{}", key.parts().name)).collect();
        names.sort();
        names
    }

    /// How long an autoscaler with this spec has to wait until `interval_ms` have passed since it last looked at its
    /// metrics. If that is over, it looks at them now.
    pub(crate) fn wait_ms(&self, key: &Key, spec: &str, interval_ms: u64, now_ms: u64) -> Option<u64> {
        let mut all = self.histories.lock();
        let evaluated = &mut all.entry(key.clone()).or_default().evaluated;
        if let Some((at, known)) = evaluated
            && known == spec
            && now_ms < *at + interval_ms
        {
            return Some(*at + interval_ms - now_ms);
        }
        *evaluated = Some((now_ms, spec.to_owned()));
        None
    }

    /// The history of an autoscaler whose target has `replicas` now.
    pub(crate) fn of(&self, key: &Key, replicas: i64, now_ms: u64) -> History {
        let mut all = self.histories.lock();
        let history = all.entry(key.clone()).or_default();
        if history.recommended.is_empty() {
            history.recommended.insert(replicas, now_ms);
        }
        if let Some((at, before, after)) = history.planned.take()
            && after == replicas
        {
            history.changes.push((at, after - before));
        }
        let oldest = now_ms.saturating_sub(KEPT_MS);
        history.changes.retain(|(at, _)| *at >= oldest);
        history.recommended.retain(|_, at| *at >= oldest);
        history.clone()
    }

    pub(crate) fn recommend(&self, key: &Key, replicas: i64, now_ms: u64) {
        self.histories.lock().entry(key.clone()).or_default().recommended.insert(replicas, now_ms);
    }

    /// Records that `before` replicas are to become `after`.
    pub(crate) fn plan(&self, key: &Key, before: i64, after: i64, now_ms: u64) {
        self.histories.lock().entry(key.clone()).or_default().planned = Some((now_ms, before, after));
    }

    /// Forgets an autoscaler that was deleted.
    pub(crate) fn forget(&self, key: &Key) {
        self.histories.lock().remove(key);
    }
}

impl History {
    /// The numbers of replicas that were recommended since `after_ms`.
    pub(crate) fn recommended_since(&self, after_ms: u64) -> impl Iterator<Item = i64> {
        self.recommended.iter().filter(move |(_, at)| **at >= after_ms).map(|(replicas, _)| *replicas)
    }

    /// How many replicas were added since `after_ms`, and how many were removed.
    pub(crate) fn changed_since(&self, after_ms: u64) -> (i64, i64) {
        let changes = self.changes.iter().filter(|(at, _)| *at > after_ms).map(|(_, change)| *change);
        changes.fold((0, 0), |(added, removed), change| (added + change.max(0), removed + (-change).max(0)))
    }
}
