//! Tests how `/quilt/history`, the list of past changes, and *restores*, which bring objects back to an earlier state,
//! handle large objects.
//!
//! The memory that such requests take is measured in `cluster-tests/tests/cluster/costs.rs`.

use std::time::Duration;

use axum::body::Body;
use http::Method;
use quilt_objects::codec::record;
use quilt_proto::{Key, Op, Txn};

use super::*;
use crate::roles::{bind, by, cluster_role, get, rule};

const THING: &str = "/apis/example.com/v1/things/a";

fn build_thing_key() -> Key {
    Key::new("default", "example.com", "things", "", "a").expect("a key")
}

impl Plane {
    /// Starts a control plane with the custom kind `Thing`, which has no schema.
    async fn start_with_things() -> Self {
        let plane = Self::undoing().await;
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let spec = json!({"group": "example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]});
        plane.define(&json!({"metadata": {"name": "things.example.com"}, "spec": spec})).await;
        plane
    }

    /// Proposes a write of the user `ann` directly to the replica, which saves the time that admission takes. Returns
    /// the revision.
    async fn commit_op(&self, op: Op) -> u64 {
        let txn = Txn::new(Vec::new(), vec![op]).by("ann");
        self.replica.propose(txn, Duration::from_secs(60)).await.expect("stored");
        self.replica.own_view().revision().get()
    }

    async fn store_thing(&self, spec: Value) -> u64 {
        let metadata = json!({"name": "a", "uid": "5f0c2a00-0000-4000-8000-000000000001"});
        let mut thing = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": metadata});
        thing["spec"] = spec;
        self.commit_op(record::put(&build_thing_key(), &thing, bytes::Bytes::new()).into()).await
    }
}

/// The test stores a record that is not JSON, so every request that parses it fails. A request that succeeds, or is
/// refused for another reason, has not parsed it.
#[tokio::test]
async fn no_object_is_parsed_for_a_user_who_may_not_read_it() {
    let plane = Plane::start_with_things().await;
    let trap = plane.commit_op(Op::put(&build_thing_key(), "?")).await;
    let undo = json!({"undo": trap, "dry_run": true});
    assert_refused(plane.post(RESTORE, &undo).await, 500, "corrupt");

    cluster_role(&plane, "view", &json!([rule(&["list"], "", &["configmaps", "namespaces"])])).await;
    bind(&plane, "", "view", "jane").await;
    for user in ["nobody", "jane"] {
        assert_refused(by(&plane, user, Method::POST, RESTORE, &undo).await, 404, "no change that you may see");
        get(&plane, user, "/quilt/commands").await.expect(200);
        get(&plane, user, "/quilt/history").await.expect(200);
    }
    get(&plane, "jane", "/quilt/export").await.expect(200);

    let definition = Key::new("default", "apiextensions.k8s.io", "customresourcedefinitions", "", "traps.example.org");
    let at = plane.commit_op(Op::put(&definition.expect("a key"), "?")).await;
    assert_refused(
        by(&plane, "nobody", Method::POST, RESTORE, &json!({"at": at.to_string()})).await,
        403,
        "cannot list",
    );
    assert_refused(by(&plane, "jane", Method::POST, RESTORE, &undo).await, 404, "no change that you may see");
}

#[tokio::test]
async fn large_parts_are_whole_after_an_undo() {
    let plane = Plane::start_with_things().await;
    let large = |value: u8| vec![value; 10_000];
    let build_spec = |undone: u8, later: u8| json!({"same": large(0), "undone": large(undone), "inner": {"same": large(0), "later": large(later), "n": undone}});
    plane.store_thing(build_spec(1, 1)).await;
    let id = plane.store_thing(build_spec(2, 1)).await;
    plane.store_thing(build_spec(2, 3)).await;

    plane.restore(json!({"undo": id})).await;
    assert!(plane.get(THING).await.expect(200)["spec"] == build_spec(1, 3));
}

#[tokio::test]
async fn only_what_differs_can_be_too_large_to_compare() {
    let plane = Plane::start_with_things().await;
    for (item, n) in [(0, 1), (1, 1), (1, 2)] {
        plane.store_thing(json!({"list": vec![json!({"a": item}); 50_000], "n": n})).await;
    }

    let page = plane.get("/quilt/history").await.expect(200);
    assert_eq!(page["changes"][0]["fields"], json!([{"path": "spec.n", "from": 1, "to": 2}]));
    assert_eq!(page["changes"][1]["fields"][0]["to"], "… (too large to compare)");
    assert_eq!(page["changes"][2]["action"], "create");
}

#[tokio::test]
async fn a_large_object_hides_no_earlier_command() {
    let plane = Plane::start_with_things().await;
    let first = plane.store_thing(json!(0)).await;
    for letter in 'a'..='p' {
        plane.store_thing(letter.to_string().repeat(1_000_000).into()).await;
    }

    assert_eq!(plane.get("/quilt/commands").await.expect(200)["commands"][16]["id"], first);
}

#[tokio::test]
async fn large_changes_are_read_in_several_pages() {
    let plane = Plane::start_with_things().await;
    let first = plane.store_thing(json!(0)).await;
    for letter in 'a'..='j' {
        plane.store_thing(letter.to_string().repeat(400_000).into()).await;
    }

    let view = plane.replica.own_view();
    let (page, upto) = view.changes("default", first.into(), 512).expect("reads");
    let (rest, _) = view.changes("default", upto, 512).expect("reads");
    assert_eq!([page.len(), rest.len()], [8, 2]);
}

#[tokio::test]
async fn four_tenants_cannot_take_all_places_for_large_restores() {
    let plane = Plane::defined().await;
    for name in ["a", "b", "c", "d"] {
        let map = json!({"metadata": {"name": name}, "data": {"k": "x".repeat(900_000)}});
        plane.post(CONFIG_MAPS, &map).await.expect(201);
    }

    let export = Plane::request(Method::GET, "/quilt/export").body(Body::empty()).expect("a request");
    let _unread = plane.send(export).await;
    let usage = plane.replica.pools().measure().into_iter().find(|pool| pool.spec.name == "restores").expect("a pool");
    assert_eq!(usage.holders, [("default".into(), 1)]);

    let pool = quilt_shares::Pool::new(usage.spec);
    let take = |tenant: &str| pool.try_take(&quilt_shares::Holder::tenant(tenant), 1).ok();
    let _held = ["a", "b", "c", "d"].map(|tenant| Vec::from_iter(std::iter::from_fn(|| take(tenant))));
    assert!(take("quiet").is_some());
}
