//! [`ScalingHistory`]: the recent recommendations and changes of HorizontalPodAutoscalers, in the leader's memory. As
//! in Kubernetes, a new leader has no history, and takes the present number of replicas as the first recommendation.
//!
//! A reconcile may be repeated or rejected, so it changes only a copy of its autoscaler's history. Its *plan* (the
//! transaction that it returns) carries that copy as a [`HistoryChange`], which replaces the history once the plan has
//! been carried out.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use quilt_proto::Key;
use quilt_values::label_selector::LabelSelector;

use crate::memory::adapters::{Adapters, MetricReader};

/// The history is kept this long, which is longer than any stabilization window or period of a policy.
const KEPT_MS: u64 = 3_600_000;

#[derive(Default)]
pub struct ScalingHistory {
    /// The histories, by the key of their autoscaler.
    histories: Mutex<HashMap<Key, History>>,
    pub(crate) adapters: Adapters,
}

/// The history of one autoscaler. Times are cluster time, the clock that leaders stamp on log entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// When each number of replicas was last recommended.
    recommended: BTreeMap<i64, u64>,
    /// How many replicas were added at what time, negative if they were removed.
    changes: Vec<(u64, i64)>,
    /// When the last *evaluation* (one attempt to read all of the autoscaler's metrics) has ended, and the autoscaler's
    /// spec at that time, as text.
    pub(crate) evaluated: Option<(u64, String)>,
    /// Since when an evaluation has been waiting for an *adapter* (a server of custom or external metrics), and for
    /// which spec.
    pub(crate) waiting: Option<(u64, String)>,
    /// When the last evaluation gave up waiting for an adapter, if it did.
    pub(crate) timed_out_ms: Option<u64>,
    /// The replicas of the target at the last evaluation, unless the autoscaler has changed them since.
    pub(crate) replicas: Option<i64>,
    /// When the number in `replicas` was first seen.
    pub(crate) scaled_ms: u64,
    /// The selector of the target's Pods.
    pub(crate) selector: Option<LabelSelector>,
}

#[derive(Clone, Debug)]
pub(crate) enum HistoryChange {
    Replace(Key, Box<History>),
    /// The autoscaler was deleted.
    Forget(Key),
}

impl ScalingHistory {
    pub(crate) fn new(reader: Option<MetricReader>) -> Self {
        Self { histories: Mutex::default(), adapters: Adapters::new(reader) }
    }

    /// Returns a copy of an autoscaler's history, without the entries that are too old to matter.
    pub(crate) fn copy_history(&self, key: &Key, now_ms: u64) -> History {
        let mut history = self.histories.lock().get(key).cloned().unwrap_or_default();

        let oldest = now_ms.saturating_sub(KEPT_MS);
        history.changes.retain(|(at, _)| *at >= oldest);
        history.recommended.retain(|_, at| *at >= oldest);
        history
    }

    /// Returns the other autoscalers in the namespace of `own` whose selectors `matches` accepts.
    pub(crate) fn find_rivals(&self, own: &Key, matches: impl Fn(&LabelSelector) -> bool) -> Vec<Key> {
        let all = self.histories.lock();
        let others = all.iter().filter(|(key, _)| *key != own && key.parts().namespace == own.parts().namespace);
        let rivals = others.filter(|(_, history)| history.selector.as_ref().is_some_and(&matches));
        rivals.map(|(key, _)| key.clone()).collect()
    }

    /// Whether the cluster has an autoscaler besides `own`.
    pub(crate) fn has_others(&self, own: &Key) -> bool {
        self.histories.lock().keys().any(|key| key != own)
    }

    /// Applies the change of a plan that has been carried out.
    pub(crate) fn apply_change(&self, change: Option<HistoryChange>) {
        match change {
            Some(HistoryChange::Replace(key, history)) => self.histories.lock().insert(key, *history),
            Some(HistoryChange::Forget(key)) => self.histories.lock().remove(&key),
            None => None,
        };
    }
}

impl History {
    /// Notes the present number of replicas. Without earlier recommendations, that number counts as a recommendation.
    pub(crate) fn note_replicas(&mut self, replicas: i64, now_ms: u64) {
        if self.replicas != Some(replicas) {
            self.replicas = Some(replicas);
            self.scaled_ms = now_ms;
        }

        if self.recommended.is_empty() {
            self.note_recommendation(replicas, now_ms);
        }
    }

    pub(crate) fn note_recommendation(&mut self, replicas: i64, now_ms: u64) {
        self.recommended.insert(replicas, now_ms);
    }

    pub(crate) fn note_change(&mut self, added: i64, now_ms: u64) {
        self.changes.push((now_ms, added));
    }

    /// Returns the numbers of replicas that were recommended in the last `secs`.
    pub(crate) fn list_recommendations(&self, secs: i64, now_ms: u64) -> impl Iterator<Item = i64> {
        self.recommended.iter().filter(move |(_, at)| is_within(**at, secs, now_ms)).map(|(replicas, _)| *replicas)
    }

    /// Returns how many replicas were added in the last `secs`, less those that were removed.
    pub(crate) fn sum_changes(&self, secs: i64, now_ms: u64) -> i64 {
        self.changes.iter().filter(|(at, _)| is_within(*at, secs, now_ms)).map(|(_, added)| added).sum()
    }
}

fn is_within(at_ms: u64, secs: i64, now_ms: u64) -> bool {
    now_ms.saturating_sub(at_ms) < u64::try_from(secs).unwrap_or_default().saturating_mul(1000)
}
