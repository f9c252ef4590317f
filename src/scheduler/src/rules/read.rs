//! Parses a Pod's affinity and topology spread constraints into [`Rules`]. Malformed selectors match nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_values::label_selector::{LabelSelector, Requirement, Test};
use quilt_values::labels::Labels;
use quilt_values::node_rules::{Term, Toleration};
use serde::Deserialize;
use serde_json::Value;

use super::{Constraint, Hashed, NodeFilter, Peers, PodTerm, Rules, Scope, Topology};

/// Each spread constraint keeps a copy of the topology keys of the Pod's other constraints, up to this number. Further
/// keys do not affect which nodes it counts.
const OTHER_KEYS_MAX: usize = 16;
/// The length at which a copied key is cut. No label key is this long, so the rest makes no difference.
const KEY_BYTES_MAX: usize = 324;

/// Parses the rules of one Pod. It holds the other fields of that Pod to which the rules refer.
pub(crate) struct RulesReader<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) labels: &'a Labels,
    pub(crate) node_selector: &'a Arc<Labels>,
    pub(crate) node_terms: Option<&'a Arc<[Term]>>,
    pub(crate) tolerations: &'a Arc<[Toleration]>,
}

impl RulesReader<'_> {
    pub(crate) fn rules(&self, raw: RawAffinity, constraints: Vec<RawConstraint>) -> Rules {
        let affinity = raw.pod_affinity.unwrap_or_default();
        let anti_affinity = raw.pod_anti_affinity.unwrap_or_default();
        let terms = |terms: Option<Vec<RawTerm>>| -> Vec<PodTerm> {
            terms.unwrap_or_default().into_iter().map(|term| self.term(term)).collect()
        };

        let attracts = terms(affinity.required);
        let nodes = raw.node_affinity.and_then(|nodes| nodes.preferred).unwrap_or_default();
        Rules {
            affinity: intersect_peers(&attracts),
            anti_affinity: terms(anti_affinity.required),
            preferred: self.weighted(affinity.preferred, 1).chain(self.weighted(anti_affinity.preferred, -1)).collect(),
            attracts,
            spread: self.constraints(constraints),
            nodes: nodes.into_iter().map(|term| (term.weight, term.preference)).collect(),
        }
    }

    /// Parses preferred terms. `sign` is 1 for affinity and -1 for anti-affinity.
    fn weighted(&self, terms: Option<Vec<RawWeighted>>, sign: i64) -> impl Iterator<Item = (i64, PodTerm)> {
        let terms = terms.unwrap_or_default().into_iter();
        terms.map(move |one| (one.weight.saturating_mul(sign), self.term(one.pod_affinity_term)))
    }

    fn term(&self, raw: RawTerm) -> PodTerm {
        let namespace_selector = LabelSelector::from_object(raw.namespace_selector.as_ref());
        let mut namespaces = raw.namespaces.unwrap_or_default();
        if namespaces.is_empty() && raw.namespace_selector.is_none() {
            namespaces.push(self.namespace.to_owned());
        }
        namespaces.sort();
        namespaces.dedup();

        let selector = self.selector(raw.label_selector.as_ref(), raw.match_label_keys, raw.mismatch_label_keys);
        let namespace_selector = namespace_selector.unwrap_or_else(|_| LabelSelector::nothing());
        PodTerm {
            peers: Arc::new(Hashed::new(Peers { scopes: vec![Scope { namespaces, namespace_selector, selector }] })),
            topology: Arc::new(Hashed::new(Topology::by(&raw.topology_key))),
        }
    }

    fn constraints(&self, raw: Vec<RawConstraint>) -> Vec<Constraint> {
        let is_required = |one: &RawConstraint| one.when_unsatisfiable.as_deref() != Some("ScheduleAnyway");
        // A constraint counts only nodes that have the topology keys of all constraints with the same
        // `whenUnsatisfiable`.
        let keys = |required: bool| -> Vec<String> {
            let same = raw.iter().filter(|one| is_required(one) == required);
            let cut = |key: &str| key[..key.floor_char_boundary(KEY_BYTES_MAX)].to_owned();
            same.take(OTHER_KEYS_MAX).map(|one| cut(&one.topology_key)).collect()
        };
        let keys_of = [keys(false), keys(true)];

        // A `NodeFilter` may be large, so it is hashed once for all constraints with the same `nodeAffinityPolicy` and
        // `nodeTaintsPolicy`.
        let mut filters = BTreeMap::new();
        let read = |one: RawConstraint| {
            let required = is_required(&one);
            let [preferred_keys, required_keys] = &keys_of;
            let others = if required { required_keys } else { preferred_keys };
            let honors_affinity = one.node_affinity_policy.as_deref() != Some("Ignore");
            let honors_taints = one.node_taints_policy.as_deref() == Some("Honor");
            let filter = || NodeFilter {
                selector: if honors_affinity { Arc::clone(self.node_selector) } else { Arc::default() },
                terms: if honors_affinity { self.node_terms.cloned() } else { None },
                tolerations: honors_taints.then(|| Arc::clone(self.tolerations)),
            };
            let nodes =
                filters.entry((honors_affinity, honors_taints)).or_insert_with(|| Arc::new(Hashed::new(filter())));

            let topology = Topology {
                also: others.iter().filter(|key| **key != one.topology_key).cloned().collect(),
                key: one.topology_key,
                nodes: Arc::clone(nodes),
            };

            let selector = self.selector(one.label_selector.as_ref(), one.match_label_keys, None);
            let scope = Scope {
                namespaces: vec![self.namespace.to_owned()],
                namespace_selector: LabelSelector::nothing(),
                // Kubernetes counts no Pod for an empty selector.
                selector: if selector.is_everything() { LabelSelector::nothing() } else { selector },
            };

            Constraint {
                max_skew: one.max_skew,
                min_domains: one.min_domains.and_then(|domains| domains.try_into().ok()).unwrap_or(1),
                required,
                on: PodTerm {
                    peers: Arc::new(Hashed::new(Peers { scopes: vec![scope] })),
                    topology: Arc::new(Hashed::new(topology)),
                },
            }
        };
        raw.into_iter().map(read).collect()
    }

    /// Parses a selector, and limits it to Pods that have this Pod's values for the labels in `same` (`matchLabelKeys`)
    /// and other values for those in `differ` (`mismatchLabelKeys`).
    fn selector(
        &self,
        selector: Option<&Value>,
        same: Option<Vec<String>>,
        differ: Option<Vec<String>>,
    ) -> LabelSelector {
        let selector = LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::nothing());
        let requirement = |key: String, test: fn(Vec<String>) -> Test| {
            let value = self.labels.get(&key)?.clone();
            Some(Requirement { key, test: test(vec![value]) })
        };

        let same = same.unwrap_or_default().into_iter().filter_map(|key| requirement(key, Test::In));
        let differ = differ.unwrap_or_default().into_iter().filter_map(|key| requirement(key, Test::NotIn));
        selector.and(same.chain(differ))
    }
}

