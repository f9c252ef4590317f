//! Tests that the export of an application contains the fields that users have applied, and none that the cluster has
//! added.
//!
//! An *application* is the named set of objects that were applied together from a manifest.

use quilt_kube_api::store::{PODS, ResourceKind, StoredObject};
use quilt_objects::codec::record::put_back;
use quilt_proto::{Key, Op, Txn};
use quilt_test_support::Rng;
use quilt_values::{field, manifest};

use super::*;
use crate::tests::LONG;

/// Templates of objects. Each field whose name ends with `?` is left out at random.
const OBJECTS: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: default, labels: {team: a}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: default, namespace: default}, imagePullSecrets: [{name: r}],
  "automountServiceAccountToken?": true}
---
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token,
  metadata: {name: token, namespace: default, annotations: {kubernetes.io/service-account.name: default}}, "data?": {own: YQ==}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: rows, namespace: default, "finalizers?": [a.example/b]},
  "data?": {tsv: "\ta\nb\n", "1e3?": "no"}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: books},
  spec: {capacity: {storage: 5Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv}, "claimRef?": {namespace: default, name: books}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: books, namespace: default, "annotations?": {a: b}},
  spec: {"volumeName?": books, "storageClassName?": "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: default},
  spec: {"nodeName?": edge, "volumes?": [{name: v, emptyDir: {}}], containers: [{name: a, image: b, "ports?": [{containerPort: 80}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: default},
  spec: {type: NodePort, "clusterIP?": 10.96.0.77, ports: [{port: 80, "protocol?": UDP, "nodePort?": 30080}]}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: once, namespace: default},
  spec: {template: {"metadata?": {labels: {a: b}}, spec: {restartPolicy: Never, containers: [{name: a, image: b}]}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: default},
  spec: {"replicas?": 0, "strategy?": {type: Recreate}, selector: {matchLabels: {a: b}},
    template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: b, "env?": [{name: A, value: "1"}]}]}}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: all},
  aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}}
"#;

/// Fills in a template: keeps each optional field with a probability of one half.
fn choose(value: &Value, rng: &mut Rng) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| choose(item, rng)).collect(),
        Value::Object(map) => {
            let mut chosen = serde_json::Map::new();
            for (key, value) in map {
                let is_optional = key.ends_with('?');
                if !is_optional || rng.percent(50) {
                    chosen.insert(key.trim_end_matches('?').to_owned(), choose(value, rng));
                }
            }
            Value::Object(chosen)
        }
        _ => value.clone(),
    }
}

fn sorted_by_kind(mut objects: Vec<Value>) -> Vec<Value> {
    objects.sort_by_key(|object| object["kind"].to_string());
    objects
}

impl World {
    /// Exports the application `shop`. Returns the manifest's text and its objects.
    async fn export(&self, cluster: &str) -> (String, Vec<Value>) {
        let body = json!({"cluster_id": cluster, "application": "shop", "include_secrets": true});
        let text = self.post("export", body).await.expect(200)["output"].as_str().expect("text").to_owned();

        let objects = manifest::read(&text).expect("a manifest").into_iter().map(|document| document.parsed.value);
        (text, sorted_by_kind(objects.collect()))
    }

    /// Changes an object as controllers do: without an entry in `managedFields`.
    async fn change_as_controller(&self, key: Key, change: impl FnOnce(&mut Value)) {
        let record = self.next().view().await.get(&key).expect("readable").expect("it exists");
        let mut object = StoredObject::parse(key, &record).expect("an object");

        change(&mut object.value);
        self.next().replica.propose(Txn::new(vec![], vec![Op::from(put_back(&object))]), LONG).await.expect("written");
    }

    /// Binds the PersistentVolumeClaim `books` to its volume and the Pod `p` to a node, as controllers and scheduler
    /// would.
    async fn bind(&self) {
        let key = |resource, namespace| Key::new(&self.cluster, "", resource, namespace, "books").expect("a key");

        self.change_as_controller(key("persistentvolumes", ""), |volume| {
            volume["spec"]["claimRef"] = json!({"namespace": "default", "name": "books", "uid": "u"});
            field::set(volume, &["metadata", "annotations", "pv.kubernetes.io/bound-by-controller"], "yes");
            field::push(volume, &["metadata", "finalizers"], "kubernetes.io/pv-protection");
        })
        .await;

        self.change_as_controller(key("persistentvolumeclaims", "default"), |claim| {
            claim["spec"]["volumeName"] = json!("books");
            field::fill(&mut claim["spec"], "storageClassName", "local-path");
            field::set(claim, &["metadata", "annotations", "volume.kubernetes.io/selected-node"], "edge");
        })
        .await;

        self.change_as_controller(self.key(PODS, "p"), |pod| pod["spec"]["nodeName"] = json!("edge")).await;
    }

    fn key(&self, kind: ResourceKind, name: &str) -> Key {
        kind.key(&self.cluster, "default", name).expect("a key")
    }
}

/// The export equals the manifest. Applying the export changes nothing in its own cluster, and another cluster to which
/// it is applied exports the same text.
#[tokio::test]
async fn an_export_is_what_was_applied() {
    let templates = manifest::read(OBJECTS).expect("a manifest");
    for seed in 0..12 {
        let world = World::start().await;
        let rng = &mut Rng::new(seed);
        let mut objects: Vec<Value> = templates.iter().map(|document| choose(&document.parsed.value, rng)).collect();
        let report = world.apply_objects(&json!(objects), json!({})).await;
        assert_eq!(report["status"], "succeeded", "seed {seed}: {report}");

        world.bind().await;
        let (text, exported) = world.export(&world.cluster).await;
        for object in &mut objects {
            field::set(object, &["metadata", "labels", "quilt.sh/application"], "shop");
        }
        assert_eq!(exported.len(), objects.len());
        for (exported, applied) in exported.iter().zip(sorted_by_kind(objects)) {
            assert_eq!(*exported, applied, "seed {seed}");
        }

        let again = world.apply(&text, json!({"prune": true})).await;
        assert_eq!(again["summary"]["unchanged"], exported.len(), "seed {seed}: {again}");

        let other = world.next().cluster("d", "10.43.0.0/16", 24).await;
        let copied = world.apply(&text, json!({"cluster_id": other})).await;
        assert_eq!(copied["status"], "succeeded", "seed {seed}: {copied}");
        assert_eq!(world.export(&other).await.0, text, "seed {seed}");

        world.next().replica.shutdown().await;
    }
}

/// Changes that a user makes after the apply are exported. A debug container is not, nor an object to which a
/// Kubernetes operator has copied the label that marks the application's objects.
#[tokio::test]
async fn an_export_has_later_changes() {
    const POD: &str = "/api/v1/namespaces/default/pods/p";
    let world = World::start().await;
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": "a", "image": "b"}]},
        "metadata": {"name": "p", "namespace": "default", "labels": {"quilt.sh/application": "shop"}}});
    world.apply_objects(&json!([pod]), json!({})).await;

    world.write("PATCH", POD, &json!({"metadata": {"labels": {"a": "b"}}})).await;
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "b"}]}});
    world.write("PATCH", &format!("{POD}/ephemeralcontainers"), &debug).await;

    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"});
    let copy = json!({"metadata": {"name": "copy", "labels": pod["metadata"]["labels"], "ownerReferences": [owner]}});
    world.write("POST", "/api/v1/namespaces/default/secrets", &copy).await;

    pod["metadata"]["labels"]["a"] = json!("b");
    assert_eq!(world.export(&world.cluster).await.1, [pod]);
}
