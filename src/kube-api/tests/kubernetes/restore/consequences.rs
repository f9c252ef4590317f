//! Tests the *undo* of a *command*, the writes of one run of a program such as kubectl. The undo also takes back what
//! controllers and Kubernetes operators did because of the command, and reports what it could not bring back.

use http::Method;
use quilt_api_types::volume_backups::REQUEST;

use super::commands::{OPERATOR, ObjectId, SECRETS};
use super::kinds::{owned_by, smallest};
use super::switch::{CLAIMS, VOLUMES, build_volume};
use super::*;

const SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
const DATABASES: &str = "/apis/example.com/v1/namespaces/default/databases";
const GARBAGE: &str = "system:controller:garbage";
const SET: ObjectId<'_> = ["apps", "statefulsets", "default", "a"];
const CLAIM: ObjectId<'_> = ["", "persistentvolumeclaims", "default", "d-a-0"];

impl Plane {
    /// Creates the StatefulSet `a`, whose PersistentVolumeClaims are named `d-a-N`.
    async fn add_set(&self) -> Value {
        let mut set = smallest("apps", "statefulsets", "a");
        set["spec"]["volumeClaimTemplates"] = json!([smallest("", "persistentvolumeclaims", "d")]);
        set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
        self.post(SETS, &set).await.expect(201)
    }

    /// Does what controllers do once the PersistentVolumeClaim `d-a-0` is deleted: releases its volume `old`, and
    /// creates the claim again with the new volume `empty`.
    async fn recreate_claim(&self) {
        let mut claim = Value::Null;
        self.store_as("system:controller:claim", CLAIM, |stored| claim = stored.take()).await;
        self.set_phase(&format!("{VOLUMES}/old"), "Released").await;

        let uid = json!("5f0c2a00-0000-4000-8000-000000000002");
        claim["metadata"] = json!({"namespace": "default", "name": "d-a-0", "uid": uid});
        claim["spec"]["volumeName"] = json!("empty");
        self.put_as("system:controller:statefulset", CLAIM, &claim).await;
        self.post(VOLUMES, &build_volume("empty", "d-a-0", &uid)).await.expect(201);
    }

    async fn change_set(&self, session: &str, spec: Value) -> u64 {
        self.run(session).write(Method::PATCH, &format!("{SETS}/a"), &json!({"spec": spec})).await
    }

    /// Creates a ControllerRevision `name` with the current Pod template of the StatefulSet `a`.
    async fn add_revision(&self, name: &str) {
        let set = self.get(&format!("{SETS}/a")).await.expect(200);
        let data = json!({"spec": {"template": set["spec"]["template"]}});
        let revision = owned_by(json!({"metadata": {"name": name}, "revision": 1, "data": data}), &set);
        self.post("/apis/apps/v1/namespaces/default/controllerrevisions", &revision).await.expect(201);
    }

    /// Adds a Pod of the StatefulSet `a`. The Pod's condition `Ready` has a transition time in the future, so no
    /// `minReadySeconds` has passed.
    async fn add_member(&self, name: &str, revision: &str, readiness: &str) {
        let mut member = owned_by(pod(name), &self.get(&format!("{SETS}/a")).await.expect(200));
        member["metadata"]["labels"] = json!({"controller-revision-hash": revision});
        self.post(PODS, &member).await.expect(201);

        let ready = json!({"type": "Ready", "status": readiness, "lastTransitionTime": "2999-01-01T00:00:00Z"});
        self.patch(&format!("{PODS}/{name}/status"), MERGE, &json!({"status": {"conditions": [ready]}}))
            .await
            .expect(200);
    }

