//! The load of Kubernetes clients: they create, update, patch, delete, read and list `ConfigMaps`. They share a few
//! names, so that their requests conflict.
//!
//! A *step* is one action of a client. A *stage* is a part of a run with its own objects and its own *history*, the
//! record of its requests and watches.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quilt_test_support::Rng;
use reqwest::Method;
use serde_json::{Value, json};

use super::session::{Answer, As, Call, Session};
use super::shape::{Shape, revision};
use super::stage::{Stage, WatchSettings};
use super::watcher::{WatchPlan, listed};
use crate::cluster::text;
use crate::history::{Freshness, Object, Outcome, Page, Reader, Request, Selector, Writers};

/// The number of different names.
const NAMES: u64 = 24;
/// The values of the label `group`, for selectors.
const GROUPS: [&str; 3] = ["a", "b", "c"];
/// The name of the object that watches and lists with a field selector ask for.
const SELECTED_NAME: &str = "o-7";
/// The key under which a stage remembers the revision of an earlier list.
const LISTED: &str = "listed";
/// How often a compare-and-set is tried, as in client-go.
const ATTEMPTS: u32 = 4;
/// The time limit for the last writes of a stage.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_SIZE: u64 = 5;
/// Bytes of padding, which make the objects as large as common ones.
const PADDING: usize = 400;

/// The index of the `ConfigMaps` among the collections (the sets of watched objects) in the stage's history.
pub(super) const CONFIG_MAPS: u16 = 0;

pub(super) fn namespace(stage: &Stage) -> String {
    format!("oracle-{}", stage.tag)
}

fn path(stage: &Stage) -> String {
    format!("/api/v1/namespaces/{}/configmaps", namespace(stage))
}

/// Adds the `ConfigMaps` to a stage and opens all their watches. They must be the stage's first collection.
pub(super) fn watch(stage: &Stage, sessions: &[Session], rng: &mut Rng) {
    let id = stage.collection(sessions, &path(stage), Shape::ConfigMap, Writers::Ours, &As::Admin, rng);
    debug_assert_eq!(id, CONFIG_MAPS);
    let Some(watched) = stage.watched().into_iter().find(|watched| watched.id == id) else { return };

    let group = |group: &str| Some(Selector::Group(group.to_owned()));
    for settings in [
        WatchSettings { selector: group("a"), ..WatchSettings::ROAMING },
        WatchSettings { selector: group("b"), initial: true, ..WatchSettings::ROAMING },
        WatchSettings { selector: Some(Selector::Name(SELECTED_NAME.to_owned())), ..WatchSettings::ROAMING },
        WatchSettings { initial: true, ..WatchSettings::ROAMING },
        WatchSettings { reader: Reader::Slow, ..WatchSettings::PINNED },
        WatchSettings::ROAMING,
    ] {
        stage.watch(rng.one(sessions), &watched, settings, rng);
    }
}

/// One client while it runs one step.
struct ClientStep<'a> {
    stage: &'a Stage,
    session: &'a Session,
    rng: Rng,
}

/// Runs one random step.
pub(super) async fn step(stage: &Arc<Stage>, session: &Session, rng: Rng) {
    let mut client = ClientStep { stage, session, rng };
    match client.rng.below(100) {
        0..18 => client.create().await,
        18..44 => client.read_and_update().await,
        44..52 => client.update_from_cache().await,
        52..65 => client.patch().await,
        65..75 => client.delete().await,
        75..89 => client.get().await,
        89..94 => client.list().await,
        _ => client.list_in_pages().await,
    }
}

