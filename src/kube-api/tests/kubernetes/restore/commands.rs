//! Tests the undo of a *command*: all writes of one run of a program such as `kubectl` or Helm. An undo is requested as
//! a *restore*, the operation that brings objects back to an earlier state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use quilt_proto::{Key, Op, Txn};
use quilt_raft::Feature;

use super::kinds::{owned_by, smallest};
use super::*;
use crate::https_server::HttpsServer;
use crate::roles::{bind, by, cluster_role, get, rule};

pub(super) const SECRETS: &str = "/api/v1/namespaces/default/secrets";
pub(super) const OPERATOR: &str = "system:serviceaccount:default:operator";

/// The group, resource, namespace and name of an object in the cluster `default`.
pub(super) type ObjectId<'a> = [&'a str; 4];

/// One run of a program.
#[derive(Clone, Copy)]
pub(super) struct Run<'a> {
    pub(super) plane: &'a Plane,
    pub(super) user: &'a str,
    /// The `kubectl-session` header. Helm sends none.
    pub(super) session: Option<&'a str>,
}

impl Run<'_> {
    pub(super) async fn send(self, method: Method, path: &str, body: &Value) -> TestResponse {
        let media = match method {
            Method::PATCH if path.contains("/deployments/") => "application/strategic-merge-patch+json",
            Method::PATCH => MERGE,
            _ => "application/json",
        };

        let mut request = Plane::request(method, path).header("content-type", media).header("user-agent", "Helm/4.0");
        request = request.header("impersonate-user", self.user).header("impersonate-group", "system:masters");
        if let Some(session) = self.session {
            request = request.header("kubectl-session", session).header("kubectl-command", "kubectl apply");
        }
        self.plane.call(request.body(body.to_string().into()).expect("a request")).await
    }

    /// Sends a write that must succeed, and returns its revision.
    pub(super) async fn write(self, method: Method, path: &str, body: &Value) -> u64 {
        let response = self.send(method, path, body).await;
        assert!(response.status < 300, "{}", response.body);
        let newest = self.plane.get("/quilt/history?limit=1&status=true").await.expect(200);
        newest["changes"][0]["revision"].as_u64().expect("a revision")
    }
}

impl Plane {
    /// Starts a control plane, and waits until its replica has activated `Feature::Commands`, which an undo needs.
    pub(super) async fn undoing() -> Self {
        let plane = Self::defined().await;
        plane.replica.activation(Feature::Commands).await;
        plane
    }

    pub(super) const fn run<'a>(&'a self, session: &'a str) -> Run<'a> {
        Run { plane: self, user: "ann", session: Some(session) }
    }

    /// Changes a stored object as `user`, or deletes it if `change` makes it null.
    pub(super) async fn store_as(&self, user: &str, id: ObjectId<'_>, change: impl FnOnce(&mut Value)) {
        let [group, resource, namespace, name] = id;
        let key = Key::new("default", group, resource, namespace, name).expect("a key");
        let record = self.replica.own_view().get(&key).expect("reads").expect("is stored");
        let mut object: Value = serde_json::from_slice(&record.value).expect("JSON");

        change(&mut object);
        let op = match object {
            Value::Null => Op::delete(&key),
            object => quilt_objects::codec::record::put(&key, &object, record.sealed).into(),
        };
        self.replica.propose(Txn::new(Vec::new(), vec![op]).by(user), Duration::from_secs(60)).await.expect("stored");
    }

    /// Lists the commands that `query` selects, each as the name of its program and the names of the objects that it
    /// wrote.
    pub(super) async fn list_commands(&self, query: &str) -> Vec<String> {
        let list = self.get(&format!("/quilt/commands?{query}")).await.expect(200);
        let line = |command: &Value| {
            let names = field::items(command, &["changes"]).iter().map(|it| field::text_or_empty(it, &["name"]));
            format!("{}: {}", field::text_or_empty(command, &["program"]), Vec::from_iter(names).join(" "))
        };
        field::items(&list, &["commands"]).iter().map(line).collect()
    }
}

fn data(value: &str) -> Value {
    json!({"data": {"a": value}})
}

