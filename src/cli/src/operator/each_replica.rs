//! [`EachReplica`]: requests to every single replica, ready or not. Finding them needs no leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use quilt_agent::replicas::read_advertised;
use quilt_api_types::status::Status;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::tls::files;
use quilt_host::{http, output};
use reqwest::Method;

use crate::client::session::{Limit, Request, Session};
use crate::client::{API_PORT, Connection};

pub(super) const STATUS: &str = "/api/admin/status";

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Only the replicas with these IDs, separated by commas; by default all that answer.
    #[arg(long, value_delimiter = ',', value_name = "ID")]
    replica: Vec<u64>,
    #[command(flatten)]
    connection: Connection,
}

pub(super) struct EachReplica {
    http: reqwest::Client,
    ca_pem: Option<String>,
    key: String,
    /// The time limit of each request.
    pub(super) timeout: Duration,
    /// The URLs of the replicas that answer, by ID.
    pub(super) found: BTreeMap<u64, String>,
    /// The replicas that do not answer, by ID, each with the reason.
    pub(super) missing: BTreeMap<u64, String>,
}

impl Selection {
    pub(super) fn all(connection: &Connection) -> Self {
        Self { replica: Vec::new(), connection: connection.clone() }
    }

    /// Finds the replicas, and warns of those that do not answer. It is an error if `--replica` names one of those.
    pub(super) async fn find(&self) -> anyhow::Result<EachReplica> {
        let connection = &self.connection;
        let session = Session::open(connection, Limit::Total)?;
        let response = session.send(&Request::get(STATUS)).await?;
        let asked = response.url().clone();
        let status: Status = response.json().await.with_context(|| format!("cannot read the status at '{asked}'"))?;
        if let Some(id) = self.replica.iter().find(|id| status.members.iter().all(|member| member.id != **id)) {
            return Err(Failure::NotFound(format!("there is no replica {id}"))).hint("quiltd status shows their IDs");
        }

        let is_wanted = |id: &u64| self.replica.is_empty() || self.replica.contains(id);
        let mut each = EachReplica::new(connection)?;
        let mut expected = each.locate_members(&asked, &status).await;
        expected.retain(|id, _| is_wanted(id));
        let own_urls =
            if connection.discovery.no_discovery { BTreeSet::new() } else { expected.values().cloned().collect() };
        let mut errors = each.identify(&own_urls).await;
        // The addresses in `--address` are tried last, since one of them may be a load balancer.
        if expected.is_empty() || expected.keys().any(|id| !each.found.contains_key(id)) {
            errors.extend(each.identify(&(&BTreeSet::from_iter(session.urls()) - &own_urls)).await);
        }

        each.found.retain(|id, _| is_wanted(id));
        for (id, url) in expected.into_iter().filter(|(id, _)| !each.found.contains_key(id)) {
            let why = errors.get(&url).map_or("it is at none of the known addresses", String::as_str);
            let text = format!("replica {id} does not answer: {why}");
            if each.found.is_empty() || self.replica.contains(&id) {
                return Err(Failure::Unavailable(text)).hint("if it runs, add its URL to --address");
            }
            output::note(&format!("warning: {text}"));
            each.missing.insert(id, why.to_owned());
        }
        Ok(each)
    }
}

impl EachReplica {
    fn new(connection: &Connection) -> anyhow::Result<Self> {
        let ca_pem = connection.ca.as_deref().map(files::read).transpose()?;
        let http = http::replicas_client(ca_pem.as_deref(), &connection.address, Limit::Total, connection.timeout)?;
        let key = connection.key(STATUS)?.unwrap_or_default();
        Ok(Self { http, ca_pem, key, timeout: connection.timeout, found: BTreeMap::new(), missing: BTreeMap::new() })
    }

    /// Returns the URL at which each member should answer. A member that has lost contact with the majority advertises
    /// no API address, so the host of its Raft peer address is used.
    async fn locate_members(&self, asked: &reqwest::Url, status: &Status) -> BTreeMap<u64, String> {
        let probe = self.http.get(format!("{}/readyz", asked.origin().ascii_serialization())).send().await.ok();
        let advertised = probe.map(|probe| read_advertised(probe.headers())).unwrap_or_default();
        let asked_port = asked.port_or_known_default().unwrap_or(API_PORT);
        let usual_port = advertised.values().next().map_or(asked_port, SocketAddr::port);

        let urls = status.members.iter().map(|member| {
            let peer_host = member.address.rsplit_once(':').map_or("", |(host, _)| host);
            let address =
                advertised.get(&member.id).map_or_else(|| format!("{peer_host}:{usual_port}"), ToString::to_string);
            (member.id, format!("https://{address}"))
        });
        urls.collect()
    }

    /// Adds the replicas that answer at `urls` to `found`, and returns the errors of the other URLs.
    async fn identify(&mut self, urls: &BTreeSet<String>) -> BTreeMap<String, String> {
        let answers = join_all(urls.iter().map(|url| self.send(url, Request::get(STATUS)))).await;
        let mut errors = BTreeMap::new();
        for (url, answer) in urls.iter().cloned().zip(answers) {
            match answer.and_then(|body| Ok(serde_json::from_slice::<Status>(&body)?)) {
                Ok(status) => _ = self.found.entry(status.id).or_insert(url),
                Err(error) => _ = errors.insert(url, exit::first_line(&error)),
            }
        }
        errors
    }

    /// Sends a request that can be repeated, and returns the body of the response.
    pub(super) async fn send(&self, url: &str, request: Request<'_>) -> anyhow::Result<Bytes> {
        let body = self.send_optional(url, request).await?;
        body.ok_or_else(|| Failure::Refused("its release does not support this".into()))
            .hint("upgrade it; quiltd status shows the releases")
    }

    /// Works like [`EachReplica::send`], but returns `None` if the replica answers 404.
    pub(super) async fn send_optional(&self, url: &str, request: Request<'_>) -> anyhow::Result<Option<Bytes>> {
        let attempt = || {
            let sent = self.http.request(Method::clone(request.method), format!("{url}{}", request.path));
            let sent = sent.bearer_auth(&self.key).timeout(self.timeout);
            request.body.into_iter().fold(sent, reqwest::RequestBuilder::json).send()
        };

        let response = match attempt().await {
            // The request is tried twice, since a replica that has lost contact with the majority closes its
            // connections after a moment.
            Err(error) if !error.is_timeout() => attempt().await,
            outcome => outcome,
        };

        let unreachable = |error| http::unreachable(url, self.ca_pem.as_deref(), &error);
        let response = response.map_err(unreachable)?;
        match response.status() {
            status if status.is_success() => response.bytes().await.map(Some).map_err(unreachable),
            reqwest::StatusCode::NOT_FOUND => Ok(None),
            _ => Err(http::response_error(response).await),
        }
    }
}
