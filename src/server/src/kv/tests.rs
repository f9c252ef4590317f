//! Tests the key-value API against a replica in memory.

use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use prost::Message as _;
use quilt_api_types::admin_keys::{AdminRole, NewAdminKey};
use quilt_api_types::console::{SESSION_PATH, Session};
use quilt_kube_api::authn::{PresentedKeys, Secret, SecretKind};
use quilt_kube_api::bootstrap::{ControlPlane, control_plane};
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::limits::Settings;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_proto::{Key, KeyPrefix, Op, ReplicaId, Txn};
use quilt_raft::{Consistency, Limit, Replica};
use tonic::{Code, Request, Status};

use super::service::Service;
use super::wire::kv_server::Kv as _;
use super::wire::watch_request::What;
use super::wire::{
    DeleteRangeRequest, DeleteRequest, Event, GetRequest, PutRequest, RangeRequest, WatchRequest, event,
};
use super::{Credentials, Kv};

const DEADLINE: Duration = Duration::from_secs(10);

struct Fixture {
    replica: Replica,
    service: Service,
    kv: Kv,
    admin: Secret,
}

impl Fixture {
    async fn new() -> Self {
        let replica = Replica::memory(ReplicaId(1)).await;
        let admin = Secret::generate(SecretKind::AdminKey);
        let tenant = Secret::generate(SecretKind::ApiKey);
        let first = ControlPlane {
            admin_key: admin.digest(),
            tenant_key: Some(tenant.digest()),
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/12".into(),
            serving_ca_pem: String::new(),
            limits: Settings::default(),
        };
        control_plane(&replica, &first, DEADLINE).await.expect("the first objects are created");

        let credentials = Credentials::new(replica.clone());
        tokio::spawn(credentials.clone().invalidate_on_change());
        Self { service: Service::new(replica.clone()), kv: Kv::new(replica.clone(), credentials), replica, admin }
    }

    /// Sends a put as an HTTP request, with a bearer token if one is given, and returns its status.
    async fn put_as(&self, secret: Option<&str>) -> Code {
        let put = PutRequest { key: "a".into(), value: "x".into(), expected_revision: None }.encode_to_vec();
        let length = u32::try_from(put.len()).expect("short").to_be_bytes();
        let message = [&[0], &length[..], &put].concat();
        let mut request = axum::http::Request::post("/quilt.kv.v1.Kv/Put").header("content-type", "application/grpc");
        if let Some(secret) = secret {
            request = request.header("authorization", format!("Bearer {secret}"));
        }

        let response = self.kv.handle(request.body(Body::from(message)).expect("a request")).await;
        // Only a failed call has its status in the headers. That of a successful call is in the trailers, after the
        // reply.
        Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
    }

    async fn put(&self, key: &str, expected_revision: Option<u64>) -> Result<u64, Status> {
        let put = PutRequest { key: key.into(), value: "x".into(), expected_revision };
        Ok(self.service.put(Request::new(put)).await?.into_inner().revision)
    }

    async fn delete(&self, key: &str) -> u64 {
        let delete = DeleteRequest { key: key.into(), expected_revision: None };
        self.service.delete(Request::new(delete)).await.expect("deleted").into_inner().revision
    }

    async fn get(&self, key: &str, revision: u64) -> Option<u64> {
        let get = GetRequest { key: key.into(), revision, ..GetRequest::default() };
        let reply = self.service.get(Request::new(get)).await.expect("read").into_inner();
        reply.item.map(|item| item.mod_revision)
    }
}

/// Writes check the expected revision, and reads at an earlier revision see the earlier value.
#[tokio::test]
async fn keys_are_compared_and_read_at_old_revisions() {
    let kv = Fixture::new().await;

    let first = kv.put("a", Some(0)).await.expect("absent");
    assert_eq!(kv.put("a", Some(0)).await.expect_err("present").code(), Code::FailedPrecondition);
    let second = kv.put("a", Some(first)).await.expect("unchanged");
    assert_eq!(kv.get("a", 0).await, Some(second));
    assert_eq!(kv.get("a", first).await, Some(first));

    kv.delete("a").await;
    assert_eq!(kv.get("a", 0).await, None);
    assert_eq!(kv.get("a", second).await, Some(second));

    for bad in ["", "a\0b"] {
        assert_eq!(kv.put(bad, None).await.expect_err("no key").code(), Code::InvalidArgument);
    }
}

