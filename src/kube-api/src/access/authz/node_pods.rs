//! [`NodePods`]: an index of the Secrets, ConfigMaps, claims and service accounts that the Pods of each node refer to,
//! so that a kubelet can read these objects and no others.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::ReadError;
use quilt_values::field;
use quilt_values::well_known::MIRROR;
use serde_json::Value;

use crate::store::index::Index;
use crate::store::{PODS, corrupt};

/// The path of the field of a Pod that names the ResourceClaims made for it from templates. Kubelets do not write this
/// field.
pub(crate) const CLAIM_STATUSES: [&str; 2] = ["status", "resourceClaimStatuses"];

/// A kind of object that Pods refer to by name, in their own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Referred {
    Secret,
    ConfigMap,
    PersistentVolumeClaim,
    ServiceAccount,
    ResourceClaim,
}

pub(crate) type References = BTreeSet<(Referred, String)>;

#[derive(Debug, Default)]
pub(crate) struct NodePods {
    nodes: HashMap<Arc<str>, HashMap<Arc<Key>, SortedReferences>>,
    node_of: HashMap<Arc<Key>, Arc<str>>,
    /// The references of the Pod that was indexed last. Pods of the same ReplicaSet or Job are mostly indexed one after
    /// another and have equal references, so they can share this allocation.
    recent: SortedReferences,
}

/// [`References`] as a sorted slice, which takes a fraction of the memory.
type SortedReferences = Arc<[(Referred, String)]>;

impl NodePods {
    fn pods(&self, node: &str) -> impl Iterator<Item = (&Arc<Key>, &SortedReferences)> {
        self.nodes.get(node).into_iter().flatten()
    }

    pub(crate) fn has_pod(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.pods(node).any(|(key, _)| key.parts().namespace == namespace && key.parts().name == name)
    }

    pub(crate) fn refers(&self, node: &str, namespace: &str, what: Referred, name: &str) -> bool {
        let wanted = (what, name.to_owned());
        self.pods(node)
            .any(|(key, references)| key.parts().namespace == namespace && references.binary_search(&wanted).is_ok())
    }

    /// Returns the namespace and name of each PersistentVolumeClaim that the Pods of a node refer to.
    pub(crate) fn claims(&self, node: &str) -> Vec<(String, String)> {
        let mut claims = Vec::new();
        for (key, references) in self.pods(node) {
            let namespace = key.parts().namespace;
            for (what, name) in references.iter() {
                if *what == Referred::PersistentVolumeClaim {
                    claims.push((namespace.to_owned(), name.clone()));
                }
            }
        }

        claims
    }
}

impl Index for NodePods {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        PODS.prefix(cluster)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let mut before = None;
        if let Some(node) = self.node_of.remove(&key)
            && let Some(pods) = self.nodes.get_mut(&node)
        {
            before = pods.remove(&key);
            if pods.is_empty() {
                self.nodes.remove(&node);
            }
        }

        let Some(record) = record else { return Ok(()) };
        let pod: Value = quilt_values::stored_json::parse(&record.value).map_err(|error| corrupt(&key, &error))?;
        let node = field::text_or_empty(&pod, &["spec", "nodeName"]);
        if !node.is_empty() {
            let found: SortedReferences = references(&pod).into_iter().collect();
            if found != self.recent {
                self.recent = before.filter(|before| *before == found).unwrap_or(found);
            }

            let node = self.nodes.get_key_value(node).map_or_else(|| node.into(), |(known, _)| Arc::clone(known));
            let key = Arc::new(key);
            self.nodes.entry(Arc::clone(&node)).or_default().insert(Arc::clone(&key), Arc::clone(&self.recent));
            self.node_of.insert(key, node);
        }
        Ok(())
    }
}

