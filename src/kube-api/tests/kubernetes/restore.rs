//! Tests restore and export, and has the fixtures of the submodules. No controllers run here, so the tests themselves
//! delete what controllers would delete.
//!
//! A *restore* brings objects back to their state at an earlier revision, or to the state in an *export*, a downloaded
//! list of a cluster's objects. A dry run of a restore returns a *plan*: the list of changes, with an id. A second
//! request with that id executes exactly those changes.

mod access;
mod commands;
mod consequences;
mod costs;
mod kinds;
mod large;
mod property;
mod switch;
mod undo_property;

use std::collections::BTreeMap;

use quilt_api_types::restore::{Action, Restore, State};
use quilt_values::field;
use serde_json::{Value, json};

use crate::custom::{APPLY, MERGE};
use crate::support::{CONFIG_MAPS, DEPLOYMENTS, PODS, Plane, TestResponse, config_map, deployment, pod};

const RESTORE: &str = "/quilt/restore";
const NAMESPACES: &str = "/api/v1/namespaces";
const SHOP: &str = "/api/v1/namespaces/shop";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const COLLECTIONS: [(&str, &str); 8] = [
    ("/api/v1", "configmaps"),
    ("/api/v1", "secrets"),
    ("/api/v1", "services"),
    ("/apis/apps/v1", "deployments"),
    ("/apis/example.com/v1", "databases"),
    ("/apis/rbac.authorization.k8s.io/v1", "rolebindings"),
    ("/apis/quilt.sh/v1", "workloads"),
    ("/api/v1", "namespaces"),
];

/// Objects by `plural/namespace/name`.
type Objects = BTreeMap<String, Value>;

fn report(body: Value) -> Restore {
    serde_json::from_value(body).expect("a restore")
}

/// Returns one line for each change in the response to a restore, with the change's notes, followed by the errors.
fn lines(report: &Restore) -> Vec<String> {
    let lines = report.changes.iter().map(|change| {
        [vec![format!("{:?} {} {}", change.action, change.kind, change.name)], change.notes.clone()].concat().join(": ")
    });
    lines.chain(report.errors.clone()).collect()
}

#[track_caller]
fn assert_refused(response: TestResponse, status: u16, text: &str) {
    let body = response.expect(status);
    assert!(field::text_or_empty(&body, &["message"]).contains(text), "{body}");
}

fn service(name: &str, address: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "LoadBalancer", "clusterIP": address, "ports": [{"port": 80, "nodePort": 30080}]}})
}

impl Plane {
    fn revision(&self) -> String {
        self.replica.own_view().revision().to_string()
    }

    async fn remove(&self, path: &str) {
        self.delete(path, &json!({"propagationPolicy": "Background"})).await.expect(200);
    }

    /// Plans a restore in a dry run, and asserts that nothing was written.
    async fn plan(&self, request: &Value) -> Restore {
        let mut request = request.clone();
        let before = self.revision();
        request["dry_run"] = json!(true);
        let plan = report(self.post(RESTORE, &request).await.expect(200));

        assert_eq!(plan.state, State::Planned);
        assert_eq!(self.revision(), before);
        plan
    }

    /// Plans a restore, and executes that plan.
    async fn restore(&self, mut request: Value) -> Restore {
        let plan = self.plan(&request).await;
        request["plan"] = json!(plan.id);
        let done = report(self.post(RESTORE, &request).await.expect(200));

        assert_eq!(done.state, State::Done);
        assert_eq!(lines(&done), lines(&plan));
        done
    }

    /// Lists the objects of `COLLECTIONS` in the cluster with the path prefix `root`, which is empty for the cluster
    /// `default`.
    ///
    /// Objects that are being deleted are left out, and so are the objects in such a namespace. The status of each
    /// object is removed, and so is the metadata that the server maintains, such as `resourceVersion`.
    async fn objects(&self, root: &str) -> Objects {
        let mut objects = Objects::new();
        for (group, plural) in COLLECTIONS.into_iter().rev() {
            let mut list = self.get(&format!("{root}{group}/{plural}")).await.expect(200);
            for object in field::items_mut(&mut list, &["items"]) {
                field::remove(object, &["status"]);
                field::remove(object, &["metadata", "annotations", "quilt.sh/updated-at"]);
                for field in ["creationTimestamp", "generation", "managedFields", "resourceVersion"] {
                    field::remove(object, &["metadata", field]);
                }

                let [namespace, name, deleted] = ["namespace", "name", "deletionTimestamp"]
                    .map(|field| field::text_or_empty(object, &["metadata", field]));
                if deleted.is_empty()
                    && (namespace.is_empty() || objects.contains_key(&format!("namespaces//{namespace}")))
                {
                    objects.insert(format!("{plural}/{namespace}/{name}"), object.clone());
                }
            }
        }
        objects
    }

