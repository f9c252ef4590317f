//! [`ClusterState`]: the objects that decide on which node the data of a PersistentVolumeClaim (*claim*) can be, read
//! once to plan a restore.
//!
//! A *local* volume is a directory on a node that runs quiltd's agent. Its *handle* is the name of that directory.

use std::collections::BTreeMap;

use quilt_api_types::volume_backups::Orphans;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::volumes::{self, BoundVolume, Location, default_class};
use quilt_values::well_known::LOCAL_VOLUMES;
use quilt_values::{condition, field, k3s, phase};
use serde_json::{Value, json};

use super::claim::Claim;
use super::requests::{NODES, VOLUMES, name_of, namespace_of};
use crate::scope::TenantCluster;

#[derive(Default)]
pub(super) struct ClusterState {
    pub(super) namespaces: Vec<Value>,
    pub(super) nodes: BTreeMap<String, Value>,
    pub(super) volumes: BTreeMap<String, Value>,
    pub(super) claims: BTreeMap<Claim, Value>,
    pub(super) classes: Vec<Value>,
    /// The Pods that have not ended.
    pub(super) pods: Vec<Value>,
    /// The StatefulSets.
    pub(super) sets: Vec<Value>,
    /// Whether Rancher's local-path-provisioner is installed, so that the built-in one leaves its classes alone.
    pub(super) has_rancher_provisioner: bool,
}

impl ClusterState {
    pub(super) async fn read(cluster: &TenantCluster) -> anyhow::Result<Self> {
        let by_name = |all: Vec<Value>| all.into_iter().map(|object| (name_of(&object).to_owned(), object)).collect();
        let claims = cluster.list_objects("api/v1/persistentvolumeclaims").await?;
        let mut pods = cluster.list_objects("api/v1/pods").await?;
        pods.retain(|pod| !phase::has_ended(pod));

        let classes = cluster.list_objects("apis/storage.k8s.io/v1/storageclasses").await?;
        let has_rancher_provisioner = classes.iter().any(|class| class["provisioner"] == k3s::LOCAL_PATH)
            && cluster.list_objects("apis/apps/v1/deployments").await?.iter().any(is_rancher_provisioner);

        Ok(Self {
            namespaces: cluster.list_objects("api/v1/namespaces").await?,
            nodes: by_name(cluster.list_objects(NODES).await?),
            volumes: by_name(cluster.list_objects(VOLUMES).await?),
            claims: claims.into_iter().map(|claim| (Claim::from_object(&claim), claim)).collect(),
            classes,
            pods,
            sets: cluster.list_objects("apis/apps/v1/statefulsets").await?,
            has_rancher_provisioner,
        })
    }