    /// Creates the database `db` with a finalizer, and the Secret `db-password`.
    async fn add_database(&self, namespace: &str) -> String {
        let databases = format!("/apis/example.com/v1/namespaces/{namespace}/databases");
        let metadata = json!({"name": "db", "finalizers": ["example.com/clean"]});
        self.post(&databases, &json!({"metadata": metadata, "spec": {"engine": "postgres"}})).await.expect(201);
        let secret = json!({"metadata": {"name": "db-password"}});
        self.post(&format!("{NAMESPACES}/{namespace}/secrets"), &secret).await.expect(201);
        format!("{databases}/db")
    }

    async fn label_database(&self) -> u64 {
        let path = self.add_database("default").await;
        self.run("label").write(Method::PATCH, &path, &json!({"metadata": {"labels": {"a": "b"}}})).await
    }

    async fn erase_as(&self, user: &str, object: ObjectId<'_>) {
        self.store_as(user, object, |it| *it = Value::Null).await;
    }

    async fn put_as(&self, user: &str, id: ObjectId<'_>, object: &Value) {
        let [group, resource, namespace, name] = id;
        let key = quilt_proto::Key::new("default", group, resource, namespace, name).expect("a key");
        let put = quilt_objects::codec::record::put(&key, object, bytes::Bytes::new()).into();
        let txn = quilt_proto::Txn::new(Vec::new(), vec![put]).by(user);
        self.replica.propose(txn, std::time::Duration::from_secs(60)).await.expect("stored");
    }
}

#[tokio::test]
async fn a_claim_that_a_controller_has_made_again_gets_its_volume_back() {
    for by_undo in [true, false] {
        let plane = Plane::switching().await;
        let uid = plane.add_bound_claim("d-a-0", "old").await;
        let at = plane.revision();
        let id = plane.run("1").write(Method::DELETE, &format!("{CLAIMS}/d-a-0"), &json!({})).await;
        plane.recreate_claim().await;

        let request = if by_undo { json!({"undo": id}) } else { json!({"at": at, "resource": "pvc", "name": "d-a-0"}) };
        assert_eq!(plane.restore(request).await.incomplete, [""; 0]);
        assert_eq!(plane.assert_bound("d-a-0", "old").await, uid);
        plane.get(&format!("{VOLUMES}/empty")).await.expect(200);
    }
}

#[tokio::test]
async fn a_new_claim_that_a_person_has_changed_is_a_conflict() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("d-a-0", "old").await;
    let id = plane.run("1").write(Method::DELETE, &format!("{CLAIMS}/d-a-0"), &json!({})).await;
    plane.recreate_claim().await;
    plane.post(VOLUMES, &build_volume("restored", "gone", &json!("1"))).await.expect(201);
    let switch = json!({"switch": [{"namespace": "default", "claim": "d-a-0", "volume": "restored"}]});
    plane.run("2").send(Method::POST, RESTORE, &switch).await.expect(200);

    assert_refused(plane.post(RESTORE, &json!({"undo": id})).await, 409, "has changed the claim that has its name now");
    plane.restore(json!({"undo": id, "force": true})).await;
    plane.assert_bound("d-a-0", "old").await;
}

#[tokio::test]
async fn a_claim_whose_data_is_gone_makes_the_result_incomplete() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("d-a-0", "old").await;
    let at = plane.revision();
    let id = plane.run("1").write(Method::DELETE, &format!("{CLAIMS}/d-a-0"), &json!({})).await;
    plane.recreate_claim().await;
    plane.store_as("system:controller:volume", ["", "persistentvolumes", "", "old"], |it| *it = Value::Null).await;

    let assert_incomplete = async |text: &str| {
        for request in [json!({"undo": id}), json!({"at": at})] {
            let plan = plane.plan(&request).await;
            assert_eq!(plan.incomplete, [format!("persistentvolumeclaims default/d-a-0: its volume is gone: {text}")]);
            assert_eq!(plan.conflicts, [""; 0]);
            assert_eq!(plan.missed, usize::from(plan.command.is_some()));
        }
    };

    assert_incomplete("it stays as it is, without the data").await;
    plane.store_as(GARBAGE, CLAIM, |claim| *claim = Value::Null).await;
    assert_incomplete("it gets another one, without the data").await;
}