    /// Creates the namespace `shop` with an object named `web` of several kinds.
    async fn fill_shop(&self) {
        self.post(NAMESPACES, &json!({"metadata": {"name": "shop"}})).await.expect(201);
        let secret = json!({"metadata": {"name": "web"}, "data": {"key": "b2xk"}});
        let database = json!({"metadata": {"name": "web"}, "spec": {"engine": "postgres"}});
        let objects = [config_map("web"), secret, service("web", "10.96.0.50"), deployment("web", 2), database];
        for ((group, plural), object) in COLLECTIONS.into_iter().zip(objects) {
            self.post(&format!("{group}/namespaces/shop/{plural}"), &object).await.expect(201);
        }
    }

    /// Deletes a namespace, if it exists. With `is_complete`, all objects in the namespace are deleted too, and the
    /// namespace is finalized. Otherwise only its ConfigMaps and Secrets are deleted.
    async fn wipe(&self, name: &str, is_complete: bool) {
        let path = format!("{NAMESPACES}/{name}");
        if self.delete(&path, &Value::Null).await.status == 404 {
            return;
        }

        for (group, plural) in &COLLECTIONS[..if is_complete { 7 } else { 2 }] {
            let collection = format!("{group}/namespaces/{name}/{plural}");
            self.remove(&collection).await;
            for held in field::items(&self.get(&collection).await.expect(200), &["items"]) {
                let held = format!("{collection}/{}", field::text_or_empty(held, &["metadata", "name"]));
                self.patch(&held, MERGE, &json!({"metadata": {"finalizers": null}})).await.expect(200);
            }
        }

        if is_complete {
            let mut namespace = self.get(&path).await.expect(200);
            namespace["spec"] = json!({"finalizers": []});
            self.put(&format!("{path}/finalize"), &namespace).await.expect(200);
            self.get(&path).await.expect(404);
        }
    }
}

/// A restore of a namespace is planned just after the namespace's deletion has begun. The plan stays valid however many
/// of the objects are deleted before it is executed. Watchers see an ordinary deletion and creation of each object, and
/// no events for untouched objects.
#[tokio::test]
async fn a_deleted_namespace_comes_back_in_one_transaction() {
    for is_complete in [false, true] {
        let plane = Plane::defined().await;
        plane.fill_shop().await;
        plane.post(CONFIG_MAPS, &config_map("untouched")).await.expect(201);
        let at = plane.revision();
        let before = plane.objects("").await;
        let mut watch = plane.watch(&format!("/api/v1/configmaps?watch=1&resourceVersion={at}")).await;

        plane.remove(SHOP).await;
        let mut request = json!({"at": at, "resource": "ns", "name": "shop"});
        request["plan"] = json!(plane.plan(&request).await.id);
        plane.wipe("shop", is_complete).await;
        let done = report(plane.post(RESTORE, &request).await.expect(200));

        assert_eq!(plane.objects("").await, before);
        assert_eq!(plane.get(SHOP).await.expect(200)["status"]["phase"], "Active");
        let (_, end) = plane.replica.own_view().changes("default", done.undo_revision.into(), 1).expect("reads");
        assert_eq!(end.to_string(), plane.revision());

        plane.post(CONFIG_MAPS, &config_map("last")).await.expect(201);
        for (event, name) in [("DELETED", "web"), ("ADDED", "web"), ("ADDED", "last")] {
            assert_eq!(watch.named().await, (event.into(), name.into()));
        }
    }
}

#[tokio::test]
async fn only_the_plan_that_was_shown_is_executed_and_only_once() {
    let plane = Plane::defined().await;
    let secret = format!("{SHOP}/secrets/web");
    plane.fill_shop().await;
    let request = json!({"at": plane.revision(), "namespace": "shop"});
    let set = async |value: &str| plane.patch(&secret, MERGE, &json!({"data": {"key": value}})).await.expect(200);
    let execute = async |plan: &Restore, prune: bool| {
        plane.post(RESTORE, &json!({"at": request["at"], "namespace": "shop", "plan": plan.id, "prune": prune})).await
    };

    set("bmV3").await;
    plane.post(&format!("{SHOP}/configmaps"), &config_map("newer")).await.expect(201);

    let plan = plane.plan(&request).await;
    assert_eq!(lines(&plan), ["Keep ConfigMap newer", "Update Secret web"]);
    assert_eq!(json!(plan.changes[1].fields), json!([{"path": "data.key", "from": "***", "to": "***"}]));
    assert_refused(execute(&plan, true).await, 409, "since the plan");

    set("dHdv").await;
    assert_refused(execute(&plan, false).await, 409, "since the plan");

    let plan = plane.plan(&request).await;
    let (one, other) = tokio::join!(execute(&plan, false), execute(&plan, false));
    assert_eq!(one.expect(200)["counts"], other.expect(200)["counts"]);
    assert_eq!(plane.get(&secret).await.expect(200)["data"]["key"], "b2xk");

    let later = set("dHdv").await;
    assert_eq!(report(execute(&plan, false).await.expect(200)).counts, plan.counts);
    assert_eq!(plane.get(&secret).await.expect(200), later);
}

