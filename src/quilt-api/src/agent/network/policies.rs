//! [`Policies`]: computes what all NetworkPolicies together allow each Pod. To *resolve* a policy is to turn its
//! selectors into address ranges. That happens when a node asks, and again only after something that the policy depends
//! on has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use quilt_api_types::network::{PodPolicy, PolicyRule};
use quilt_kube_api::store::cidr::Ipv4Block;
use quilt_objects::rules::system_objects::dns_address;
use serde_json::Value;

use super::policy::{Candidates, Labels, Namespace, Pod, Policy, RANGES_MAX, Resolved, first_rules};

/// The maximum number of address and port ranges in the rules of all Pods of a node, for each direction (ingress or
/// egress). It is divided equally among the Pods.
const NODE_RANGES_MAX: usize = 400_000;
/// The maximum number of address ranges in the cache of resolved policies. Further policies are resolved for each use.
const CACHED_RANGES_MAX: usize = 4_000_000;

/// The names of the nodes for which [`Policies::for_node`] may have another result than at its last call.
pub(super) type Affected = BTreeSet<String>;

#[derive(Debug, Default)]
pub(super) struct Policies {
    namespaces: BTreeMap<String, Namespace>,
    /// The policies by namespace and name.
    policies: BTreeMap<String, BTreeMap<String, CachedPolicy>>,
    /// The namespaces and names of the Pods of each node.
    nodes: HashMap<String, BTreeSet<(String, String)>>,
}

#[derive(Debug)]
struct CachedPolicy {
    policy: Policy,
    /// Whether a node has got a result that depends on this policy.
    is_used: bool,
    resolved: Option<Resolved>,
}

impl Policies {
    pub(super) fn put_namespace(&mut self, name: &str, namespace: Option<&Value>) -> Affected {
        let labels = namespace.map(Labels::read).unwrap_or_default();
        let known = &mut self.namespaces.entry(name.to_owned()).or_default().labels;
        let is_changed = *known != labels;
        *known = labels;

        self.forget_if_empty(name);
        if is_changed { self.invalidate(|_, _| true) } else { Affected::new() }
    }

    pub(super) fn put_policy(&mut self, namespace: &str, name: &str, policy: Option<&Value>) -> Affected {
        let policies = self.policies.entry(namespace.to_owned()).or_default();
        let old = match policy {
            Some(policy) => policies.insert(
                name.to_owned(),
                CachedPolicy { policy: Policy::read(namespace, policy), is_used: false, resolved: None },
            ),
            None => policies.remove(name),
        };

        let versions = old.iter().chain(policies.get(name));
        let affected =
            versions.flat_map(|cached| restricted_nodes(&cached.policy, self.namespaces.get(namespace))).collect();
        if policies.is_empty() {
            self.policies.remove(namespace);
        }
        affected
    }

    pub(super) fn put_pod(&mut self, namespace: &str, name: &str, pod: Option<&Value>) -> Affected {
        let mut new = pod.and_then(Pod::read);
        if self.namespaces.get(namespace).and_then(|known| known.pods.get(name)) == new.as_ref() {
            return Affected::new();
        }

        let pods = &mut self.namespaces.entry(namespace.to_owned()).or_default().pods;
        if let Some(new) = &mut new {
            // The Pods of one controller, such as a ReplicaSet, are neighbours by name. They mostly have equal labels
            // and ports, so they can share the memory for those.
            let before = pods.range::<str, _>((Bound::Unbounded, Bound::Included(name))).next_back();
            let after = pods.range::<str, _>((Bound::Excluded(name), Bound::Unbounded)).next();
            for (_, neighbour) in before.into_iter().chain(after) {
                new.share(neighbour);
            }
        }

        let old = match &new {
            Some(new) => pods.insert(name.to_owned(), new.clone()),
            None => pods.remove(name),
        };

        let place = (namespace.to_owned(), name.to_owned());
        if let Some(old) = &old
            && let Some(pods) = self.nodes.get_mut(&old.node)
        {
            let was_listed = pods.remove(&place);
            if was_listed && pods.is_empty() {
                self.nodes.remove(&old.node);
            }
        }
        if let Some(new) = &new {
            self.nodes.entry(new.node.clone()).or_default().insert(place);
        }

        let versions = || old.iter().chain(&new);
        let mut affected = self.invalidate(|policy, namespaces| {
            let labels = namespaces.get(namespace).map(|known| &known.labels);
            labels.is_some_and(|labels| versions().any(|pod| policy.depends_on(namespace, labels, pod)))
        });
        affected.extend(versions().map(|pod| pod.node.clone()));
        self.forget_if_empty(namespace);
        affected
    }

