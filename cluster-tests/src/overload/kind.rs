//! [`Kind`]: the kinds of overload, each with the objects that it needs, its credential and its request.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use reqwest::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};

use super::bystanders::WATCHED;
use crate::client::{CONFIG_MAPS, Client, Credential};
use crate::cluster::{Cluster, text};

const LARGE_BYTES: usize = 900_000;
const LISTED_BYTES: usize = 2_000;
const LISTED_OBJECTS: usize = 5_000;
/// A refusal costs about as much as sending 35 of these. With a far smaller state, four refusals for each watch that is
/// served would take more than half of the CPU time, whatever a replica does.
const WATCHED_OBJECTS: usize = 1_000;

const WATCH: &str = "?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
const WATCH_FROM_NOW: &str = "?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan";
const INITIAL_END: &str = "k8s.io/initial-events-end";
/// The bookmark with [`INITIAL_END`] is shorter than this.
const BOOKMARK_BYTES: usize = 512;
const LIST_FORMS: [&str; 3] =
    ["application/json;as=Table;g=meta.k8s.io;v=v1", "application/json", "application/vnd.kubernetes.protobuf"];

/// The JSON of a ConfigMap behind its name. It is rendered once, so that the client costs little.
static LARGE_BODY: LazyLock<Bytes> = LazyLock::new(|| render_after_name(LARGE_BYTES));
static SMALL_BODY: LazyLock<Bytes> = LazyLock::new(|| render_after_name(200));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    SmallWrites,
    LargeWrites,
    LargeGets,
    /// Lists as a table, in JSON, in protobuf and as the initial events of a watch, in turn.
    LargeLists,
    /// Watches with initial events. Under overload their clients read nothing, and every second one follows changes instead.
    UnreadWatches,
    /// Watches with initial events. The overload begins when the leader is killed.
    Reconnects,
}

/// How a request has ended.
pub(super) enum Outcome {
    /// It was served. A watch is still open.
    Served(Option<Response>),
    /// It got 429 with `Retry-After` and a message, in place of its response.
    Refused,
}

/// Whether a client reads the body of a successful response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    All,
    Nothing,
}

