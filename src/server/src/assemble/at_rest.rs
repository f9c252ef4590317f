//! Tests encryption at rest: no file in a replica's data directory ever contains the data of a Secret.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_kube_api::authn::{Secret, SecretKind};
use quilt_kube_api::bootstrap::{ControlPlane, control_plane};
use quilt_kube_api::limits::Settings;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_proto::{ClusterId, ReplicaId};
use quilt_raft::{Consistency, Options, Parts, Replica};
use quilt_storage::{Home, Identity};
use serde_json::{Value, json};

const DEADLINE: Duration = Duration::from_secs(20);

/// Returns random text, which does not compress and occurs nowhere else.
fn marker() -> String {
    let random: Vec<u8> = (0..3).flat_map(|_| uuid::Uuid::new_v4().into_bytes()).collect();
    STANDARD.encode(random)
}

/// Whether a file below `dir` contains any 12 consecutive bytes of `text`. It looks for parts, because compression may
/// break up the whole text.
fn is_readable_in(dir: &Path, text: &str) -> bool {
    let parts: Vec<&[u8]> = text.as_bytes().windows(12).collect();
    let mut queue = vec![dir.to_owned()];
    while let Some(path) = queue.pop() {
        if path.is_dir() {
            queue.extend(std::fs::read_dir(&path).expect("listed").map(|entry| entry.expect("an entry").path()));
            continue;
        }

        // The file may have been deleted since it was listed.
        let bytes = std::fs::read(&path).unwrap_or_default();
        if bytes.windows(12).any(|window| parts.contains(&window)) {
            return true;
        }
    }

    false
}

struct Fixture {
    home: Home,
    replica: Replica,
    server: Server,
    admin: Secret,
}

impl Fixture {
    async fn open(dir: &Path) -> Self {
        let home = Home::open(dir, Identity { cluster: "test".into(), replica: 1 }).expect("a data directory");
        let options = Options::new(ReplicaId(1), "test");
        let replica = Replica::open(options, Parts::from_home(&home), None).await.expect("opens");
        if !replica.admin().is_initialized().await.expect("known") {
            let members = BTreeMap::from([(ReplicaId(1), String::new())]);
            replica.admin().initialize(members).await.expect("initialized");
        }
        replica.ready().wait_for(|ready| *ready).await.expect("ready");

        let admin = Secret::generate(SecretKind::AdminKey);
        let first = ControlPlane {
            admin_key: admin.digest(),
            tenant_key: None,
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/12".into(),
            serving_ca_pem: String::new(),
            limits: Settings::default(),
        };
        control_plane(&replica, &first, DEADLINE).await.expect("the first objects are created");

        let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), replica.clone());
        let server = Server::new(api, Vec::new());
        Self { home, replica, server, admin }
    }

    async fn send(&self, method: &str, path: &str, body: &Value) -> Value {
        let request = Request::builder()
            .method(method)
            .uri(format!("/api/v1/namespaces/default/{path}"))
            .header("authorization", format!("Bearer {}", self.admin.plain()))
            .header("content-type", if method == "PATCH" { "application/merge-patch+json" } else { "application/json" })
            .body(Body::from(if body.is_null() { String::new() } else { body.to_string() }))
            .expect("a request");

        let (parts, body) = self.server.handle(request).await.expect("an answer").into_parts();
        let bytes = axum::body::to_bytes(body, 1 << 20).await.expect("a body");
        assert!(parts.status.is_success(), "{method} {path}: {}", String::from_utf8_lossy(&bytes));
        serde_json::from_slice(&bytes).expect("JSON")
    }

    /// Compacts all history, takes a snapshot and truncates the log.
    async fn compact(&self) {
        let view = self.replica.read(Consistency::Linearizable, DEADLINE).await.expect("a view");
        let admin = self.replica.admin();
        admin.compact(&ClusterId::built_in(), view.revision()).await.expect("compacted");
        admin.snapshot().await.expect("a snapshot");
        admin.purge_log(0).await.expect("purged");
    }

    async fn close(self) {
        self.replica.shutdown().await;
        drop((self.server, self.replica, self.home));
    }
}

/// Secrets are created, patched, applied and replaced. Their values are in no file of the replica after the writes,
/// after compaction and a snapshot, or after a restart. The data of a ConfigMap is found, which proves that the search
/// works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_file_contains_a_secret() {
    let dir = std::env::temp_dir().join(format!("quiltd-at-rest-{}", uuid::Uuid::new_v4()));
    let plane = Fixture::open(&dir).await;
    let open = marker();
    let secrets = [marker(), marker(), marker(), marker()];
    let check = |when: &str| {
        for secret in &secrets {
            for form in [secret.clone(), STANDARD.encode(secret)] {
                assert!(!is_readable_in(&dir, &form), "a secret is readable {when}");
            }
        }
        assert!(is_readable_in(&dir, &open), "the search does not find the data of a ConfigMap {when}");
    };

    let [posted, patched, applied, put] = &secrets;
    plane.send("POST", "configmaps", &json!({"metadata": {"name": "open"}, "data": {"k": open}})).await;
    plane.send("POST", "secrets", &json!({"metadata": {"name": "s"}, "stringData": {"k": posted}})).await;
    plane.send("PATCH", "secrets/s", &json!({"data": {"more": STANDARD.encode(patched)}})).await;
    let manifest = json!({"metadata": {"name": "t"}, "stringData": {"k": applied}});
    let mut with_note = manifest.clone();
    with_note["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/last-applied-configuration": manifest.to_string()});
    let mut stored = plane.send("POST", "secrets", &with_note).await;
    stored["data"]["put"] = json!(STANDARD.encode(put));
    let stored = plane.send("PUT", "secrets/t", &stored).await;
    assert_eq!(stored["data"]["k"], STANDARD.encode(applied));
    check("after writes");

    plane.compact().await;
    check("after compaction and a snapshot");

    plane.close().await;
    check("after a stop");

    let plane = Fixture::open(&dir).await;
    plane.compact().await;
    check("after a restart");
    plane.close().await;
    std::fs::remove_dir_all(&dir).expect("removed");
}
