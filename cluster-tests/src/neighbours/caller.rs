//! [`Caller`]: a tenant's client in the noisy-neighbour test. It turns a [`Case`], which is a template of a request,
//! into a real request by filling in the tenant's ids and credentials.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use reqwest::{RequestBuilder, StatusCode};
use serde_json::Value;

use super::table::{Case, Sender};
use super::template::{Variables, expand};
use crate::client::{Client, Credential};
use crate::wait::{LIMIT, until};

/// The next value of the template variable `unique`, which differs in each request.
static UNIQUE: AtomicUsize = AtomicUsize::new(0);

/// The headers that ask for an upgrade to WebSocket.
const WEBSOCKET: [(&str, &str); 5] = [
    ("connection", "Upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
    ("sec-websocket-protocol", "v4.channel.k8s.io"),
];

#[derive(Clone)]
pub(super) struct Caller {
    pub(super) client: Client,
    /// A client that speaks HTTP/1.1, with a connection for each request.
    pub(super) http1: Client,
    pub(super) variables: Variables,
}

impl Caller {
    /// Creates a caller with connections of its own to the replica of `client`.
    pub(super) fn connect(client: &Client, variables: Variables) -> Result<Self> {
        let http1 = client.separate_with(reqwest::Client::builder().http1_only().pool_max_idle_per_host(0))?;
        Ok(Self { client: client.separate()?, http1, variables })
    }

    pub(super) fn expand(&self, template: &str) -> Result<String> {
        expand(template, &self.variables)
    }

    pub(super) fn build_request(&self, case: &Case) -> Result<RequestBuilder> {
        let mut variables = self.variables.clone();
        variables.insert("unique".to_owned(), UNIQUE.fetch_add(1, Ordering::Relaxed).to_string());
        for (name, value) in &case.with {
            variables.insert(name.clone(), self.expand(value)?);
        }
        let fill = |template: &str| expand(template, &variables);

        let credential = match case.sender {
            Sender::Owner => Credential::Bearer(fill("{api_key}")?),
            Sender::Account => Credential::Bearer(fill("{account_token}")?),
            Sender::Node => Credential::Node(fill("{node_token}")?),
            Sender::NewNode => Credential::Join(fill("{join_token}")?),
            Sender::Anonymous => Credential::None,
        };
        let (method, path) = case.send.split_once(' ').context("a case has a method and a path")?;
        let is_upgrade = case.status == Some(101);
        let client = if is_upgrade { &self.http1 } else { &self.client };
        let mut request = client.with(credential).request(method.parse()?, &fill(path)?);

        if is_upgrade {
            for (name, value) in WEBSOCKET {
                request = request.header(name, value);
            }
        }
        for (name, value) in &case.headers {
            request = request.header(name, fill(value)?);
        }

        let Some(body) = &case.body else { return Ok(request) };
        if !case.headers.contains_key("content-type") {
            let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
            request = request.header("content-type", media_type);
        }
        Ok(request.body(fill(body)?))
    }

    /// Sends the steps one after the other with [`Caller::send_politely`], and stores the variables from their answers.
    pub(super) async fn run_steps(&mut self, steps: &[Case]) -> Result<()> {
        for step in steps {
            for index in 0..step.times.unwrap_or(1) {
                self.variables.insert("i".to_owned(), index.to_string());
                let kept = self.send_politely(step).await.with_context(|| step.send.clone())?;
                self.variables.extend(kept);
            }
        }
        Ok(())
    }

    /// Creates the objects that the case's request needs or uses up, and returns a caller that has their ids.
    pub(super) async fn prepare_case(&self, case: &Case) -> Result<Self> {
        let mut prepared = self.clone();
        prepared.run_steps(&case.before).await?;
        Ok(prepared)
    }

    /// Sends a case, and retries while the replica is busy. If `case.wait` is set, any unexpected answer is retried.
    /// Returns the variables that the case extracts from the answer.
    pub(super) async fn send_politely(&self, case: &Case) -> Result<Variables> {
        until("the expected answer", || async {
            let (status, answer) = self.exchange(case).await?;
            let is_busy = matches!(status.as_u16(), 429 | 503);
            match check_answer(case, status, &answer) {
                Err(error) if is_busy || case.wait => Err(error),
                checked => Ok(checked),
            }
        })
        .await?
    }

    /// Sends a case once, and fails unless the answer is the expected one.
    pub(super) async fn send_once(&self, case: &Case) -> Result<()> {
        let (status, answer) = self.exchange(case).await?;
        check_answer(case, status, &answer).map(drop)
    }

    /// Sends a case, and returns the status and the body. The body of an endless response is not read.
    pub(super) async fn exchange(&self, case: &Case) -> Result<(StatusCode, String)> {
        let response = self.build_request(case)?.timeout(LIMIT).send().await?;
        let status = response.status();
        if case.endless && status.as_u16() < 300 {
            return Ok((status, String::new()));
        }

        Ok((status, response.text().await?))
    }
}

/// Fails unless the answer is the expected one. Returns the variables that the case extracts from the answer.
fn check_answer(case: &Case, status: StatusCode, answer: &str) -> Result<Variables> {
    let expected = case.status.unwrap_or(200);
    ensure!(status == expected, "expected {expected}, got {status}: {answer:.400}");
    ensure!(answer.contains(&case.says), "the answer does not say {:?}: {answer:.400}", case.says);

    let mut kept = Variables::new();
    for (name, pointer) in &case.keep {
        let document: Value = serde_json::from_str(answer)?;
        let value = document.pointer(pointer).with_context(|| format!("the answer lacks {pointer}: {answer:.400}"))?;
        kept.insert(name.clone(), value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    }
    Ok(kept)
}