#[tokio::test]
async fn writes_are_grouped_into_commands() {
    let plane = Plane::undoing().await;
    for (session, name) in [("1", "a"), ("2", "b"), ("1", "c")] {
        plane.run(session).write(Method::POST, CONFIG_MAPS, &config_map(name)).await;
    }
    plane.store_as(OPERATOR, ["", "configmaps", "default", "a"], |map| map["data"] = json!({"a": "x"})).await;

    assert_eq!(plane.list_commands("limit=2").await, ["kubectl apply: b", "kubectl apply: a c"]);
    assert_eq!(plane.list_commands("limit=1&automatic=true").await, [": a"]);
    assert_eq!(plane.list_commands("namespace=other").await, [""; 0]);

    // Three commands of Helm without a pause: install, upgrade, and uninstall.
    let helm = Run { plane: &plane, user: "ann", session: None };
    let map = format!("{CONFIG_MAPS}/web");
    let record = |version: u8, status: &str| json!({"metadata": {"name": format!("sh.helm.release.v1.web.v{version}"), "labels": {"status": status}}});
    let path = |version: u8| format!("{SECRETS}/sh.helm.release.v1.web.v{version}");

    helm.write(Method::POST, SECRETS, &record(1, "pending-install")).await;
    helm.write(Method::POST, CONFIG_MAPS, &config_map("web")).await;
    helm.write(Method::PATCH, &path(1), &record(1, "deployed")).await;
    helm.write(Method::POST, SECRETS, &record(2, "pending-upgrade")).await;
    helm.write(Method::PATCH, &map, &data("red")).await;
    helm.write(Method::PATCH, &path(1), &record(1, "superseded")).await;
    helm.write(Method::PATCH, &path(2), &record(2, "deployed")).await;
    helm.write(Method::PATCH, &path(2), &record(2, "uninstalling")).await;
    for path in [map, path(2), path(1)] {
        helm.write(Method::DELETE, &path, &json!({})).await;
    }

    let listed =
        Vec::from_iter(plane.list_commands("limit=3").await.iter().map(|it| it.replace("sh.helm.release.v1.web.", "")));
    assert_eq!(listed, ["Helm: v2 web v1", "Helm: v2 web v1", "Helm: v1 web"]);
}

#[tokio::test]
async fn commands_are_undone_one_after_the_other() {
    let plane = Plane::undoing().await;
    let path = format!("{CONFIG_MAPS}/web");
    let read = async || plane.get(&path).await.body["data"]["a"].clone();
    let created = plane.run("0").write(Method::POST, CONFIG_MAPS, &config_map("web")).await;
    let first = plane.run("1").write(Method::PATCH, &path, &data("1")).await;
    let second = plane.run("2").write(Method::PATCH, &path, &data("2")).await;

    let conflict = format!("configmaps default/web: quilt:admin as ann has changed data.a since (revision {second})");
    assert_eq!(plane.plan(&json!({"undo": first})).await.conflicts, [conflict.as_str()]);
    assert_refused(plane.post(RESTORE, &json!({"undo": first})).await, 409, &conflict);

    plane.restore(json!({"undo": second})).await;
    assert_eq!(read().await, "1");
    plane.restore(json!({"undo": first})).await;
    assert_eq!(plane.restore(json!({"undo": first})).await.counts.written(), 0);

    let undone = plane.restore(json!({"undo": created})).await;
    assert_eq!(lines(&undone), ["Delete ConfigMap web"]);

    let undo = plane.get("/quilt/commands").await.expect(200)["commands"][0].take();
    assert_eq!(undo["program"], "quiltd undo");
    assert_eq!(lines(&plane.restore(json!({"undo": undo["id"]})).await), ["Create ConfigMap web"]);

    let third = plane.run("3").write(Method::PATCH, &path, &data("3")).await;
    let before = plane.run("4").write(Method::PATCH, &path, &data("4")).await;
    let forced = plane.restore(json!({"undo": third, "force": true})).await;
    assert_eq!(forced.conflicts.len(), 1);
    assert_eq!(read().await, config_map("web")["data"]["a"].take());

    for (request, status, text) in [
        (json!({"undo": 0}), 404, "no change"),
        (json!({"undo": u64::MAX}), 404, "no change"),
        (json!({"undo": before, "at": "1s"}), 400, "either at"),
        (json!({"at": "0s", "force": true}), 400, "only for undo"),
    ] {
        assert_refused(plane.post(RESTORE, &request).await, status, text);
    }

    plane.compact().await;
    assert_refused(plane.post(RESTORE, &json!({"undo": before})).await, 410, "left the history");
    let late = plane.run("4").write(Method::PATCH, &path, &data("5")).await;
    assert_refused(plane.post(RESTORE, &json!({"undo": late})).await, 409, "beginning of the command");
}