#[tokio::test]
async fn a_lost_claim_is_not_unchanged() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("c", "v").await;
    let at = plane.revision();
    plane.store_as("system:controller:volume", ["", "persistentvolumes", "", "v"], |it| *it = Value::Null).await;
    plane.set_phase(&format!("{CLAIMS}/c"), "Lost").await;

    let incomplete = plane.plan(&json!({"at": at, "resource": "pvc", "name": "c"})).await.incomplete;
    assert!(matches!(&incomplete[..], [only] if only.contains("its volume is gone")), "{incomplete:?}");
}

#[tokio::test]
async fn the_claims_of_a_scaled_down_set_come_back_with_its_replicas() {
    for (stage, by_undo) in
        [("owned", true), ("gone", true), ("gone", false), ("made again", true), ("made again", false)]
    {
        let plane = Plane::switching().await;
        plane.add_set().await;
        let uid = plane.add_bound_claim("d-a-0", "old").await;
        let at = plane.revision();

        let scale = async |session, replicas: u8| {
            plane
                .run(session)
                .write(Method::PATCH, &format!("{SETS}/a"), &json!({"spec": {"replicas": replicas}}))
                .await
        };
        let id = scale("1", 0).await;
        let owners = json!([{"apiVersion": "v1", "kind": "Pod", "name": "a-0", "uid": "1", "controller": true}]);
        plane.store_as("system:controller:statefulset", CLAIM, |it| it["metadata"]["ownerReferences"] = owners).await;
        match stage {
            "gone" => plane.store_as(GARBAGE, CLAIM, |claim| *claim = Value::Null).await,
            "made again" => {
                scale("2", 1).await;
                plane.recreate_claim().await;
            }
            _ => {}
        }

        plane
            .restore(if by_undo { json!({"undo": id}) } else { json!({"at": at, "resource": "sts", "name": "a"}) })
            .await;
        assert_eq!(plane.assert_bound("d-a-0", "old").await, uid, "{stage}");
        let claim = plane.get(&format!("{CLAIMS}/d-a-0")).await.expect(200);
        assert_eq!(claim["metadata"]["ownerReferences"], Value::Null, "{stage}");
    }
}

#[tokio::test]
async fn what_an_operator_deletes_while_finalizing_comes_back_or_is_named() {
    let plane = Plane::undoing().await;
    let database =
        json!({"metadata": {"name": "db", "finalizers": ["example.com/clean"]}, "spec": {"engine": "postgres"}});
    plane.post(DATABASES, &database).await.expect(201);
    for name in ["db-password", "unclear", "db-of-ann"] {
        plane.post(SECRETS, &json!({"metadata": {"name": name}})).await.expect(201);
    }

    let id = plane.run("1").write(Method::DELETE, &format!("{DATABASES}/db"), &json!({})).await;
    plane.run("2").write(Method::DELETE, &format!("{SECRETS}/db-of-ann"), &json!({})).await;
    for name in ["db-password", "unclear"] {
        plane.store_as(OPERATOR, ["", "secrets", "default", name], |secret| *secret = Value::Null).await;
    }
    let unclear = plane.revision();
    plane.store_as(OPERATOR, ["example.com", "databases", "default", "db"], |it| *it = Value::Null).await;

    let done = plane.restore(json!({"undo": id})).await;
    assert_eq!(lines(&done), ["Create Secret db-password", "Create Database db"]);
    let named =
        format!("{OPERATOR} has deleted it, maybe because of the command; to get it back, undo revision {unclear} too");
    assert_eq!(done.incomplete, [format!("secrets default/unclear: {named}")]);

    let rest = plane.restore(json!({"undo": unclear.parse::<u64>().expect("a revision")})).await;
    assert_eq!(lines(&rest), ["Create Secret unclear"]);
}