    pub(super) fn is_node_ready(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| condition::is_true(node, "Ready"))
    }

    /// Returns the volume that is bound to a claim.
    pub(super) fn find_volume(&self, claim: &Claim) -> Option<&Value> {
        let claim = self.claims.get(claim)?;
        let volume = self.volumes.get(field::text(claim, &["spec", "volumeName"])?)?;
        (volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]).then_some(volume)
    }

    /// Returns the node that has the directory of a claim.
    pub(super) fn find_node(&self, claim: &Claim) -> Option<String> {
        locate_directory(self.find_volume(claim)?).map(|(node, _)| node)
    }

    /// Whether the node of a volume has reported that it lacks the directory.
    pub(super) fn lacks_directory(&self, volume: &Value) -> bool {
        let node = locate_directory(volume).and_then(|(node, _)| self.nodes.get(&node));
        node.is_some_and(|node| Orphans::read(node).missing.iter().any(|name| name == name_of(volume)))
    }

    /// Whether no Pod can reach the directory of a claim, because its node is not ready or lacks the directory.
    pub(super) fn has_lost_data(&self, claim: &Claim) -> bool {
        self.find_node(claim).is_some_and(|node| !self.is_node_ready(&node))
            || self.find_volume(claim).is_some_and(|volume| self.lacks_directory(volume))
    }

    /// Whether the node of a claim has joined again since its volume was made, and no running Pod uses that volume. The
    /// node may then be a new host without the data, which reports the directory as lost only when a Pod asks for it.
    pub(super) fn is_on_new_host(&self, claim: &Claim) -> bool {
        let read_creation =
            |object: &Value| Timestamp::parse(field::text_or_empty(object, &["metadata", "creationTimestamp"]));
        let joined_at = self.find_node(claim).and_then(|node| read_creation(self.nodes.get(&node)?));
        let is_used = self.list_users(claim).any(|pod| pod["status"]["phase"] == "Running");
        joined_at > self.find_volume(claim).and_then(read_creation) && !is_used
    }

    /// Returns the StorageClass that a claim has, or would get.
    pub(super) fn find_class(&self, claim: Option<&Value>) -> Option<&Value> {
        let stored = |class: &Value| {
            let key = quilt_proto::Key::new("", "", "storageclasses", "", name_of(class)).ok()?;
            Some(StoredObject::new(key, class.clone()))
        };
        let default = default_class(self.classes.iter().filter_map(stored).collect());
        let name = claim.and_then(volumes::class_name).or_else(|| default.as_ref().map(StoredObject::name))?;
        self.classes.iter().find(|class| name_of(class) == name)
    }

    /// Whether a claim has a local volume, or would get one.
    pub(super) fn is_local(&self, claim: &Claim) -> bool {
        match self.find_volume(claim) {
            Some(volume) => locate_directory(volume).is_some(),
            None => self.has_local_class(self.claims.get(claim)),
        }
    }

    /// Whether the built-in provisioner serves the StorageClass that a claim has, or would get.
    pub(super) fn has_local_class(&self, claim: Option<&Value>) -> bool {
        let Some(class) = self.find_class(claim) else { return false };
        class["provisioner"] == LOCAL_VOLUMES
            || (class["provisioner"] == k3s::LOCAL_PATH && !self.has_rancher_provisioner)
    }

    pub(super) fn list_users<'a>(&'a self, claim: &'a Claim) -> impl Iterator<Item = &'a Value> {
        self.pods.iter().filter(move |pod| uses_claim(pod, claim))
    }

    /// Returns the Pod that a StatefulSet makes for a claim, whether or not it wants that Pod now.
    pub(super) fn imagine_user(&self, claim: &Claim) -> Option<Value> {
        let sets = self.sets.iter().filter(|set| namespace_of(set) == claim.namespace);
        let (_, ordinal) = claim.name.rsplit_once('-')?;
        sets.filter_map(|set| build_pod(set, ordinal)).find(|pod| uses_claim(pod, claim))
    }

    /// Returns a Pod, or the one that a StatefulSet makes with this name.
    pub(super) fn find_pod(&self, namespace: &str, name: &str) -> Option<Value> {
        let existing = self.pods.iter().find(|pod| namespace_of(pod) == namespace && name_of(pod) == name);
        existing.cloned().or_else(|| {
            let (set_name, ordinal) = name.rsplit_once('-')?;
            build_pod(self.sets.iter().find(|set| namespace_of(set) == namespace && name_of(set) == set_name)?, ordinal)
        })
    }

    /// Whether a StatefulSet is about to create a Pod for the claim, as it is after the loss of a node.
    pub(super) fn is_wanted_by_set(&self, claim: &Claim) -> bool {
        let Some((_, ordinal)) = claim.name.rsplit_once('-') else { return false };
        self.sets.iter().any(|set| {
            ordinal.parse().is_ok_and(|ordinal: i64| volumes::stateful_set_ordinals(set).contains(&ordinal))
                && build_pod(set, ordinal).is_some_and(|pod| uses_claim(&pod, claim))
        })
    }
}