#[tokio::test]
async fn what_went_with_a_deleted_object_comes_back_with_it() {
    let plane = Plane::undoing().await;
    plane.fill_shop().await;
    let web = plane.post(DEPLOYMENTS, &deployment("web", 1)).await.expect(201);
    plane.post(CONFIG_MAPS, &owned_by(config_map("owned"), &web)).await.expect(201);
    let before = plane.objects("").await;

    let run = plane.run("1");
    let id = run.write(Method::PATCH, &format!("{SHOP}/configmaps/web"), &data("new")).await;
    run.write(Method::DELETE, &format!("{DEPLOYMENTS}/web"), &json!({})).await;
    plane.store_as("system:controller:garbage", ["", "configmaps", "default", "owned"], |it| *it = Value::Null).await;
    run.write(Method::DELETE, SHOP, &json!({})).await;
    plane.wipe("shop", true).await;

    let again = plane.run("2").write(Method::POST, NAMESPACES, &json!({"metadata": {"name": "shop"}})).await;
    assert_refused(
        plane.post(RESTORE, &json!({"undo": id})).await,
        409,
        "namespaces shop: quilt:admin as ann has created it",
    );

    plane.restore(json!({"undo": again})).await;
    plane.restore(json!({"undo": id, "force": true})).await;
    assert_eq!(plane.objects("").await, before);
}

#[tokio::test]
async fn a_namespace_is_not_deleted_with_what_others_have_put_in_it() {
    let plane = Plane::undoing().await;
    let id = plane.run("1").write(Method::POST, NAMESPACES, &json!({"metadata": {"name": "shop"}})).await;
    plane.run("1").write(Method::POST, &format!("{SHOP}/configmaps"), &config_map("own")).await;
    let claim = smallest("", "persistentvolumeclaims", "data");
    plane.run("2").write(Method::POST, &format!("{SHOP}/persistentvolumeclaims"), &claim).await;

    let plan = plane.plan(&json!({"undo": id})).await;
    assert_eq!(
        lines(&plan),
        ["Delete ConfigMap own", "Delete Namespace shop: this also deletes persistentvolumeclaims shop/data"]
    );
    assert_refused(plane.post(RESTORE, &json!({"undo": id})).await, 409, "shop/data: it was created since");
}

#[tokio::test]
async fn finalizers_and_nodes_are_put_back() {
    let plane = Plane::undoing().await;
    let node = "/api/v1/nodes/n";
    let map = format!("{CONFIG_MAPS}/a");
    plane.post(CONFIG_MAPS, &json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}})).await.expect(201);

    let id = plane.run("1").write(Method::PATCH, &map, &json!({"metadata": {"finalizers": null}})).await;
    plane.restore(json!({"undo": id})).await;
    assert_eq!(plane.get(&map).await.expect(200)["metadata"]["finalizers"], json!(["example.com/hold"]));

    plane.post("/api/v1/nodes", &json!({"metadata": {"name": "n", "labels": {"zone": "a"}}})).await.expect(201);
    let read = async || {
        let node = plane.get(node).await.expect(200);
        json!([node["metadata"]["labels"], node["spec"]["taints"], node["spec"]["unschedulable"]])
    };

    let before = read().await;
    let at = plane.revision();
    let mut taints = field::items(&plane.get(node).await.body, &["spec", "taints"]).to_vec();
    taints.push(json!({"key": "oops", "effect": "NoSchedule"}));
    let change = json!({"metadata": {"labels": {"zone": "b"}}, "spec": {"taints": taints, "unschedulable": true}});
    let id = plane.run("2").write(Method::PATCH, node, &change).await;

    plane.restore(json!({"undo": id})).await;
    assert_eq!(read().await, before);

    plane.run("3").write(Method::PATCH, node, &change).await;
    assert_eq!(lines(&plane.plan(&json!({"at": at})).await), [""; 0]);
    plane.restore(json!({"at": at, "resource": "node", "name": "n"})).await;
    assert_eq!(read().await, before);

    let id = plane.run("4").write(Method::DELETE, node, &json!({})).await;
    assert_refused(plane.post(RESTORE, &json!({"undo": id})).await, 409, "when its host joins again");
}