#[tokio::test]
async fn fields_get_back_their_managers() {
    let plane = Plane::defined().await;
    let path = format!("{DEPLOYMENTS}/web?fieldManager=git");
    plane.patch(&path, APPLY, &deployment("web", 1)).await.expect(201);
    let at = plane.revision();

    plane.patch(&format!("{DEPLOYMENTS}/web"), MERGE, &json!({"spec": {"replicas": 0}})).await.expect(200);
    plane.patch(&path, APPLY, &deployment("web", 2)).await.expect(409);

    plane.restore(json!({"at": at})).await;
    plane.patch(&path, APPLY, &deployment("web", 2)).await.expect(200);
}

#[tokio::test]
async fn an_export_becomes_a_clone_or_a_copy() {
    let plane = Plane::defined().await;
    plane.fill_shop().await;
    let before = plane.objects("").await;

    let export = plane.get("/quilt/export").await.expect(200);
    assert_eq!(export["cluster"]["pod_cidr"], "10.244.0.0/16");

    plane.post("/clusters/c1/quilt/restore", &json!({"objects": export["items"]})).await.expect(200);
    assert_eq!(plane.objects("/clusters/c1").await, before);

    let renamed: Value =
        serde_json::from_str(&export["items"].to_string().replace("\"shop\"", "\"copy\"")).expect("JSON");
    assert_eq!(plane.restore(json!({"objects": renamed})).await.counts.create, 6);
    let after = plane.objects("").await;
    assert_ne!(after["deployments/copy/web"]["metadata"]["uid"], after["deployments/shop/web"]["metadata"]["uid"]);
}

/// `serde_json` reserves one key of JSON objects for its own use. It would read an object with that key back as another
/// object, or not at all.
#[tokio::test]
async fn no_write_stores_the_key_that_serde_json_reserves() {
    let plane = Plane::defined().await;
    let revisions = "/apis/apps/v1/namespaces/default/controllerrevisions";
    let data = json!({"x": [{quilt_values::document::RESERVED_KEY: "[1]"}]});
    let object = json!({"apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": {"name": "a"}, "revision": 1, "data": data});

    assert_refused(plane.post(revisions, &object).await, 400, "is reserved");
    assert_refused(plane.patch(&format!("{revisions}/a?fieldManager=m"), APPLY, &object).await, 400, "is reserved");
    assert_refused(plane.post(RESTORE, &json!({"objects": [object]})).await, 400, "is reserved");
}

#[tokio::test]
async fn bad_requests_say_what_is_wrong() {
    let plane = Plane::defined().await;
    let at = plane.revision();
    let object = |kind: &str| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "a"}, "data": 1});
    let cases = [
        (json!({}), 400, "either at"),
        (json!({"at": at, "objects": []}), 400, "either at"),
        (json!({"at": at, "dryRun": true}), 400, "unknown field `dryRun`"),
        (json!({"at": "noon"}), 400, "no point in the history"),
        (json!({"at": at, "namespace": "", "prune": true}), 400, "is empty"),
        (json!({"at": at, "name": "a"}), 400, "needs a resource"),
        (json!({"at": at, "resource": "things"}), 400, "resource type"),
        (json!({"at": at, "resource": "leases"}), 400, "never restored"),
        (json!({"at": at, "plan": "running"}), 400, "id from a dry run"),
        (json!({"at": at, "namespace": "typo"}), 404, "nothing to restore"),
        (json!({"objects": [7]}), 400, "objects[0]: expected an object"),
        (json!({"objects": {}}), 400, "expected a list as objects"),
        (json!({"objects": [vec![[[0]]; 700_000]]}), 400, "objects[0]: the object has too many values"),
        (json!({"objects": [object("Thing")]}), 400, "needs its definition"),
        (json!({"objects": [object("Secret"), object("Secret")]}), 400, "twice"),
        (json!({"objects": [object("ConfigMap")]}), 400, "configmaps default/a"),
    ];

    for (request, status, text) in cases {
        assert_refused(plane.post(RESTORE, &request).await, status, text);
    }

    assert_eq!(plane.revision(), at);
    plane.get("/quilt/export?namespace=typo").await.refusal(404, "NotFound");
}
