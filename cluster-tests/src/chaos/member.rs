//! [`Member`]: a client of one replica of quiltd, or of one member of etcd. It sends the small reads and writes that
//! show whether the member serves, and asks the member about its health.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CONFIG_MAPS, Client, Reply};
use crate::cluster::{elements, text, voters};

/// A read or write that takes longer has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A question about health that takes longer counts as unanswered.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// The key `observed`, in base64.
const ETCD_KEY: &str = "b2JzZXJ2ZWQ=";

#[derive(Debug, Clone)]
pub(super) enum Member {
    Quiltd { client: Client, readyz: &'static str },
    Etcd(Client),
}

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// A linearizable read.
    Read,
    Write,
}

impl Access {
    pub(super) const BOTH: [Self; 2] = [Self::Read, Self::Write];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// What a member says about itself. A field is `None` if the member did not answer that question.
#[derive(Debug, Clone)]
pub(super) struct Health {
    pub(super) asked: Instant,
    pub(super) is_ready: Option<bool>,
    pub(super) status: Option<StatusClaims>,
}

/// The fields of a replica's answer to `/api/admin/status` that are compared with how it serves reads and writes.
#[derive(Debug, Clone, Default)]
pub(super) struct StatusClaims {
    /// Whether the replica is in contact with a leader.
    pub(super) has_contact: bool,
    pub(super) leads: bool,
    pub(super) term: u64,
    /// Whether the field `summary` starts with `healthy`. Only a leader's summary can.
    pub(super) is_healthy: bool,
    pub(super) failures_tolerated: u64,
    pub(super) voters: Vec<u64>,
    pub(super) alarms: Vec<String>,
}

impl Member {
    pub(super) async fn request(&self, access: Access) -> Result<()> {
        let reply = tokio::time::timeout(REQUEST_TIMEOUT, self.send(access)).await;
        let reply = reply.with_context(|| format!("no answer in {REQUEST_TIMEOUT:?}"))??;
        ensure!(reply.status.is_success(), "{}: {}", reply.status, reply.body["message"]);
        Ok(())
    }

    async fn send(&self, access: Access) -> Result<Reply> {
        match (self, access) {
            (Self::Quiltd { client, .. }, Access::Read) => client.get("/api/v1/namespaces/default").await,
            (Self::Quiltd { client, .. }, Access::Write) => change_config_map(client).await,
            (Self::Etcd(client), Access::Read) => client.post("/v3/kv/range", &json!({"key": ETCD_KEY})).await,
            (Self::Etcd(client), Access::Write) => {
                client.post("/v3/kv/put", &json!({"key": ETCD_KEY, "value": ETCD_KEY})).await
            }
        }
    }

    pub(super) async fn ask_health(&self) -> Health {
        let asked = Instant::now();
        let get = async |client: &Client, path| tokio::time::timeout(HEALTH_TIMEOUT, client.get(path)).await.ok()?.ok();
        let (ready, status) = match self {
            Self::Quiltd { client, readyz } => tokio::join!(get(client, *readyz), get(client, "/api/admin/status")),
            Self::Etcd(client) => (get(client, "/health").await, None),
        };

        let status = status.and_then(|reply| reply.expect(200).ok());
        Health { asked, is_ready: ready.map(|reply| reply.status == 200), status: status.as_ref().map(read_claims) }
    }
}

/// Writes a ConfigMap with server-side apply. There are enough objects that concurrent writes do not conflict, and few
/// enough that the state does not grow in a long run.
async fn change_config_map(client: &Client) -> Result<Reply> {
    const OBJECTS: u64 = 256;
    static WRITES: AtomicU64 = AtomicU64::new(0);

    let count = WRITES.fetch_add(1, Ordering::Relaxed);
    let name = format!("observed-{}", count % OBJECTS);
    let data = json!({"count": count.to_string()});
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});

    let request = client.request(Method::PATCH, &format!("{CONFIG_MAPS}/{name}?fieldManager=chaos"));
    client.send(request.header("content-type", "application/apply-patch+yaml").body(body.to_string())).await
}

fn read_claims(status: &Value) -> StatusClaims {
    StatusClaims {
        // Knowing a leader is not enough: the field `contact` must be `held`, or absent, as it is in early releases of
        // quiltd.
        has_contact: !status["leader"].is_null() && status["contact"].as_str().is_none_or(|contact| contact == "held"),
        leads: status["leader"] == status["id"],
        term: status["term"].as_u64().unwrap_or(0),
        is_healthy: text(&status["summary"]).starts_with("healthy"),
        failures_tolerated: status["failures_tolerated"].as_u64().unwrap_or(0),
        voters: voters(status),
        alarms: elements(&status["alarms"]).map(text).collect(),
    }
}
