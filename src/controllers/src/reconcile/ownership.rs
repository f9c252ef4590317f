//! [`Claimant`]: decides which Pods belong to a StatefulSet, a DaemonSet or a Job, adopts matching orphans, and
//! releases Pods that no longer match. Unlike ReplicaSets, these kinds also adopt Pods that have ended.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::sync::Arc;

use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use serde_json::Value;

use crate::cache::object::Object;
use crate::plan::Plan;
use crate::plan::deletion::remove_finalizer;
use crate::typed;
use crate::view::{LoadError, View};

const OWNERS: [&str; 2] = ["metadata", "ownerReferences"];
const FINALIZERS: [&str; 2] = ["metadata", "finalizers"];

pub(super) struct Claimant<'a> {
    pub(super) object: &'a Object,
    /// The owner reference to `object`.
    pub(super) reference: &'a Value,
    pub(super) selector: &'a LabelSelector,
    /// The finalizer that is added and removed together with the owner reference.
    pub(super) finalizer: Option<&'static str>,
}

impl Claimant<'_> {
    /// Returns the Pods that the claimant owns and selects. `may_own` is a condition besides the selector.
    ///
    /// Returns `None` if Pods have to be adopted or released first. The plan then does that, and their changes cause
    /// another reconcile.
    pub(super) fn claim_pods(
        &self,
        plan: &mut Plan,
        view: &View<'_>,
        may_own: impl Fn(&Object) -> bool,
    ) -> Result<Option<Vec<Arc<Object>>>, LoadError> {
        let namespace = self.object.namespace();
        let owned = view.cluster.pods_of(&self.object.uid).filter(|pod| pod.namespace() == namespace);
        let (claimed, mut changing): (Vec<_>, Vec<_>) =
            owned.cloned().partition(|pod| self.selector.matches_labels(&pod.labels) && may_own(pod));

        let matching = view.cluster.pods_matching(namespace, self.selector).into_iter();
        changing.extend(
            matching.filter(|pod| pod.controller().is_none() && pod.deletion.is_none() && may_own(pod)).cloned(),
        );
        if changing.is_empty() || self.object.deletion.is_some() {
            return Ok(Some(claimed));
        }

        for pod in changing {
            if plan.is_full() {
                break;
            }
            let Some(mut loaded) = view.load_if_current(&pod)? else { continue };

            field::retain(&mut loaded.value, &OWNERS, |owner| typed::OwnerReference(owner).uid() != self.object.uid);
            if pod.controller().is_none() {
                field::push(&mut loaded.value, &OWNERS, self.reference.clone());
            }
            match self.finalizer {
                Some(finalizer) if pod.controller().is_some() => {
                    remove_finalizer(plan, view.cluster, loaded, finalizer);
                }
                Some(finalizer) if pod.finalizers.iter().all(|held| held != finalizer) => {
                    field::push(&mut loaded.value, &FINALIZERS, finalizer);
                    plan.update(loaded);
                }
                _ => plan.update(loaded),
            }
        }

        plan.rely_on(&self.object.key, self.object.revision);
        Ok(None)
    }
}