/// The pages of a range have every key with the prefix once, in order, and all at the same revision. A key that equals
/// the prefix is included.
#[tokio::test]
async fn ranges_are_paged() {
    let kv = Fixture::new().await;
    for key in ["p", "p/1", "p/2", "p/3", "q", "o"] {
        kv.put(key, None).await.expect("put");
    }

    let mut keys = Vec::new();
    let mut after = String::new();
    let mut revision = 0;
    loop {
        let range = RangeRequest { prefix: "p".into(), after: after.clone(), limit: 2, revision, consistency: 0 };
        let page = kv.service.range(Request::new(range)).await.expect("read").into_inner();
        revision = page.revision;
        keys.extend(page.items.into_iter().map(|item| item.key));
        after = keys.last().cloned().expect("a first page");
        kv.put("p/9", None).await.expect("put after the revision of these pages");
        if !page.more {
            break;
        }
    }

    assert_eq!(keys, ["p", "p/1", "p/2", "p/3"]);

    let all = kv.service.range(Request::new(RangeRequest::default())).await.expect("read").into_inner();
    assert_eq!(all.items.len(), 7);
    assert!(!all.more);
}

/// A deletion stops at its limit and returns the next key. Keys without the prefix stay.
#[tokio::test]
async fn ranges_are_deleted_in_steps() {
    let fixture = Fixture::new().await;
    for key in ["a", "b", "b1", "b2", "b3", "c"] {
        fixture.put(key, None).await.expect("stored");
    }

    let mut from = String::new();
    let mut deleted = Vec::new();
    loop {
        let request = DeleteRangeRequest { prefix: "b".into(), from, limit: 2 };
        let reply = fixture.service.delete_range(Request::new(request)).await.expect("deleted").into_inner();
        deleted.push(reply.deleted);
        from = reply.next;
        if from.is_empty() {
            break;
        }
    }

    assert_eq!(deleted, [2, 2]);
    for (key, there) in [("a", true), ("b", false), ("b3", false), ("c", true)] {
        assert_eq!(fixture.get(key, 0).await.is_some(), there, "{key}");
    }

    let after_prefix = DeleteRangeRequest { prefix: "b".into(), from: "c".into(), limit: 0 };
    let refused = fixture.service.delete_range(Request::new(after_prefix)).await.expect_err("an empty range");
    assert_eq!(refused.code(), Code::InvalidArgument);

    let rest = fixture.service.delete_range(Request::new(DeleteRangeRequest::default())).await.expect("deleted");
    assert_eq!(rest.into_inner().deleted, 2);
}

