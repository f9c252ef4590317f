//! [`Customer`], the fixture of the tests of volume backups: a tenant with one cluster and one node, on which the
//! PersistentVolumeClaim `data` asks for backups. The node stores them in a restic *repository* in an S3 bucket, for
//! which `Memory` stands in.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::http::problem::Problem;
use quilt_values::volumes::BACKUP_EVERY;
use serde_json::{Value, json};

use super::bind;
use super::memory::Memory;
use crate::server::Quilt;
use crate::tenancy::backup_records::BACKUP_SECRET;
use crate::tests::{Joined, LONG, Plane};
use crate::volume_backups::sweep::{Sweep, SweepJob, SweepSchedule};

pub(super) struct Customer {
    pub(super) plane: Plane,
    pub(super) store: Memory,
    /// The id of the tenant.
    pub(super) id: String,
    pub(super) node: Joined,
}

/// Returns the path of a file in a restic repository, which is named after the SHA-256 of its content.
pub(super) fn name_file(kind: &str, content: &[u8]) -> String {
    format!("{kind}/{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, content)))
}

fn open_api(plane: &Plane, store: &Memory) -> Arc<Quilt> {
    Arc::new(Quilt::with_backup_store(Arc::clone(&plane.quilt.api), Some(Arc::new(store.clone()))))
}

impl Customer {
    pub(super) async fn start() -> Self {
        let mut plane = Plane::start().await;
        let store = Memory::default();
        plane.quilt = open_api(&plane, &store);

        let roster = Roster::new(plane.replica.clone(), LONG);
        roster.change_setting(BACKUP_SECRET, |_: Option<Value>| json!({})).await.expect("stored");
        Self::join(&plane, &store, "acme").await
    }

    /// Creates another customer on the same control plane and store.
    pub(super) async fn join(plane: &Plane, store: &Memory, name: &str) -> Self {
        let made = plane.operator("POST", "/api/admin/tenants", json!({"name": name})).await.expect(201);
        let [id, key] = ["tenant_id", "api_key"].map(|field| made[field].as_str().expect("text").to_owned());
        let plane =
            Plane { quilt: Arc::clone(&plane.quilt), replica: plane.replica.clone(), admin: plane.admin.clone(), key };

        let node = plane.register(&plane.cluster("c", "10.42.0.0/16", 24).await, "n1", json!({})).await;
        bind(&plane, &node, "data", [json!({BACKUP_EVERY: "1h"}), json!({})]).await;
        Self { plane, store: store.clone(), id, node }
    }

    /// Continues with an API that has nothing in memory, as after a restart or on another replica.
    pub(super) fn change_replica(&mut self) {
        self.plane.quilt = open_api(&self.plane, &self.store);
    }

    /// Sends the node's request for a file in the repository of the claim `data`.
    pub(super) fn request(&self, method: &str, file: &str, body: Body) -> BoxFuture<'static, Response<Body>> {
        let request =
            Request::builder().method(method).uri(self.node.path(&format!("volumes/pvc-data/restic/own/{file}")));
        let request = request.header("x-quilt-node-token", &self.node.token).body(body).expect("a request");
        let quilt = Arc::clone(&self.plane.quilt);
        let is_backup = method == "POST" && file.starts_with("snapshots/");
        async move {
            // Backups are ordered by the millisecond at which they arrive, so each one waits for the next millisecond.
            let before_ms = quilt.api.replica.wall_ms();
            while is_backup && quilt.api.replica.wall_ms() == before_ms {
                tokio::task::yield_now().await;
            }

            quilt.serve(request).await
        }
        .boxed()
    }

    /// Sends the node's request for the file with this `content`. Returns the status.
    pub(super) async fn send(&self, method: &str, kind: &str, content: &[u8]) -> u16 {
        self.request(method, &name_file(kind, content), content.to_vec().into()).await.status().as_u16()
    }

    pub(super) async fn download(&self, file: &str) -> Bytes {
        let body = self.request("GET", file, Body::empty()).await.into_body();
        axum::body::to_bytes(body, usize::MAX).await.expect("a body")
    }

    /// Sends the tenant's request to a path below the cluster's `volume-backups`.
    pub(super) async fn ask(&self, method: &str, rest: &str, body: Value) -> Value {
        self.plane
            .tenant(method, &format!("/api/clusters/{}/volume-backups{rest}", self.node.cluster), body)
            .await
            .expect(200)
    }

    pub(super) async fn list(&self, query: &str) -> Value {
        self.ask("GET", query, Value::Null).await["backups"].take()
    }

    /// Sends an operator's request to a path below the tenant.
    pub(super) async fn administer(&self, method: &str, rest: &str, body: Value) -> Value {
        self.plane.operator(method, &format!("/api/admin/tenants/{}{rest}", self.id), body).await.expect(200)
    }

    pub(super) async fn read_usage(&self) -> Value {
        self.administer("PATCH", "/budget", json!({})).await["usage"]["backup_bytes"].take()
    }

    /// Stores a file in the trash, the directory in which deleted files stay for a week, as if it had been deleted
    /// `days` ago.
    pub(super) fn put_in_trash(&self, file: &str, days: u64) {
        let day = self.plane.replica.wall_ms() / 86_400_000 - days;
        self.store.put(format!("{}/default/data/trash/{day}/{file}", self.node.cluster), "x".into());
    }

    /// Runs the leader's maintenance of the bucket as it would run `days` from now, in this `epoch`. The epoch of a
    /// control plane changes with each restore of its state.
    pub(super) async fn try_sweep(&self, days: u64, epoch: u64) -> Result<(), Problem> {
        let api = &*self.plane.quilt.api;
        let now_ms = api.replica.wall_ms() + days * 86_400_000;
        let sweep = Sweep { api, store: &self.store, epoch, now_ms };
        for job in SweepJob::ALL {
            sweep.run(job, &mut SweepSchedule::default()).await?;
        }
        Ok(())
    }

    pub(super) async fn sweep(&self, days: u64) {
        self.try_sweep(days, 0).await.expect("swept");
    }
}
