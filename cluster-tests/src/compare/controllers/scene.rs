//! [`Scene`]: the part of a shared control plane that belongs to one *run*, which is one play of a scenario.
//!
//! Scenarios compare quiltd's controllers with those of Kubernetes. A scene has the run's namespace, its *mirror* (a
//! copy of its objects, fed by watches), its webhook rules, its scripted kubelets and its metrics.
//!
//! Inside the comparison, the run's namespace is always written as `$NS`. The real name, such as `scene0007`, is put
//! into requests as they are sent. It is taken out of answers, watch events and admission reviews as they arrive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use regex::Regex;
use reqwest::Method;
use serde_json::Value;
use tokio::sync::Notify;

use super::kubelet::Kubelets;
use super::metrics::Sample;
use super::mirror::Mirror;
use super::selector::Selector;
use super::webhook::Rules;
use crate::client::{Client, Reply};
use crate::wait::LIMIT;

pub(super) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(super) const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
pub(super) const JSON_PATCH: &str = "application/json-patch+json";

static NAMESPACE: LazyLock<Regex> = LazyLock::new(|| Regex::new("scene[0-9]{4}").expect("the pattern is valid"));

pub(super) struct Scene {
    pub namespace: String,
    pub mirror: RefCell<Mirror>,
    pub rules: RefCell<Rules>,
    pub kubelets: RefCell<Kubelets>,
    pub samples: RefCell<Vec<Sample>>,
    /// Wakes all tasks that wait for a change of the mirror.
    pub changed: Notify,
    client: Client,
}

/// The scenes of a control plane by their namespaces.
#[derive(Default)]
pub(super) struct Scenes(RefCell<BTreeMap<String, Weak<Scene>>>);

impl Scenes {
    pub(super) fn open(&self, client: &Client) -> Rc<Scene> {
        let mut scenes = self.0.borrow_mut();
        let scene = Rc::new(Scene {
            namespace: format!("scene{:04}", scenes.len()),
            mirror: RefCell::default(),
            rules: RefCell::default(),
            kubelets: RefCell::default(),
            samples: RefCell::default(),
            changed: Notify::new(),
            client: client.clone(),
        });

        scenes.insert(scene.namespace.clone(), Rc::downgrade(&scene));
        scene
    }

    /// Parses JSON, and returns it with the scene that it mentions, unless that run has ended.
    pub(super) fn route(&self, json: &str) -> Result<(Option<Rc<Scene>>, Value)> {
        Ok((self.find(json), parse_json(json)?))
    }

    /// Returns the scene that a text mentions, unless that run has ended.
    pub(super) fn find(&self, text: &str) -> Option<Rc<Scene>> {
        self.0.borrow().get(NAMESPACE.find(text)?.as_str())?.upgrade()
    }

    pub(super) fn list_running(&self) -> Vec<Rc<Scene>> {
        self.0.borrow().values().filter_map(Weak::upgrade).collect()
    }
}

/// Parses JSON, with `$NS` in the place of every scene's namespace.
fn parse_json(json: &str) -> Result<Value> {
    NAMESPACE.replace_all(json, regex::NoExpand("$NS")).parse().with_context(|| format!("no JSON: {json:.200}"))
}

impl Scene {
    /// Replaces `$NS` with the real name of the namespace.
    pub(super) fn expand(&self, text: &str) -> String {
        text.replace("$NS", &self.namespace)
    }

    pub(super) async fn get(&self, path: &str) -> Result<Reply> {
        self.client.get(&self.expand(path)).await
    }

    pub(super) async fn post(&self, path: &str, body: &Value) -> Result<Reply> {
        self.write(Method::POST, path, "application/json", body).await
    }

    pub(super) async fn patch(&self, path: &str, media: &str, body: &Value) -> Result<Reply> {
        self.write(Method::PATCH, path, media, body).await
    }

    pub(super) async fn delete(&self, path: &str, options: &Value) -> Result<Reply> {
        self.write(Method::DELETE, path, "application/json", options).await
    }

    async fn write(&self, method: Method, path: &str, media: &str, body: &Value) -> Result<Reply> {
        let request = self.client.request(method, &self.expand(path)).header("content-type", media);
        let response = request.body(self.expand(&body.to_string())).timeout(LIMIT).send().await?;

        let status = response.status();
        let answer = response.text().await?;
        let body = parse_json(&answer).unwrap_or(Value::String(answer));
        if status.is_success() {
            self.mirror.borrow_mut().note_own_write(&body);
        }

        Ok(Reply { status, body })
    }

    /// Waits until the mirror has reached a state. Returns whether it has done so within the limit.
    pub(super) async fn wait_until(&self, limit: Duration, is_reached: impl Fn(&Mirror) -> bool) -> bool {
        let waiting = async {
            while !is_reached(&self.mirror.borrow()) {
                self.changed.notified().await;
            }
        };
        tokio::time::timeout(limit, waiting).await.is_ok()
    }

    /// Waits until an object matches a selector, which is given as text.
    pub(super) async fn wait_for(&self, selection: &str) -> Result<()> {
        let selector = Selector::parse(selection)?;
        let is_reached = self.wait_until(LIMIT, |mirror| !mirror.select(&selector).is_empty()).await;
        ensure!(is_reached, "not within {LIMIT:?}: {selection}");
        Ok(())
    }
}