/// Returns the terms, each changed to select only the Pods that match all of them.
fn intersect_peers(terms: &[PodTerm]) -> Vec<PodTerm> {
    if terms.len() < 2 {
        return terms.to_vec();
    }

    let scopes = terms.iter().flat_map(|term| term.peers.scopes.iter().cloned()).collect();
    let peers = Arc::new(Hashed::new(Peers { scopes }));
    terms.iter().map(|term| PodTerm { peers: Arc::clone(&peers), topology: Arc::clone(&term.topology) }).collect()
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RawAffinity {
    node_affinity: Option<RawNodeAffinity>,
    pod_affinity: Option<RawPodAffinity>,
    pod_anti_affinity: Option<RawPodAffinity>,
}

impl RawAffinity {
    /// Takes out the terms of required node affinity.
    pub(crate) fn required_node_terms(&mut self) -> Option<Vec<Term>> {
        self.node_affinity.as_mut()?.required.take()?.terms
    }
}

#[derive(Deserialize)]
struct RawNodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: Option<RawNodeSelector>,
    #[serde(rename = "preferredDuringSchedulingIgnoredDuringExecution")]
    preferred: Option<Vec<RawPreference>>,
}

#[derive(Deserialize)]
struct RawNodeSelector {
    #[serde(rename = "nodeSelectorTerms")]
    terms: Option<Vec<Term>>,
}

#[derive(Deserialize)]
struct RawPreference {
    #[serde(default)]
    weight: i64,
    #[serde(default)]
    preference: Term,
}

#[derive(Default, Deserialize)]
struct RawPodAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: Option<Vec<RawTerm>>,
    #[serde(rename = "preferredDuringSchedulingIgnoredDuringExecution")]
    preferred: Option<Vec<RawWeighted>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawWeighted {
    #[serde(default)]
    weight: i64,
    #[serde(default)]
    pod_affinity_term: RawTerm,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawTerm {
    label_selector: Option<Value>,
    namespaces: Option<Vec<String>>,
    namespace_selector: Option<Value>,
    #[serde(default)]
    topology_key: String,
    match_label_keys: Option<Vec<String>>,
    mismatch_label_keys: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RawConstraint {
    #[serde(default)]
    max_skew: i64,
    #[serde(default)]
    topology_key: String,
    when_unsatisfiable: Option<String>,
    label_selector: Option<Value>,
    min_domains: Option<i64>,
    node_affinity_policy: Option<String>,
    node_taints_policy: Option<String>,
    match_label_keys: Option<Vec<String>>,
}
