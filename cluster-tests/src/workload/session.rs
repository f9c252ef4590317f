//! [`Session`]: one client of a load, with its connections to every replica. It records each request once with its
//! outcome in the *history*, which is later checked for consistency; a retry is another request.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use quilt_test_support::Rng;
use reqwest::{Method, RequestBuilder};
use serde_json::Value;

use super::Targets;
use super::meter::{Meter, RequestResult};
use crate::client::{Client, Credential};
use crate::history::{OperationId, Outcome, Recorder, Request};

/// The connections to one replica.
#[derive(Debug, Clone)]
struct ReplicaClient {
    replica: u16,
    client: Client,
}

#[derive(Debug, Clone)]
pub(super) struct Session {
    /// The client's number in the history.
    number: u16,
    replicas: Arc<Vec<ReplicaClient>>,
    admin: Credential,
    tenant: Credential,
    timeout: Duration,
    meter: Arc<Meter>,
}

/// The identity with which a request is sent.
#[derive(Debug, Clone)]
pub(super) enum As {
    /// The administrator of the cluster `default`, which every control plane has.
    Admin,
    /// Tenant `default`, with its API key.
    Tenant,
    /// The holder of a join token.
    Joiner(String),
    /// The agent with this node token.
    Node(String),
}

/// An HTTP request before it is given to a replica.
#[derive(Debug)]
pub(super) struct Call<'a> {
    pub(super) who: As,
    pub(super) method: Method,
    pub(super) path: &'a str,
    pub(super) body: Option<&'a Value>,
    pub(super) header: Option<(&'static str, &'a str)>,
}

impl<'a> Call<'a> {
    pub(super) fn new(who: As, method: Method, path: &'a str) -> Self {
        Self { who, method, path, body: None, header: None }
    }

    pub(super) fn body(mut self, body: &'a Value) -> Self {
        self.body = Some(body);
        self
    }

    pub(super) fn header(mut self, name: &'static str, value: &'a str) -> Self {
        self.header = Some((name, value));
        self
    }
}

/// The result of a recorded request.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) id: OperationId,
    pub(super) outcome: Outcome,
    /// The JSON body of the response, or null.
    pub(super) body: Value,
}

impl Answer {
    /// Returns the HTTP status if the request was refused.
    pub(super) fn refused(&self) -> Option<u16> {
        match self.outcome {
            Outcome::Refused { code, .. } => Some(code),
            _ => None,
        }
    }

    pub(super) fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown { .. })
    }
}

impl Session {
    /// Creates the client with this `number`. `targets` has its credentials and its addresses of the replicas.
    pub(super) fn new(targets: &Targets, number: u16, timeout: Duration, meter: Arc<Meter>) -> Result<Self> {
        let replicas = targets.route(number).iter().map(|endpoint| {
            let client = Client::new(&endpoint.base, &targets.ca_pem, Credential::None)?;
            Ok(ReplicaClient { replica: endpoint.replica, client })
        });
        Ok(Self {
            number,
            replicas: Arc::new(replicas.collect::<Result<_>>()?),
            admin: Credential::Bearer(targets.admin_token.clone()),
            tenant: Credential::ApiKey(targets.api_key.clone()),
            timeout,
            meter,
        })
    }

    /// Returns the indexes of all replicas. An index is a position in this client's list of replicas, and not a
    /// replica's id.
    pub(super) fn replica_indexes(&self) -> std::ops::Range<usize> {
        0..self.replicas.len()
    }

    /// Returns the index of a random replica.
    pub(super) fn any(&self, rng: &mut Rng) -> usize {
        usize::try_from(rng.below(self.replicas.len() as u64)).unwrap_or(0)
    }

    /// Returns the id of the replica at an index.
    pub(super) fn replica(&self, replica_index: usize) -> u16 {
        self.replicas[replica_index % self.replicas.len()].replica
    }

    /// Builds a request that is not recorded, for watches and for preparations.
    pub(super) fn request(&self, replica_index: usize, call: &Call<'_>) -> RequestBuilder {
        let credential = match &call.who {
            As::Admin => self.admin.clone(),
            As::Tenant => self.tenant.clone(),
            As::Joiner(token) => Credential::Join(token.clone()),
            As::Node(token) => Credential::Node(token.clone()),
        };

        let target = &self.replicas[replica_index % self.replicas.len()];
        let mut request = target.client.with(credential).request(call.method.clone(), call.path);
        if let Some(body) = call.body {
            // `json` only sets the content type if there is none.
            if call.method == Method::PATCH {
                request = request.header("content-type", "application/merge-patch+json");
            }
            request = request.json(body);
        }
        if let Some((name, value)) = call.header {
            request = request.header(name, value);
        }

        request
    }

    /// Sends a request and records it. `read` converts the body of a success into an outcome.
    pub(super) async fn ask(
        &self,
        recorder: &Recorder,
        replica_index: usize,
        call: Call<'_>,
        request: Request,
        read: impl FnOnce(&Value) -> Outcome + Send,
    ) -> Answer {
        let sending = self.request(replica_index, &call).timeout(self.timeout);
        let pending = recorder.invoke(self.number, self.replica(replica_index), request);

        let (outcome, body) = match exchange(sending).await {
            Err(error) => (Outcome::Unknown { why: format!("{error:#}") }, Value::Null),
            Ok((status, Value::Null)) if status < 300 => {
                (Outcome::Unknown { why: format!("{status} with a body that is no JSON") }, Value::Null)
            }
            Ok((status, body)) if status < 300 => (read(&body), body),
            Ok((status, body)) => {
                let reason = body["reason"].as_str().or_else(|| body["error_code"].as_str());
                let reason = reason.map_or_else(|| summary(&body), str::to_owned);
                (Outcome::Refused { code: status, reason }, body)
            }
        };

        self.meter.request(match &outcome {
            Outcome::Unknown { .. } => RequestResult::Unknown,
            Outcome::Refused { .. } => RequestResult::Refused,
            _ => RequestResult::Acknowledged,
        });
        let id = pending.returned(outcome.clone());
        Answer { id, outcome, body }
    }
}

/// Shortens the body of an error that has no `reason`, to be recorded in place of the reason.
fn summary(body: &Value) -> String {
    body.to_string().chars().take(120).collect()
}

async fn exchange(request: RequestBuilder) -> Result<(u16, Value), reqwest::Error> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    let bytes = response.bytes().await?;
    Ok((status, serde_json::from_slice(&bytes).unwrap_or(Value::Null)))
}