/// Returns the objects that a Pod refers to. A mirror Pod refers to nothing: its kubelet writes it, and could name
/// whatever it wants to read.
pub(crate) fn references(pod: &Value) -> References {
    let mut found = References::new();
    if field::get(pod, &["metadata", "annotations", MIRROR]).is_some() {
        return found;
    }

    if let Some(account) = field::text(pod, &["spec", "serviceAccountName"]) {
        found.insert((Referred::ServiceAccount, account.to_owned()));
    }

    let name = field::text_or_empty(pod, &["metadata", "name"]);
    for volume in field::items(pod, &["spec", "volumes"]).iter().filter(|it| field::get(it, &["ephemeral"]).is_some()) {
        let claim = format!("{name}-{}", field::text_or_empty(volume, &["name"]));
        found.insert((Referred::PersistentVolumeClaim, claim));
    }

    // Read only this field of the status. The kubelet itself writes the other fields, and could name any object there.
    for claim in field::items(pod, &CLAIM_STATUSES) {
        if let Some(name) = field::text(claim, &["resourceClaimName"]) {
            found.insert((Referred::ResourceClaim, name.to_owned()));
        }
    }

    if let Some(spec) = field::get(pod, &["spec"]) {
        collect_references(spec, &mut found);
    }

    found
}

/// Collects references by the names of their fields, which are the same in all kinds of containers and volumes.
fn collect_references(value: &Value, found: &mut References) {
    let fields = match value {
        Value::Array(items) => {
            for item in items {
                collect_references(item, found);
            }
            return;
        }
        Value::Object(fields) => fields,
        _ => return,
    };

    let mut add = |what, name: Option<&str>| {
        if let Some(name) = name {
            found.insert((what, name.to_owned()));
        }
    };
    for (field, value) in fields {
        let named = field::text(value, &["name"]);
        match field.as_str() {
            "secretRef" | "secretKeyRef" | "nodePublishSecretRef" | "secret" => add(Referred::Secret, named),
            "secretName" => add(Referred::Secret, value.as_str()),
            "imagePullSecrets" => {
                for secret in field::items(value, &[]) {
                    add(Referred::Secret, field::text(secret, &["name"]));
                }
            }
            "configMapRef" | "configMapKeyRef" | "configMap" => add(Referred::ConfigMap, named),
            "claimName" => add(Referred::PersistentVolumeClaim, value.as_str()),
            "resourceClaimName" => add(Referred::ResourceClaim, value.as_str()),
            _ => {}
        }
    }

    for value in fields.values() {
        collect_references(value, found);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// References of all kinds of containers and volumes are found. A mirror Pod has none.
    #[test]
    fn references_of_a_pod() {
        let env = |name: &str| json!([{"name": "A", "valueFrom": {"secretKeyRef": {"name": name, "key": "k"}}}]);
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "serviceAccountName": "builder", "imagePullSecrets": [{"name": "pull"}],
            "containers": [{"env": env("one"), "envFrom": [{"configMapRef": {"name": "settings"}}]}],
            "initContainers": [{"env": env("two")}], "ephemeralContainers": [{"env": env("three")}],
            "volumes": [
                {"name": "a", "secret": {"secretName": "four"}}, {"name": "b", "configMap": {"name": "files"}},
                {"name": "c", "projected": {"sources": [{"secret": {"name": "five"}}]}},
                {"name": "d", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "e", "ephemeral": {}},
            ],
        }});

        let referred_names = |pod: &Value, what| {
            let found = references(pod).into_iter().filter(|(kind, _)| *kind == what).map(|(_, name)| name);
            found.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(referred_names(&pod, Referred::Secret), "five four one pull three two");
        assert_eq!(referred_names(&pod, Referred::ConfigMap), "files settings");
        assert_eq!(referred_names(&pod, Referred::PersistentVolumeClaim), "data p-e");
        assert_eq!(referred_names(&pod, Referred::ServiceAccount), "builder");

        pod["status"] = json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu"}],
            "other": {"secretRef": {"name": "stolen"}}});
        assert_eq!(referred_names(&pod, Referred::ResourceClaim), "p-gpu");
        assert!(!referred_names(&pod, Referred::Secret).contains("stolen"));

        pod["metadata"]["annotations"] = json!({MIRROR: "x"});
        assert!(references(&pod).is_empty());
    }
}