/// An undo does not bring back a deleted Pod that its controller replaces, even if the new Pod has the same name. That
/// happens when the Pod of a StatefulSet is drained from a node.
#[tokio::test]
async fn pods_of_a_controller_are_left_to_it() {
    let plane = Plane::undoing().await;
    let web = plane.post(DEPLOYMENTS, &deployment("web", 1)).await.expect(201);
    plane.post(PODS, &owned_by(pod("web-0"), &web)).await.expect(201);

    let id = plane.run("1").write(Method::DELETE, &format!("{PODS}/web-0"), &json!({})).await;
    assert_refused(plane.post(RESTORE, &json!({"undo": id})).await, 404, "nothing to undo");

    plane.run("1").write(Method::POST, CONFIG_MAPS, &config_map("a")).await;
    let mut next = owned_by(pod("web-0"), &web);
    next["metadata"]["labels"] = json!({"turn": "2"});
    plane.post(PODS, &next).await.expect(201);

    let done = plane.restore(json!({"undo": id})).await;
    assert_eq!(lines(&done), ["Delete ConfigMap a"]);
    assert!(done.notes.concat().contains("their controller replaces"), "{done:?}");
}

#[tokio::test]
async fn an_undo_reads_and_writes_only_what_its_caller_may() {
    let plane = Plane::undoing().await;
    let id = plane.run("1").write(Method::POST, SECRETS, &json!({"metadata": {"name": "hidden"}})).await;
    plane.run("1").write(Method::POST, CONFIG_MAPS, &config_map("a")).await;
    let undo = async |body: Value| by(&plane, "jane", Method::POST, RESTORE, &body).await;

    assert_eq!(get(&plane, "jane", "/quilt/commands").await.expect(200)["commands"], json!([]));
    assert_refused(undo(json!({"undo": id, "dry_run": true})).await, 404, "no change that you may see");

    cluster_role(&plane, "view", &json!([rule(&["list"], "", &["configmaps"])])).await;
    bind(&plane, "default", "view", "jane").await;
    let listed = get(&plane, "jane", "/quilt/commands").await.expect(200);
    let plan = undo(json!({"undo": id, "dry_run": true})).await.expect(200);
    assert_eq!(listed["commands"][0]["id"], id, "{listed}{plan}");
    assert!(!format!("{listed}{plan}").contains("hidden"), "{listed}{plan}");
    assert_eq!(plan["conflicts"], json!(["secrets: the command has changed some, and you may not list them"]));

    assert_refused(undo(json!({"undo": id, "force": true})).await, 403, "cannot delete");
}

/// Answers an admission review: with an approval if `is_up`, and otherwise with an invalid empty body.
async fn review(request: Request<Incoming>, is_up: bool) -> Response<Body> {
    let mut review: Value =
        serde_json::from_slice(&request.into_body().collect().await.expect("a body").to_bytes()).expect("JSON");
    review["response"] = json!({"uid": review["request"]["uid"], "allowed": true});
    Response::new(if is_up { review.to_string() } else { String::new() }.into())
}