#[tokio::test]
async fn the_pod_of_a_bad_upgrade_is_replaced_even_if_it_appears_after_the_plan() {
    for by_undo in [true, false] {
        let plane = Plane::switching().await;
        plane.add_set().await;
        let path = format!("{SETS}/a");
        let good = plane.patch(&path, MERGE, &json!({"spec": {"replicas": 3}})).await.expect(200);
        let at = plane.revision();

        let upgrade = json!({"spec": {"template": {"metadata": {"annotations": {"tag": "bad"}}}}});
        let id = plane.run("1").write(Method::PATCH, &path, &upgrade).await;
        let bad = plane.get(&path).await.expect(200);
        let mut request = if by_undo { json!({"undo": id}) } else { json!({"at": at}) };
        request["plan"] = json!(plane.plan(&request).await.id);

        for (name, set) in [("good", &good), ("bad", &bad)] {
            let data = json!({"spec": {"template": set["spec"]["template"]}});
            let revision = owned_by(json!({"metadata": {"name": name}, "revision": 1, "data": data}), set);
            plane.post("/apis/apps/v1/namespaces/default/controllerrevisions", &revision).await.expect(201);
        }
        for (name, revision, readiness) in [("a-0", "good", "False"), ("a-1", "bad", "False"), ("a-2", "bad", "True")] {
            let mut member = owned_by(pod(name), &good);
            member["metadata"]["labels"] = json!({"controller-revision-hash": revision});
            plane.post(PODS, &member).await.expect(201);
            plane.set_readiness(&format!("{PODS}/{name}"), readiness).await;
        }

        let done = lines(&report(plane.post(RESTORE, &request).await.expect(200)));
        assert!(matches!(&done[..], [_, pod] if pod.starts_with("Delete Pod a-1: it is not ready")), "{done:?}");
        plane.get(&format!("{PODS}/a-1")).await.expect(404);
    }
}

#[tokio::test]
async fn an_undo_leaves_alone_what_an_operator_finalizes_in_another_namespace() {
    let plane = Plane::undoing().await;
    plane.post(NAMESPACES, &json!({"metadata": {"name": "prod"}})).await.expect(201);
    let mut ids = Vec::new();
    for path in [plane.add_database("default").await, plane.add_database("prod").await] {
        ids.push(plane.run(&path).write(Method::DELETE, &path, &json!({})).await);
    }
    for namespace in ["prod", "default"] {
        plane.erase_as(OPERATOR, ["", "secrets", namespace, "db-password"]).await;
        plane.erase_as(OPERATOR, ["example.com", "databases", namespace, "db"]).await;
    }

    let done = plane.restore(json!({"undo": ids[0]})).await;
    assert_eq!(lines(&done), ["Create Secret db-password", "Create Database db"]);
    assert_eq!(done.incomplete, [""; 0]);
    plane.get(&format!("{NAMESPACES}/prod/secrets/db-password")).await.expect(404);
}

#[tokio::test]
async fn a_person_who_removes_a_finalizer_is_no_operator() {
    let plane = Plane::undoing().await;
    let path = plane.add_database("default").await;
    let id = plane.run("1").write(Method::DELETE, &path, &json!({})).await;
    plane.run("2").write(Method::DELETE, &format!("{SECRETS}/db-password"), &json!({})).await;
    plane.run("3").write(Method::PATCH, &path, &json!({"metadata": {"finalizers": null}})).await;

    let plan = plane.plan(&json!({"undo": id})).await;
    assert_eq!(lines(&plan), ["Create Database db"]);
    assert_eq!(plan.incomplete, [""; 0]);
}

#[tokio::test]
async fn only_a_deletion_by_the_operator_of_a_resource_makes_its_undo_incomplete() {
    let plane = Plane::undoing().await;
    let request = json!({"undo": plane.label_database().await});
    plane.erase_as(OPERATOR, ["", "secrets", "default", "db-password"]).await;
    let plan = plane.plan(&request).await;
    assert_eq!(plan.incomplete, [""; 0]);
    assert!(plan.notes.iter().any(|note| note.starts_with("secrets default/db-password")), "{plan:?}");

    let database = ["example.com", "databases", "default", "db"];
    plane.store_as(OPERATOR, database, |it| it["status"] = json!({"phase": "Ready"})).await;
    assert_eq!(plane.plan(&request).await.incomplete.len(), 1);
}

