//! [`Charges`]: serializes the plans that *charge* the same ResourceQuota, that is, update the usage in its status. Of
//! several concurrent plans only one could succeed, so the others wait for it. A *plan* is the transaction that one
//! reconcile has decided on, and *work* is a controller with a key to reconcile.

use std::collections::HashMap;
use std::time::Duration;

use quilt_proto::{Key, Revision};
use quilt_raft::{Decision, ProposeError};
use tokio::time::Instant;

use crate::plan::{Plan, Write};
use crate::view::work::Work;

/// A plan that had to wait for another one is made again after this time.
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug, Default)]
pub(super) struct Charges {
    /// The work that is writing each quota, and the revision of that write once it is applied.
    writes: HashMap<Key, (Work, Option<Revision>)>,
}

impl Charges {
    /// Notes which quotas a plan is about to write. Returns when to try again if another plan writes one of them, or has
    /// written it after `reached`, the revision that this plan is based on.
    pub(super) fn begin(&mut self, work: &Work, plan: &Plan, reached: Revision) -> Option<Instant> {
        let quotas = plan.writes.iter().filter_map(|write| match write {
            Write::Update(object) => Some(&object.key),
            _ => None,
        });
        let quotas: Vec<&Key> = quotas.filter(|key| is_quota(key)).collect();
        if quotas.is_empty() {
            return None;
        }

        self.writes.retain(|_, (_, written)| written.is_none_or(|written| written > reached));
        if quotas.iter().any(|key| self.writes.contains_key(*key)) {
            return Some(Instant::now() + PAUSE);
        }

        self.writes.extend(quotas.into_iter().map(|key| (key.clone(), (work.clone(), None))));
        None
    }

    /// Notes the result of a plan's transaction. It has to be called for every plan that was proposed.
    pub(super) fn end(&mut self, work: &Work, result: &Result<Decision, ProposeError>) {
        if self.writes.is_empty() {
            return;
        }

        if let Ok(Decision::Applied { last, .. }) = result {
            let own = self.writes.values_mut().filter(|(writer, written)| writer == work && written.is_none());
            for (_, written) in own {
                *written = Some(*last);
            }
        } else {
            self.writes.retain(|_, (writer, written)| writer != work || written.is_some());
        }
    }
}

fn is_quota(key: &Key) -> bool {
    let parts = key.parts();
    (parts.group, parts.resource) == ("", "resourcequotas")
}

#[cfg(test)]
mod tests {
    use quilt_values::stored::StoredObject;
    use serde_json::json;

    use super::*;
    use crate::view::work::Controller;

    /// A plan waits while another plan writes the same quota, and then until it is based on a revision with that write.
    #[tokio::test]
    async fn one_plan_charges_a_quota_at_a_time() {
        let key = |resource: &str, name: &str| Key::new("c", "", resource, "n", name).expect("valid");
        let work = |name: &str| (Controller::ReplicaSet, key("replicationcontrollers", name));
        let plan = |quota: &str| {
            let mut plan = Plan::nothing();
            plan.update(StoredObject::new(key("resourcequotas", quota), json!({})));
            plan
        };

        let mut charges = Charges::default();
        let at = Revision::new;

        assert!(charges.begin(&work("a"), &plan("q"), at(5)).is_none());
        assert!(charges.begin(&work("b"), &plan("q"), at(5)).is_some());
        assert!(charges.begin(&work("b"), &plan("other"), at(5)).is_none());

        let applied = Ok(Decision::Applied { first: at(7), last: at(8), ranges: Vec::new() });
        charges.end(&work("a"), &applied);
        assert!(charges.begin(&work("c"), &plan("q"), at(7)).is_some());
        assert!(charges.begin(&work("c"), &plan("q"), at(8)).is_none());

        charges.end(&work("c"), &Err(ProposeError::NotApplied));
        assert!(charges.begin(&work("a"), &plan("q"), at(8)).is_none());
    }
}