    fn forget_if_empty(&mut self, name: &str) {
        if self.namespaces.get(name).is_some_and(|known| known.pods.is_empty() && known.labels == Labels::default()) {
            self.namespaces.remove(name);
        }
    }

    /// Drops the resolved form of each policy that has `is_used` set and for which `is_outdated` is true. Returns the
    /// nodes that this affects.
    fn invalidate(&mut self, is_outdated: impl Fn(&Policy, &BTreeMap<String, Namespace>) -> bool) -> Affected {
        let mut affected = Affected::new();
        for (namespace, policies) in &mut self.policies {
            for CachedPolicy { policy, is_used, resolved } in policies.values_mut() {
                if *is_used && is_outdated(policy, &self.namespaces) {
                    *is_used = false;
                    *resolved = None;
                    affected.extend(restricted_nodes(policy, self.namespaces.get(namespace)));
                }
            }
        }
        affected
    }

    /// Returns the policy of each Pod of `node` that has not ended, by uid. The CIDRs must be the same in every call.
    pub(super) fn for_node(&mut self, node: &str, pod_cidr: &str, service_cidr: &str) -> BTreeMap<String, PodPolicy> {
        let dns = Pod::dns(dns_address(service_cidr));
        let candidates =
            Candidates { namespaces: &self.namespaces, dns: &dns, pod_cidr: Ipv4Block::parse_leniently(pod_cidr) };
        let known = self.policies.values().flat_map(BTreeMap::values).filter_map(|cached| cached.resolved.as_ref());
        let mut cached_ranges: usize = known.map(Resolved::size).sum();

        let Some(places) = self.nodes.get(node) else { return BTreeMap::new() };
        let share = RANGES_MAX.min(NODE_RANGES_MAX / places.len().max(1));

        let mut all = BTreeMap::new();
        for (namespace, name) in places {
            let Some(pod) = self.namespaces.get(namespace).and_then(|known| known.pods.get(name)) else { continue };
            let mut allowed = PodPolicy::default();
            let mut ingress_left = share;
            let mut egress_left = share;

            let policies = self.policies.get_mut(namespace).into_iter().flat_map(BTreeMap::values_mut);
            for cached in policies.filter(|cached| cached.policy.applies_to(pod)) {
                let is_new = cached.resolved.is_none();
                let resolved = cached.resolved.take().unwrap_or_else(|| cached.policy.resolve(&candidates));
                add_rules(&mut allowed.ingress, resolved.ingress_rules_for(pod), &mut ingress_left);
                add_rules(&mut allowed.egress, resolved.egress(), &mut egress_left);
                cached_ranges += if is_new { resolved.size() } else { 0 };
                cached.is_used = true;
                cached.resolved = (!is_new || cached_ranges <= CACHED_RANGES_MAX).then_some(resolved);
            }

            if ingress_left.min(egress_left) == 0 {
                tracing::warn!(
                    namespace,
                    pod = name,
                    most = share,
                    "network policies allow a Pod too many ranges: it gets only the first"
                );
            }
            all.insert(pod.uid.clone(), allowed);
        }

        all
    }
}

/// Returns the nodes of the Pods that a policy of this namespace restricts.
fn restricted_nodes<'a>(policy: &'a Policy, namespace: Option<&'a Namespace>) -> impl Iterator<Item = String> {
    let pods = namespace.into_iter().flat_map(|namespace| namespace.pods.values());
    pods.filter(|pod| policy.applies_to(pod)).map(|pod| pod.node.clone())
}

/// Adds the rules of one policy to a Pod's ingress or egress rules, until the number of ranges in `left` is used up. If
/// `rules` is `None`, the policy does not restrict that direction.
fn add_rules(
    direction: &mut Option<Vec<PolicyRule>>,
    rules: Option<impl Iterator<Item = PolicyRule>>,
    left: &mut usize,
) {
    if let Some(rules) = rules {
        direction.get_or_insert_default().extend(first_rules(rules, left));
    }
}

#[cfg(test)]
mod tests;