/// A watch sends every change under its prefix after the given revision, once and in order.
#[tokio::test]
async fn watches_are_limited_to_their_prefix() {
    let kv = Fixture::new().await;
    let before = kv.put("w/1", None).await.expect("put");
    let watch = WatchRequest { what: Some(What::Prefix("w/".into())), after_revision: before };
    let mut replies = kv.service.watch(Request::new(watch)).await.expect("watching").into_inner();
    let opened = replies.next().await.expect("open").expect("open");
    assert!(opened.events.is_empty());

    let mut expected = vec![(event::Kind::Put, kv.put("w/2", None).await.expect("put"))];
    kv.put("v", None).await.expect("put");
    expected.push((event::Kind::Delete, kv.delete("w/1").await));

    let mut seen: Vec<Event> = Vec::new();
    while seen.len() < expected.len() {
        seen.extend(replies.next().await.expect("open").expect("events").events);
    }

    let seen: Vec<_> =
        seen.iter().map(|event| (event.kind(), event.item.as_ref().map_or(0, |item| item.mod_revision))).collect();
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn an_admin_key_needs_all_rights() {
    let kv = Fixture::new().await;
    let roster = Roster::new(kv.replica.clone(), DEADLINE);
    let sender = PresentedKeys::from_text(kv.admin.plain(), 0);

    for (role, code) in [(AdminRole::View, Code::PermissionDenied), (AdminRole::Admin, Code::Ok)] {
        let new = NewAdminKey { name: "a".into(), role: Some(role), ttl_secs: Some(3600) };
        let created = roster.create_admin_key(&sender, &new).await.expect("created");
        assert_eq!(kv.put_as(Some(&created.key)).await, code);
    }
}

/// A console token, which the web console gets at a login, stops working when it expires and at the logout. Unlike the
/// admin key that it was created with, the token is never cached as valid.
#[tokio::test]
async fn a_console_token_expires_and_ends_at_the_logout() {
    let kv = Fixture::new().await;
    let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), kv.replica.clone());
    let server = Server::new(std::sync::Arc::clone(&api), vec![api.console_mount()]);
    let call = async |method: &str, secret: &str| {
        let request = axum::http::Request::builder().method(method).uri(SESSION_PATH);
        let request = request.header("authorization", format!("Bearer {secret}")).body(Body::empty());
        let response = server.handle(request.expect("a request")).await.expect("answered");
        axum::body::to_bytes(response.into_body(), usize::MAX).await.expect("a body")
    };

    let session: Session = serde_json::from_slice(&call("POST", kv.admin.plain()).await).expect("a session");
    let token = session.token.expect("a token");

    for (minutes, is_valid) in [(470, true), (481, false)] {
        let later = PresentedKeys::from_text(&token, kv.replica.cluster_time_ms() + minutes * 60_000);
        assert_eq!(later.authenticate_admin(&kv.replica.own_view()).expect("read").is_some(), is_valid);
    }

    assert_eq!(kv.put_as(Some(&token)).await, Code::Ok);
    call("DELETE", &token).await;
    assert_eq!(kv.put_as(Some(&token)).await, Code::Unauthenticated);
}

/// Calls without a key or with a tenant's key are refused. A revoked admin key stops working although it was cached.
#[tokio::test]
async fn the_admin_key_is_required() {
    let kv = Fixture::new().await;
    assert_eq!(kv.put_as(None).await, Code::Unauthenticated);

    for secret in [Secret::generate(SecretKind::AdminKey), Secret::generate(SecretKind::ApiKey)] {
        assert_eq!(kv.put_as(Some(secret.plain())).await, Code::Unauthenticated);
    }

    for _ in 0..3 {
        assert_eq!(kv.put_as(Some(kv.admin.plain())).await, Code::Ok);
    }

    let credential = Key::new("", "quilt.sh", "credentials", "", kv.admin.digest().as_str()).expect("valid");
    let revoke = Txn::new(Vec::new(), vec![Op::delete(&credential)]);
    kv.replica.propose(revoke, DEADLINE).await.expect("revoked");

    let refused = async {
        while kv.put_as(Some(kv.admin.plain())).await == Code::Ok {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, refused).await.expect("a revoked key is refused");
}

#[tokio::test]
async fn keys_belong_to_no_cluster() {
    let kv = Fixture::new().await;
    kv.put("a", None).await.expect("put");

    let view = kv.replica.read(Consistency::Linearizable, DEADLINE).await.expect("read");
    let limit = Limit { records: 100, bytes: 1 << 20 };
    let clusters = KeyPrefix::resource("", "quilt.sh", "clusters").expect("valid");
    let clusters = view.scan(&clusters, None, limit).expect("scan").records;
    assert!(!clusters.is_empty());

    for (cluster, _) in clusters {
        let all = KeyPrefix::cluster(cluster.parts().name).expect("valid");
        let keys = view.scan(&all, None, limit).expect("scan").records;
        assert!(keys.iter().all(|(key, _)| key.parts().name != "a"));
    }
}