/// Creates a last object in each group, so that every watch with a label selector has a final event to wait for.
pub(super) async fn finish(stage: &Arc<Stage>, session: &Session, seed: u64) {
    let ends = (0..).zip(GROUPS).map(async |(number, group)| {
        let mut client = ClientStep { stage, session, rng: Rng::new(seed).child(number) };
        let name = format!("end-{group}");
        let started = Instant::now();
        // The wait is limited, since the cluster may be down. The lists that end the stage then get no answer, which is
        // recorded.
        while started.elapsed() < FINISH_TIMEOUT {
            let answer = client.create_as(&name, group).await;
            // After 409 the object exists from an earlier attempt.
            let exists = answer.refused().map_or_else(|| !answer.is_unknown(), |code| code == 409);
            if exists {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    join_all(ends).await;
}

impl ClientStep<'_> {
    fn random_name(&mut self) -> String {
        format!("o-{}", self.rng.below(NAMES))
    }

    fn object(name: &str) -> Object {
        Object { collection: CONFIG_MAPS, name: name.to_owned() }
    }

    fn random_group(&mut self) -> &'static str {
        GROUPS[usize::try_from(self.rng.below(3)).unwrap_or(0)]
    }

    fn body(&self, name: &str, group: &str, value: &str) -> Value {
        let labels = json!({"group": group, "run": self.stage.tag});
        let data = json!({"value": value, "padding": "x".repeat(PADDING)});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}, "data": data})
    }

    /// Returns the last revision of an object that any client of the stage has seen.
    fn recall_revision(&self, name: &str) -> Option<u64> {
        self.stage.recall(name)?.parse().ok()
    }

    /// Sends a request through a random replica, records it, and remembers the revision in its answer.
    async fn ask(&mut self, call: Call<'_>, request: Request) -> Answer {
        let replica_index = self.session.any(&mut self.rng);
        let object = request.object().cloned();
        let deletes = matches!(request, Request::Delete { .. });

        let answer = self
            .session
            .ask(&self.stage.recorder, replica_index, call, request, |body| match body["kind"].as_str() {
                Some("ConfigMap") if !deletes => Outcome::Object(Shape::ConfigMap.seen(body)),
                Some("ConfigMapList") => listed(Shape::ConfigMap, body),
                _ => Outcome::Done { uid: text(&body["details"]["uid"]) },
            })
            .await;

        if let (Some(object), Outcome::Object(seen)) = (object, &answer.outcome) {
            self.stage.learn(&object.name, seen.revision.to_string());
        }
        answer
    }

    async fn create(&mut self) {
        let name = self.random_name();
        let group = self.random_group();
        let answer = self.create_as(&name, group).await;
        // A client without an answer tries again, with another value.
        if answer.is_unknown() {
            self.create_as(&name, group).await;
        }
    }

    async fn create_as(&mut self, name: &str, group: &str) -> Answer {
        let value = self.stage.value();
        let path = path(self.stage);
        let body = self.body(name, group, &value);
        let request = Request::Create { object: Self::object(name), value, key: None };
        self.ask(Call::new(As::Admin, Method::POST, &path).body(&body), request).await
    }

    async fn put(&mut self, name: &str, expected: u64) -> Answer {
        let value = self.stage.value();
        let group = self.random_group();
        let path = format!("{}/{name}", path(self.stage));

        let mut body = self.body(name, group, &value);
        body["metadata"]["resourceVersion"] = expected.to_string().into();
        let request = Request::Update { object: Self::object(name), value, expected: Some(expected) };
        self.ask(Call::new(As::Admin, Method::PUT, &path).body(&body), request).await
    }

    /// Reads an object and writes it back with a compare-and-set. Retries after a conflict.
    async fn read_and_update(&mut self) {
        let name = self.random_name();
        for _ in 0..ATTEMPTS {
            let read = self.read(&name, Freshness::Latest).await;
            let Outcome::Object(seen) = read.outcome else { return };
            if self.put(&name, seen.revision).await.refused() != Some(409) {
                return;
            }
        }
    }

    /// Writes with a remembered revision instead of reading first, like a controller with a cache.
    async fn update_from_cache(&mut self) {
        let name = self.random_name();
        match self.recall_revision(&name) {
            Some(revision) => drop(self.put(&name, revision).await),
            None => self.create().await,
        }
    }

    async fn patch(&mut self) {
        let name = self.random_name();
        let value = self.stage.value();
        let path = format!("{}/{name}", path(self.stage));
        let mut body = json!({"data": {"value": value}});
        if self.rng.percent(50) {
            body["metadata"] = json!({"labels": {"group": self.random_group()}});
        }

        let request = Request::Patch { object: Self::object(&name), value };
        self.ask(Call::new(As::Admin, Method::PATCH, &path).body(&body), request).await;
    }

    async fn delete(&mut self) {
        let name = self.random_name();
        let path = format!("{}/{name}", path(self.stage));
        let known = self.recall_revision(&name);
        let expected = if known.is_some() && self.rng.percent(40) { known } else { None };
        let body = expected.map(|revision: u64| json!({"preconditions": {"resourceVersion": revision.to_string()}}));

        let mut call = Call::new(As::Admin, Method::DELETE, &path);
        call.body = body.as_ref();
        self.ask(call, Request::Delete { object: Self::object(&name), expected }).await;
    }

    async fn read(&mut self, name: &str, freshness: Freshness) -> Answer {
        let mut path = format!("{}/{name}", path(self.stage));
        match freshness {
            Freshness::Latest => {}
            Freshness::Any => path.push_str("?resourceVersion=0"),
            Freshness::AtLeast(revision) | Freshness::Exactly(revision) => {
                path.push_str(&format!("?resourceVersion={revision}"));
            }
        }

        let request = Request::Get { object: Self::object(name), freshness };
        self.ask(Call::new(As::Admin, Method::GET, &path), request).await
    }

    async fn get(&mut self) {
        let name = self.random_name();
        let known = self.recall_revision(&name);
        let freshness = match (self.rng.below(10), known) {
            (0..2, _) => Freshness::Any,
            (2, Some(revision)) => Freshness::AtLeast(revision),
            _ => Freshness::Latest,
        };
        self.read(&name, freshness).await;
    }

    async fn list(&mut self) {
        let selector = match self.rng.below(5) {
            0 => Some(Selector::Group(self.random_group().to_owned())),
            1 => Some(Selector::Name(SELECTED_NAME.to_owned())),
            _ => None,
        };

        let name = self.random_name();
        let known = self.recall_revision(&name);
        let (freshness, version) = match (self.rng.below(10), known) {
            (0, _) => (Freshness::Any, "&resourceVersion=0".to_owned()),
            (1, Some(revision)) => (Freshness::AtLeast(revision), format!("&resourceVersion={revision}")),
            (2..4, _) => match self.stage.recall(LISTED).and_then(|listed| listed.parse().ok()) {
                Some(revision) => {
                    (Freshness::Exactly(revision), format!("&resourceVersion={revision}&resourceVersionMatch=Exact"))
                }
                None => (Freshness::Latest, String::new()),
            },
            _ => (Freshness::Latest, String::new()),
        };

        let path = format!("{}?{}{version}", path(self.stage), WatchPlan::query(selector.as_ref()));
        let request = Request::List { collection: CONFIG_MAPS, selector, freshness, page: Page::Whole };
        let answer = self.ask(Call::new(As::Admin, Method::GET, &path), request).await;

        // A later step repeats some lists at exactly their revision, through a random replica.
        let is_remembered = self.rng.percent(20);
        if let Outcome::Items { revision, .. } = answer.outcome
            && freshness == Freshness::Latest
            && is_remembered
        {
            self.stage.learn(LISTED, revision.to_string());
        }
    }

    /// Lists in pages, each through a random replica.
    async fn list_in_pages(&mut self) {
        let selector = self.rng.percent(30).then(|| Selector::Group(self.random_group().to_owned()));
        let first = format!("{}?limit={PAGE_SIZE}&{}", path(self.stage), WatchPlan::query(selector.as_ref()));
        let mut path = first.clone();
        let mut page = Page::First;

        loop {
            let request = Request::List {
                collection: CONFIG_MAPS,
                selector: selector.clone(),
                freshness: Freshness::Latest,
                page,
            };
            let answer = self.ask(Call::new(As::Admin, Method::GET, &path), request).await;

            let token = text(&answer.body["metadata"]["continue"]);
            if token.is_empty() || !matches!(answer.outcome, Outcome::Items { .. }) {
                return;
            }
            debug_assert!(revision(&answer.body["metadata"]["resourceVersion"]) > 0);
            path = format!("{first}&continue={token}");
            page = Page::After(answer.id);
        }
    }
}