fn render_after_name(bytes: usize) -> Bytes {
    format!(r#""}},"data":{{"text":"{}"}}}}"#, "x".repeat(bytes)).into()
}

pub(super) fn config_map(name: &str, bytes: usize) -> Value {
    json!({"metadata": {"name": name}, "data": {"text": "x".repeat(bytes)}})
}

impl Kind {
    /// Creates the objects that the requests read.
    pub(super) async fn prepare(self, admin: &Client) -> Result<()> {
        let (count, bytes) = match self {
            Self::SmallWrites | Self::LargeWrites => return Ok(()),
            Self::LargeGets => (1, LARGE_BYTES),
            Self::LargeLists => (LISTED_OBJECTS, LISTED_BYTES),
            Self::UnreadWatches | Self::Reconnects => (WATCHED_OBJECTS, LISTED_BYTES),
        };

        let create = async |number| {
            admin.post(CONFIG_MAPS, &config_map(&format!("m{number}"), bytes)).await?.expect(201).map(drop)
        };
        stream::iter(0..count).map(create).buffer_unordered(64).try_collect().await
    }

    /// Returns the credential of the requests. The kinds differ in it, so that each credential is overloaded.
    pub(super) async fn find_credential(self, cluster: &Cluster, admin: &Client) -> Result<Credential> {
        Ok(Credential::Bearer(match self {
            Self::LargeWrites | Self::LargeGets => cluster.manifest().admin_token.clone(),
            Self::SmallWrites | Self::UnreadWatches => cluster.manifest().api_key.clone(),
            Self::LargeLists | Self::Reconnects => create_service_account(admin).await?,
        }))
    }

    /// Sends the request with this number. Any end but success and a clear refusal is an error.
    pub(super) async fn send(
        self,
        client: &Client,
        number: usize,
        reading: Reading,
        timeout: Duration,
    ) -> Result<Outcome> {
        tokio::time::timeout(timeout, self.exchange(client, number, reading)).await.context("timed out")?
    }

    async fn exchange(self, client: &Client, number: usize, reading: Reading) -> Result<Outcome> {
        let mut response =
            self.build_request(client, number, reading).send().await.map_err(reqwest::Error::without_url)?;
        if !response.status().is_success() {
            return check_refusal(response).await.map(|()| Outcome::Refused);
        }
        if reading == Reading::Nothing {
            return Ok(Outcome::Served(Some(response)));
        }

        if response.url().query().is_none() {
            while response.chunk().await?.is_some() {}
            return Ok(Outcome::Served(None));
        }
        read_initial_events(&mut response).await?;
        Ok(Outcome::Served((self == Self::Reconnects).then_some(response)))
    }

    fn build_request(self, client: &Client, number: usize, reading: Reading) -> RequestBuilder {
        let watch = || client.request(Method::GET, &format!("{CONFIG_MAPS}{WATCH}"));
        let create = |rest: &Bytes| {
            let head = format!(r#"{{"metadata":{{"name":"w{number}"#);
            let request = client.request(Method::POST, CONFIG_MAPS).header(CONTENT_TYPE, "application/json");
            request.body([head.as_bytes(), rest].concat())
        };

        match self {
            Self::SmallWrites => create(&SMALL_BODY),
            Self::LargeWrites => create(&LARGE_BODY),
            Self::LargeGets => client.request(Method::GET, &format!("{CONFIG_MAPS}/m0")),
            Self::LargeLists => match LIST_FORMS.get(number % (LIST_FORMS.len() + 1)) {
                Some(form) => client.request(Method::GET, CONFIG_MAPS).header(ACCEPT, *form),
                None => watch(),
            },
            Self::UnreadWatches if reading == Reading::Nothing && number.is_multiple_of(2) => {
                client.request(Method::GET, &format!("{WATCHED}{WATCH_FROM_NOW}"))
            }
            Self::UnreadWatches | Self::Reconnects => watch(),
        }
    }
}

/// Creates a service account that may do everything in its namespace, and returns its token.
async fn create_service_account(admin: &Client) -> Result<String> {
    const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    admin.post(ACCOUNTS, &json!({"metadata": {"name": "load"}})).await?.expect(201)?;

    admin.wait_for(&format!("{RBAC}/clusterroles/cluster-admin"), 200).await?;
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"});
    let subject = json!({"kind": "ServiceAccount", "name": "load", "namespace": "default"});
    let binding = json!({"metadata": {"name": "load"}, "roleRef": role, "subjects": [subject]});
    admin.post(&format!("{RBAC}/namespaces/default/rolebindings"), &binding).await?.expect(201)?;

    let issued = admin.post(&format!("{ACCOUNTS}/load/token"), &json!({"spec": {}})).await?.expect(201)?;
    Ok(text(&issued["status"]["token"]))
}

/// Fails unless a response tells its client when to come back, and which pool is full.
async fn check_refusal(response: Response) -> Result<()> {
    let is_busy = response.status() == StatusCode::TOO_MANY_REQUESTS && response.headers().contains_key(RETRY_AFTER);
    let status = response.status();

    // The message is readable in protobuf too.
    let body = response.bytes().await?;
    let body = String::from_utf8_lossy(&body);
    ensure!(is_busy && body.contains("of this replica is full"), "{status}: {body}");
    Ok(())
}

async fn read_initial_events(watch: &mut Response) -> Result<()> {
    let mut tail = Vec::new();
    while !String::from_utf8_lossy(&tail).contains(INITIAL_END) {
        let chunk = watch.chunk().await?.context("a watch has ended in its initial events")?;
        tail.drain(..tail.len().saturating_sub(BOOKMARK_BYTES));
        tail.extend_from_slice(&chunk[chunk.len().saturating_sub(BOOKMARK_BYTES)..]);
    }
    Ok(())
}