#[tokio::test]
async fn objects_wait_for_a_webhook_whose_server_comes_back() {
    const HOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let is_up = Arc::new(AtomicBool::new(false));
    let state = Arc::clone(&is_up);
    let server = HttpsServer::start(move |request| review(request, state.load(Ordering::Relaxed))).await;
    let plane = server.plane().await;
    plane.replica.activation(Feature::Commands).await;

    plane.post(NAMESPACES, &json!({"metadata": {"name": "shop"}})).await.expect(201);
    plane.post(&format!("{SHOP}/services"), &service("hook", "10.96.0.50")).await.expect(201);
    let map = plane.post(&format!("{SHOP}/configmaps"), &config_map("checked")).await.expect(201);
    plane.post(&format!("{SHOP}/secrets"), &owned_by(json!({"metadata": {"name": "owned"}}), &map)).await.expect(201);

    let id = plane.run("1").write(Method::DELETE, SHOP, &json!({})).await;
    plane.remove(&format!("{SHOP}/configmaps")).await;
    plane.remove(&format!("{SHOP}/secrets")).await;

    let hooks = |config: Value| {
        json!({"metadata": {"name": "a"}, "webhooks": [{"name": "a.example.com", "sideEffects": "None", "clientConfig": config,
            "admissionReviewVersions": ["v1"],
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["configmaps"]}]}]})
    };
    // With `defer` in its request, an undo postpones the objects whose admission webhook is down, if the undo also
    // restores the webhook's server. Here the undo fails even so: this webhook is called by URL, not through a Service,
    // so no restored object could make it answer.
    plane.post(HOOKS, &hooks(server.client_config("/"))).await.expect(201);
    let request = json!({"undo": id, "defer": true});
    assert_refused(plane.post(RESTORE, &request).await, 500, "failed calling webhook");

    plane.remove(&format!("{SHOP}/services")).await;
    let in_shop = hooks(json!({"service": {"namespace": "shop", "name": "hook"}}));
    plane.patch(&format!("{HOOKS}/a"), MERGE, &in_shop).await.expect(200);
    assert_refused(plane.post(RESTORE, &json!({"undo": id})).await, 500, "failed calling webhook");

    let first = plane.restore(request).await;
    assert_eq!(first.waiting, ["configmaps shop/checked", "secrets shop/owned"]);
    plane.get(&format!("{SHOP}/services/hook")).await.expect(200);
    plane.get(&format!("{SHOP}/secrets/owned")).await.expect(404);

    plane.patch(&format!("{HOOKS}/a"), MERGE, &hooks(server.client_config("/"))).await.expect(200);
    is_up.store(true, Ordering::Relaxed);
    let second = plane.restore(json!({"undo": id, "only": first.waiting})).await;
    assert_eq!(lines(&second), ["Create ConfigMap checked", "Create Secret owned"]);
}

/// Returns a ConfigMap that the ConfigMap `owner` owns.
async fn build_dependent(plane: &Plane, name: &str, owner: &str) -> Value {
    let uid = plane.get(&format!("{CONFIG_MAPS}/{owner}")).await.expect(200)["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uid});
    json!({"metadata": {"name": name, "ownerReferences": [owner]}})
}

#[tokio::test]
async fn an_undo_names_what_a_person_has_attached_to_a_created_object() {
    let plane = Plane::undoing().await;
    let kept = json!({"metadata": {"name": "owner", "finalizers": ["example.com/keep"]}});
    let created = plane.run("0").write(Method::POST, CONFIG_MAPS, &kept).await;
    plane.run("1").write(Method::POST, CONFIG_MAPS, &build_dependent(&plane, "added", "owner").await).await;

    let plan = plane.plan(&json!({"undo": created})).await;
    assert_eq!(
        plan.conflicts,
        ["configmaps default/added: it was created since, and would be deleted with configmaps default/owner"]
    );
    assert_eq!(plan.changes[0].notes[1], "it stays until its finalizers are removed: example.com/keep");

    plane.store_as(OPERATOR, ["", "configmaps", "default", "added"], |map| map["data"] = json!({"a": "x"})).await;
    assert_eq!(plane.plan(&json!({"undo": created})).await.conflicts, [""; 0]);
}

#[tokio::test]
async fn a_new_object_with_the_name_of_a_collected_one_is_a_conflict() {
    let plane = Plane::undoing().await;
    for owner in ["old", "new"] {
        plane.run("0").write(Method::POST, CONFIG_MAPS, &config_map(owner)).await;
    }
    plane.run("0").write(Method::POST, CONFIG_MAPS, &build_dependent(&plane, "tls", "old").await).await;

    let deleted = plane.run("1").write(Method::DELETE, &format!("{CONFIG_MAPS}/old"), &json!({})).await;
    plane.store_as(OPERATOR, ["", "configmaps", "default", "tls"], |map| *map = Value::Null).await;

    let mut again = build_dependent(&plane, "tls", "new").await;
    field::set(&mut again, &["metadata", "namespace"], "default");
    field::set(&mut again, &["metadata", "uid"], "5f0c2a00-0000-4000-8000-000000000001");
    let key = Key::new("default", "", "configmaps", "default", "tls").expect("a key");
    let put = quilt_objects::codec::record::put(&key, &again, bytes::Bytes::new()).into();
    plane.replica.propose(Txn::new(Vec::new(), vec![put]).by(OPERATOR), Duration::from_secs(60)).await.expect("stored");

    let conflicts = plane.plan(&json!({"undo": deleted})).await.conflicts;
    assert!(matches!(&conflicts[..], [only] if only.contains("has created it again")), "{conflicts:?}");
}