#[tokio::test]
async fn the_advised_undo_brings_back_a_claim_that_an_operator_has_given_up() {
    for is_scaled in [true, false] {
        let plane = Plane::switching().await;
        let set = plane.add_set().await;
        plane.add_bound_claim("d-a-0", "old").await;
        if !is_scaled {
            plane.store_as(GARBAGE, CLAIM, |claim| *claim = owned_by(claim.take(), &set)).await;
        }

        let id = plane.label_database().await;
        let give_up = |set: &mut Value| {
            if is_scaled {
                set["spec"]["replicas"] = json!(0);
            } else {
                *set = Value::Null;
            }
        };
        plane.store_as(OPERATOR, SET, give_up).await;
        let cause: u64 = plane.revision().parse().expect("a revision");
        plane.erase_as(GARBAGE, CLAIM).await;

        let incomplete = plane.restore(json!({"undo": id})).await.incomplete;
        let advice = format!("undo revision {cause} too");
        assert!(
            matches!(&incomplete[..], [only] if only.contains("d-a-0") && only.ends_with(&advice)),
            "{incomplete:?}"
        );

        assert_eq!(plane.restore(json!({"undo": cause})).await.incomplete, [""; 0]);
        plane.assert_bound("d-a-0", "old").await;
    }
}

#[tokio::test]
async fn a_forced_undo_brings_back_the_claims_of_a_later_scale_down() {
    let plane = Plane::switching().await;
    plane.add_set().await;
    plane.add_bound_claim("d-a-0", "old").await;
    plane.change_set("1", json!({"replicas": 2})).await;
    let id = plane.change_set("2", json!({"replicas": 1})).await;
    plane.change_set("3", json!({"replicas": 0})).await;
    plane.erase_as(GARBAGE, CLAIM).await;

    plane.restore(json!({"undo": id, "force": true})).await;
    plane.assert_bound("d-a-0", "old").await;
}

#[tokio::test]
async fn a_set_that_was_deleted_and_made_again_gets_its_volumes_back() {
    let plane = Plane::switching().await;
    plane.add_set().await;
    let policy = json!({"whenScaled": "Retain", "whenDeleted": "Delete"});
    plane.change_set("1", json!({"persistentVolumeClaimRetentionPolicy": policy})).await;
    plane.add_bound_claim("d-a-0", "old").await;
    let at = plane.revision();
    plane.remove(&format!("{SETS}/a")).await;
    plane.add_set().await;
    plane.recreate_claim().await;

    plane.restore(json!({"at": at, "resource": "sts", "name": "a"})).await;
    plane.assert_bound("d-a-0", "old").await;
}

#[tokio::test]
async fn the_undo_of_a_scale_up_names_the_claims_that_it_deletes() {
    let plane = Plane::switching().await;
    plane.add_set().await;
    plane.add_bound_claim("d-a-0", "first").await;
    let id = plane.change_set("1", json!({"replicas": 2})).await;
    plane.add_bound_claim("d-a-1", "second").await;

    let planned = lines(&plane.plan(&json!({"undo": id})).await);
    assert_eq!(planned, ["Update StatefulSet a: this also deletes persistentvolumeclaims default/d-a-1"]);
}

