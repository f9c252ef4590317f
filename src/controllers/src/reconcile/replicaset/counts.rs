//! [`Counts`]: the numbers in the status of a ReplicaSet. They are kept between reconciles, and updated for each
//! changed Pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::cache::object::{Labels, Object, Phase};
use crate::cache::tally::{Tally, add};
use crate::plan::Plan;
use crate::typed::{self, WholeObject};
use crate::view::View;

/// A failed Pod delays new ones only for this long after its creation.
const FAILURE_WINDOW_SECS: u64 = 3_600;
/// The number of recent failed Pods per missing Pod that cause no backoff. With each further failure per missing Pod,
/// the backoff doubles, from 1 to 256 seconds.
const FREE_FAILURES: usize = 2;
const DOUBLINGS_MAX: usize = 8;

pub(super) struct Counts {
    uid: String,
    selector: LabelSelector,
    template: Labels,
    /// The number of the set's own Pods that match its selector, and are neither being deleted nor finished.
    pub(super) active: usize,
    /// The number of active Pods that have all labels of the template.
    labelled: usize,
    ready: usize,
    /// The number of the set's own Pods that match its selector, are being deleted, and have not finished.
    pub(super) terminating: usize,
    /// The number of Pods that have become ready at each time.
    ready_since: BTreeMap<Timestamp, usize>,
    /// The number of failed Pods that were created at each time.
    failed: BTreeMap<Timestamp, usize>,
    /// The number of Pods to adopt or to release.
    pub(super) strays: usize,
    /// The labels that were last compared with the template's, and whether they included all of those. This saves
    /// repeating the comparison: the Pods of a set mostly share one map of labels, which may have thousands of entries.
    compared: Option<(Arc<Labels>, bool)>,
}

impl Counts {
    /// Takes the counts that the set's last reconcile has left in the cache, or counts its Pods anew.
    pub(super) fn take(
        view: &View<'_>,
        object: &Object,
        set: typed::AnyReplicaSet<'_>,
        selector: &LabelSelector,
    ) -> Box<Self> {
        let labels = set.template_labels().into_iter().flatten();
        let template: Labels =
            labels.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect();

        if let Some(kept) = view.cluster.tallies.take::<Self>(&object.key)
            && (&*kept.uid, &kept.selector, &kept.template) == (&*object.uid, selector, &template)
        {
            return kept;
        }

        let mut counts = Box::new(Self {
            uid: String::from(&*object.uid),
            selector: selector.clone(),
            template,
            active: 0,
            labelled: 0,
            ready: 0,
            terminating: 0,
            ready_since: BTreeMap::new(),
            failed: BTreeMap::new(),
            strays: 0,
            compared: None,
        });

        let matching = view.cluster.pods_matching(object.namespace(), selector);
        let orphans = matching.into_iter().filter(|pod| pod.controller().is_none());
        let own = view.cluster.pods_of(&object.uid).filter(|pod| pod.namespace() == object.namespace());
        for pod in own.chain(orphans) {
            counts.note(pod, view.is_ready(pod), 1);
        }
        counts
    }

    /// Counts an active Pod of the set.
    fn count(&mut self, pod: &Object, is_ready: bool, by: isize) {
        add(&mut self.active, by);

        if !self.compared.as_ref().is_some_and(|(labels, _)| Arc::ptr_eq(labels, &pod.labels)) {
            let has_all = self.template.iter().all(|(name, value)| pod.labels.get(name) == Some(value));
            self.compared = Some((Arc::clone(&pod.labels), has_all));
        }
        if matches!(self.compared, Some((_, true))) {
            add(&mut self.labelled, by);
        }

        if is_ready {
            add(&mut self.ready, by);
            let since = pod.pod().and_then(|facts| facts.ready_since).unwrap_or_default();
            count_at(&mut self.ready_since, since, by);
        }
    }

    /// Returns when the `missing` Pods may be created, if that is after `now`. Without this backoff, a node that
    /// rejects each Pod at once would make the set create Pods without a pause.
    pub(super) fn find_end_of_backoff(&self, missing: usize, now: Timestamp) -> Option<Timestamp> {
        if missing == 0 {
            return None;
        }

        let (newest, _) = self.failed.last_key_value()?;
        // There is no backoff if a Pod has become ready since the last failed one was created, because that shows that
        // new Pods can run.
        if self.ready_since.last_key_value().is_some_and(|(ready, _)| ready > newest) {
            return None;
        }

        let recent = self.failed.iter().rev().take_while(|(created, _)| created.plus_secs(FAILURE_WINDOW_SECS) > now);
        let rounds = recent.map(|(_, count)| count).sum::<usize>() / missing;
        let doublings = rounds.checked_sub(FREE_FAILURES + 1)?.min(DOUBLINGS_MAX);
        Some(newest.plus_secs(1 << doublings)).filter(|end| *end > now)
    }

    pub(super) fn status(&self, set: typed::AnyReplicaSet<'_>, now: Timestamp, plan: &mut Plan) -> Value {
        let wait = u64::try_from(set.min_ready_seconds().unwrap_or_default()).unwrap_or_default();
        let mut available = self.ready;
        let newest_first = self.ready_since.iter().rev();
        for (since, count) in newest_first.take_while(|(since, _)| wait > 0 && since.plus_secs(wait) > now) {
            available = available.saturating_sub(*count);
            plan.requeue(since.plus_secs(wait));
        }

        let mut status = json!({ "replicas": self.active });
        let counts =
            [("fullyLabeledReplicas", self.labelled), ("readyReplicas", self.ready), ("availableReplicas", available)];
        for (name, count) in counts {
            if count > 0 {
                field::set(&mut status, &[name], json!(count));
            }
        }

        let generation = typed::Metadata(set.json()).generation_json().cloned();
        field::set_or_remove(&mut status, &["observedGeneration"], generation);
        field::keep(&mut status, set.status(), &["conditions"]);
        status
    }
}

impl Tally for Counts {
    fn note(&mut self, pod: &Object, is_ready: bool, by: isize) {
        let is_stray = match pod.controller() {
            Some(owner) if owner.uid != self.uid => false,
            Some(_) if self.selector.matches_labels(&pod.labels) => {
                if pod.is_active_pod() {
                    self.count(pod, is_ready, by);
                } else if pod.deletion.is_none() && pod.pod().is_some_and(|facts| facts.phase == Phase::Failed) {
                    count_at(&mut self.failed, pod.created, by);
                } else if pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded) {
                    add(&mut self.terminating, by);
                }
                false
            }
            Some(_) => pod.is_active_pod(),
            None => pod.is_active_pod() && self.selector.matches_labels(&pod.labels),
        };
        if is_stray {
            add(&mut self.strays, by);
        }
    }
}

fn count_at(counts: &mut BTreeMap<Timestamp, usize>, time: Timestamp, by: isize) {
    let count = counts.entry(time).or_default();
    add(count, by);
    if *count == 0 {
        counts.remove(&time);
    }
}

/// Returns the number of Pods that a set controls, and that are neither being deleted nor finished.
pub(in crate::reconcile) fn active_pods(view: &View<'_>, set: &Object) -> usize {
    let exact = |counts: &Counts| (*counts.uid == *set.uid && counts.strays == 0).then_some(counts.active);
    let kept = view.cluster.tallies.read(&set.key, exact).flatten();
    kept.unwrap_or_else(|| {
        view.cluster.pods_of(&set.uid).filter(|pod| pod.is_active_pod() && pod.namespace() == set.namespace()).count()
    })
}
