//! Keeps the rules of an aggregated `ClusterRole`: all rules of the `ClusterRoles` that its selectors match.

use std::collections::HashSet;

use quilt_objects::apply;
use quilt_objects::views::select::stored::has_labels;
use quilt_proto::{Key, KeyPrefix};
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::cache::markers::{CLUSTER_ROLES, RBAC_GROUP};
use crate::cache::object::{Facts, Labels};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::kind;
use crate::view::{LoadError, View, parse_as};

/// The label of the default roles. Most of them have no other label, and such roles are not in the controllers' cache.
const DEFAULT_LABEL: (&str, &str) = ("kubernetes.io/bootstrapping", "rbac-defaults");

/// The number of roles that are read at a time.
const PAGE: u32 = 100;
/// The limit on the total size of the selected roles, because the aggregated role must fit into one transaction.
const BYTES_MAX: usize = 768 << 10;

/// Whether the controllers' cache holds a role with these labels and `facts` (the cached fields besides the metadata).
///
/// The cache needs a role's labels to find out which aggregated roles change with that role.
pub(crate) fn is_cached(labels: &Labels, facts: &Facts) -> bool {
    matches!(facts, Facts::Gathers(_)) || labels.iter().any(|(label, _)| label != DEFAULT_LABEL.0)
}

/// Whether an aggregated role with these selectors may gather the rules of a role that is not cached.
pub(crate) fn matches_uncached(selectors: &[LabelSelector]) -> bool {
    let default = Labels::from_iter([(DEFAULT_LABEL.0.to_owned(), DEFAULT_LABEL.1.to_owned())]);
    selectors.iter().any(|selector| selector.matches_labels(&default) || selector.matches_labels(&Labels::default()))
}

pub fn reconcile(view: &View<'_>, key: &Key, now: Timestamp) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(role) = view.cluster.get(key) else { return Ok(plan) };
    let Facts::Gathers(selectors) = &role.facts else { return Ok(plan) };
    let Some(mut loaded) = view.load_current_as::<kind::ClusterRole>(role)? else { return Ok(plan) };

    let Some(rules) = gather_rules(view, key, selectors)? else {
        tracing::warn!(?key, "the rules that an aggregated role gathers are too many; it stays as it is");
        let role = ObjectReference::from_object("rbac.authorization.k8s.io/v1", "ClusterRole", &loaded.value);
        let message = format!("the selected roles have more than {} KiB together; select fewer", BYTES_MAX >> 10);
        plan.record_event(role, EventType::Warning, "FailedAggregation", message);
        return Ok(plan);
    };

    // This controller has to be the field manager of `rules`. Earlier releases of quiltd left that field to the manager
    // that had applied the role, so take it over even if the rules are unchanged.
    let is_unowned = !rules.is_empty() && apply::lacks_owner_of_rules(&loaded.value);
    if is_unowned || loaded.fields().rules() != rules {
        field::set(&mut loaded.value, &["rules"], rules);
        apply::own_rules(&mut loaded.value, &now.rfc3339());
        plan.update(loaded);
    }

    Ok(plan)
}

/// Returns the rules for the role at `key`, each once, ordered by selector and then by the name of the selected role.
/// `None` if the selected roles exceed `BYTES_MAX` together.
fn gather_rules(view: &View<'_>, key: &Key, selectors: &[LabelSelector]) -> Result<Option<Vec<Value>>, LoadError> {
    let Ok(prefix) = KeyPrefix::resource(view.cluster.id(), RBAC_GROUP, CLUSTER_ROLES) else {
        return Ok(Some(Vec::new()));
    };

    let mut found: Vec<Vec<Value>> = vec![Vec::new(); selectors.len()];
    let mut after = None;
    let mut bytes = 0;
    loop {
        let page = view.source.page(&prefix, after.as_ref(), PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());

        let may_match = |stored| selectors.iter().any(|selector| has_labels(selector, stored) != Some(false));
        for (other, record) in page.iter().filter(|(other, record)| other != key && may_match(&record.value)) {
            let role = parse_as::<kind::ClusterRole>(other, record)?;
            for (selector, rules) in selectors.iter().zip(&mut found) {
                if selector.matches_object(&role.value) {
                    bytes += record.value.len();
                    if bytes > BYTES_MAX {
                        return Ok(None);
                    }
                    rules.extend_from_slice(role.fields().rules());
                }
            }
        }
    }

    let mut known = HashSet::new();
    Ok(Some(found.iter().flatten().filter(|rule| known.insert(*rule)).cloned().collect()))
}