/// Returns the node and the handle of a local volume, or `None` for any other volume.
pub(super) fn locate_directory(volume: &Value) -> Option<(String, String)> {
    match BoundVolume::read(volume).location {
        Location::Directory { node, handle, .. } => Some((node, handle)),
        _ => None,
    }
}

pub(super) fn node_of(pod: &Value) -> Option<&str> {
    field::text(pod, &["spec", "nodeName"]).filter(|node| !node.is_empty())
}

pub(super) fn has_owner(pod: &Value) -> bool {
    !field::items(pod, &["metadata", "ownerReferences"]).is_empty()
}

/// Returns the claims that a Pod names. The claims of its ephemeral volumes are left out, since they end with the Pod.
pub(super) fn list_claims(pod: &Value) -> impl Iterator<Item = Claim> {
    let volumes = field::items(pod, &["spec", "volumes"]).iter();
    let names = volumes.filter_map(|volume| field::text(volume, &["persistentVolumeClaim", "claimName"]));
    names.map(|name| Claim::new(namespace_of(pod), name))
}

pub(super) fn uses_claim(pod: &Value, claim: &Claim) -> bool {
    namespace_of(pod) == claim.namespace && list_claims(pod).any(|used| used == *claim)
}

/// Returns the Pod that a StatefulSet makes for `ordinal`, or `None` if that is no number.
fn build_pod(set: &Value, ordinal: &str) -> Option<Value> {
    ordinal.parse::<u32>().ok()?;
    let name = format!("{}-{ordinal}", name_of(set));
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "name": name_of(set), "uid": set["metadata"]["uid"], "controller": true,
    });

    let mut pod = set["spec"]["template"].clone();
    field::set(&mut pod, &["metadata", "namespace"], namespace_of(set));
    field::set(&mut pod, &["metadata", "name"], name.as_str());
    field::set(&mut pod, &["metadata", "ownerReferences"], json!([owner]));
    for template in field::items(set, &["spec", "volumeClaimTemplates"]) {
        let claim = json!({"claimName": format!("{}-{name}", name_of(template))});
        field::push(&mut pod, &["spec", "volumes"], json!({"name": name_of(template), "persistentVolumeClaim": claim}));
    }
    Some(pod)
}

fn is_rancher_provisioner(deployment: &Value) -> bool {
    let application = field::text(deployment, &["metadata", "labels", k3s::APPLICATION_NAME]);
    k3s::is_local_path_provisioner(name_of(deployment), application)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_wants_the_claims_of_its_ordinals() {
        let templates = json!([{"metadata": {"name": "data"}}, {"metadata": {"name": "dumps"}}]);
        let spec = json!({"replicas": 2, "ordinals": {"start": 1}, "template": {}, "volumeClaimTemplates": templates});
        let set = json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": spec});
        let state = ClusterState { sets: vec![set], ..ClusterState::default() };

        for claim in ["data-db-1", "dumps-db-2"] {
            assert!(state.is_wanted_by_set(&Claim::new("shop", claim)), "{claim}");
        }
        for claim in ["data-db-0", "data-db-3", "logs-db-1", "data-web-1", "data-db-copy", "data"] {
            assert!(!state.is_wanted_by_set(&Claim::new("shop", claim)), "{claim}");
        }
        assert!(!state.is_wanted_by_set(&Claim::new("other", "data-db-1")));
    }

    #[test]
    fn a_class_of_k3s_is_local_unless_its_own_provisioner_is_installed() {
        let class = json!({"metadata": {"name": "kept"}, "provisioner": k3s::LOCAL_PATH});
        let claim = json!({"spec": {"storageClassName": "kept"}});
        let state = ClusterState { classes: vec![class], ..ClusterState::default() };
        assert!(state.has_local_class(Some(&claim)));
        assert!(!ClusterState { has_rancher_provisioner: true, ..state }.has_local_class(Some(&claim)));
    }
}