#[tokio::test]
async fn only_the_stuck_pod_is_replaced_whatever_has_started_its_rollout() {
    let partition = |at: u8| json!({"updateStrategy": {"rollingUpdate": {"partition": at}}});
    let template = |tag: Value| json!({"template": {"metadata": {"annotations": tag}}});
    for case in ["lowered partition", "template and partition", "template put back"] {
        let plane = Plane::switching().await;
        plane.add_set().await;
        plane.change_set("1", json!({"replicas": 3, "minReadySeconds": 300})).await;
        plane.add_revision("good").await;
        plane.store_as(GARBAGE, SET, |set| set["status"]["currentRevision"] = json!("good")).await;
        plane.change_set("2", partition(if case == "template put back" { 0 } else { 2 })).await;

        let mut id = plane.change_set("3", template(json!({"tag": "bad"}))).await;
        plane.add_revision("bad").await;
        match case {
            "lowered partition" => id = plane.change_set("4", partition(1)).await,
            "template and partition" => id = plane.change_set("3", partition(1)).await,
            _ => _ = plane.change_set("4", template(Value::Null)).await,
        }
        for (name, revision, readiness) in [("a-0", "good", "False"), ("a-1", "bad", "False"), ("a-2", "bad", "True")] {
            plane.add_member(name, revision, readiness).await;
        }

        let done = plane.restore(json!({"undo": id})).await;
        let deleted = done.changes.iter().filter(|it| it.action == Action::Delete).map(|it| it.name.as_str());
        assert_eq!(Vec::from_iter(deleted), ["a-1"], "{case}");
    }
}

#[tokio::test]
async fn other_managers_keep_their_fields() {
    let plane = Plane::undoing().await;
    let apply = async |manager: &str, data: Value| {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data});
        let mut stored = plane.patch(&format!("{CONFIG_MAPS}/m?fieldManager={manager}"), APPLY, &map).await.body;
        stored["data"].take()
    };

    apply("git", json!({"a": "1"})).await;
    apply("git", json!({"a": "2", "own": "x", "shared": "x"})).await;
    let id: u64 = plane.revision().parse().expect("a revision");
    apply("flux", json!({"z": "1"})).await;
    apply("argo", json!({"shared": "x"})).await;

    plane.restore(json!({"undo": id})).await;
    assert_eq!(apply("flux", json!({})).await, json!({"a": "1", "shared": "x"}));
    assert_eq!(apply("argo", json!({})).await, json!({"a": "1"}));
    assert_eq!(apply("git", json!({"b": "1"})).await, json!({"b": "1"}));
}

#[tokio::test]
async fn a_conflict_names_the_controller_that_has_changed_the_field() {
    let plane = Plane::undoing().await;
    plane.post(DEPLOYMENTS, &deployment("web", 1)).await.expect(201);
    let id =
        plane.run("1").write(Method::PATCH, &format!("{DEPLOYMENTS}/web"), &json!({"spec": {"replicas": 2}})).await;
    let web = ["apps", "deployments", "default", "web"];
    plane.store_as("system:controller:autoscaler", web, |it| it["spec"]["replicas"] = json!(5)).await;
    let scaled = plane.revision();
    plane.store_as("system:controller:deployment", web, |it| it["status"] = json!({"replicas": 5})).await;

    let conflict = format!("system:controller:autoscaler has changed spec.replicas since (revision {scaled})");
    assert_eq!(plane.plan(&json!({"undo": id})).await.conflicts, [format!("deployments.apps default/web: {conflict}")]);
}

#[tokio::test]
async fn a_request_for_a_backup_is_no_command_and_stays() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("c", "v").await;
    let path = format!("{CLAIMS}/c");
    let at = plane.revision();
    plane.run("1").write(Method::POST, CONFIG_MAPS, &config_map("mistake")).await;
    let id = plane.run("2").write(Method::PATCH, &path, &json!({"metadata": {"annotations": {REQUEST: "take"}}})).await;

    assert_eq!(plane.list_commands("limit=1").await, ["kubectl apply: mistake"]);
    assert_refused(plane.post(RESTORE, &json!({"undo": id})).await, 404, "nothing to undo");
    assert_eq!(lines(&plane.plan(&json!({"at": at, "resource": "pvc"})).await), [""; 0]);
}
