//! [`World`]: a whole cluster in memory for tests. It has the stored records, the controllers' cache of them, and a
//! loop that reconciles until nothing changes. A *plan* is the transaction that one reconcile returns, and its
//! *compares* are its preconditions.
//!
//! `reviewer.rs` gives such a [`World`] admission webhooks.

pub(crate) mod reviewer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_proto::leader_service::{decode, encode};
use quilt_proto::{Key, KeyPrefix, Record, Revision, Txn, compare, op};
use quilt_values::canonical;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use self::reviewer::Webhook;
use crate::cache::object::Object;
use crate::cache::{Change, Cluster};
use crate::memory::heartbeats::Heartbeats;
use crate::memory::heartbeats::copy::CopyRequest;
use crate::memory::scaling::ScalingHistory;
use crate::plan::runaway::Runaways;
use crate::plan::{PendingEvent, Plan};
use crate::route::{is_cached, is_ignored, work_of, work_of_uncached};
use crate::view::brake::Brake;
use crate::view::entropy::Entropy;
use crate::view::reviews::AccountReviews;
use crate::view::work::{Controller, Work};
use crate::view::{Allowance, LoadError, Settings, Source, Urgency, View};

pub(crate) struct World {
    pub(crate) cluster: Cluster,
    pub(crate) records: Records,
    pub(crate) heartbeats: Heartbeats,
    brake: Brake,
    pub(crate) runaways: Runaways,
    pub(crate) webhook: Option<Webhook>,
    /// The Events of all plans that [`World::step`] has applied.
    pub(crate) events: Vec<PendingEvent>,
    pub(crate) scaling: ScalingHistory,
    pub(crate) now: Timestamp,
    pub(crate) cluster_ms: u64,
    pub(crate) urgency: Urgency,
    pub(crate) settings: Settings,
    pub(crate) allowance: Allowance<'static>,
    /// All writes so far, one for each revision.
    pub(crate) history: Vec<Written>,
    pub(crate) work: BTreeSet<Work>,
    revision: u64,
    later: BTreeMap<Work, Timestamp>,
}

/// A key and its new value, or `None` if it was deleted.
pub(crate) type Written = (Key, Option<canonical::Canonical>);

/// The stored records, and the CA of the control plane.
#[derive(Default)]
pub(crate) struct Records(pub(crate) BTreeMap<Key, Record>, pub(crate) Option<&'static str>);

impl Source for Records {
    fn root_ca(&self) -> Option<Arc<str>> {
        self.1.map(Into::into)
    }

    fn record(&self, key: &Key) -> Result<Option<Record>, LoadError> {
        Ok(self.0.get(key).cloned())
    }

    fn page(&self, prefix: &KeyPrefix, after: Option<&Key>, limit: u32) -> Result<Vec<(Key, Record)>, LoadError> {
        let found = self.0.iter().filter(|(key, _)| prefix.contains(key) && after.is_none_or(|after| *key > after));
        Ok(found.take(limit as usize).map(|(key, record)| (key.clone(), record.clone())).collect())
    }
}

const HEARTBEAT_SECS: u64 = 10;
pub(crate) const START: Timestamp = Timestamp(1_767_866_400_000);

impl World {
    pub(crate) fn new() -> Self {
        let heartbeats = Heartbeats::default();
        heartbeats.gained(0);
        Self {
            cluster: Cluster::new("c"),
            records: Records::default(),
            heartbeats,
            brake: Brake::default(),
            runaways: Runaways::default(),
            webhook: None,
            events: Vec::new(),
            scaling: ScalingHistory::default(),
            now: START,
            cluster_ms: 0,
            urgency: Urgency::Normal,
            settings: Settings::default(),
            allowance: Allowance::default(),
            history: Vec::new(),
            work: BTreeSet::new(),
            revision: 0,
            later: BTreeMap::new(),
        }
    }

    pub(crate) fn key(group: &str, resource: &str, namespace: &str, name: &str) -> Key {
        Key::new("c", group, resource, namespace, name).expect("valid")
    }

    /// Writes an object as a client would, filling in name, namespace and uid from the key.
    pub(crate) fn put(&mut self, key: &Key, mut value: Value) {
        let parts = key.parts();
        value["metadata"]["name"] = json!(parts.name);
        if !parts.namespace.is_empty() {
            value["metadata"]["namespace"] = json!(parts.namespace);
        }
        if value["metadata"]["uid"].is_null() {
            value["metadata"]["uid"] = json!(format!("uid-{}-{}", parts.resource, parts.name));
        }
        if value["metadata"]["creationTimestamp"].is_null() {
            value["metadata"]["creationTimestamp"] = json!(self.now.rfc3339());
        }

        let encoded = canonical::encode(&value);
        self.store(key, &encoded);
    }

    fn store(&mut self, key: &Key, encoded: &canonical::Canonical) {
        self.revision += 1;
        self.history.push((key.clone(), Some(encoded.clone())));

        let created = self.records.0.get(key).map_or(self.revision, |record| record.create_revision);
        let record = Record {
            create_revision: created,
            mod_revision: self.revision,
            // A value that is not a Kubernetes object has no `resourceVersion`, so no revision is inserted into it.
            value: if encoded.splice_at == 0 { encoded.bytes.clone() } else { encoded.splice(self.revision) },
            splice_at: encoded.splice_at,
            ..Record::default()
        };
        self.records.0.insert(key.clone(), record.clone());

        if is_ignored(key) {
            return;
        }

        let object = Object::read(key, Revision::new(self.revision), &record.value).expect("an object");
        let change = if is_cached(&object) { self.cluster.put(object) } else { self.cluster.remove(key) };
        self.heartbeats.observe("c", &change, || self.cluster_ms);
        self.runaways.note_change(&self.cluster, &change, || self.cluster_ms);
        work_of(&self.cluster, &change, None, &mut self.work);
        work_of_uncached(&self.cluster, key, &mut self.work);
        self.cluster.advance_to(Revision::new(self.revision));
    }

    pub(crate) fn delete(&mut self, key: &Key) {
        self.revision += 1;
        self.history.push((key.clone(), None));
        let Some(record) = self.records.0.remove(key) else { return };

        let change = self.cluster.remove(key);
        let value: Value = serde_json::from_slice(&record.value).expect("json");
        self.runaways.note_change(&self.cluster, &change, || self.cluster_ms);
        work_of(&self.cluster, &change, value["metadata"]["uid"].as_str(), &mut self.work);
        work_of_uncached(&self.cluster, key, &mut self.work);
        self.cluster.advance_to(Revision::new(self.revision));
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Value> {
        self.records.0.get(key).map(|record| serde_json::from_slice(&record.value).expect("json"))
    }

    /// Reads an object, changes it and writes it back.
    pub(crate) fn change(&mut self, key: &Key, change: impl FnOnce(&mut Value)) {
        let mut value = self.get(key).expect("present");
        change(&mut value);
        self.put(key, value);
    }

    /// Returns all objects of a resource, in the order of their keys.
    pub(crate) fn all(&self, group: &str, resource: &str) -> Vec<(Key, Value)> {
        let prefix = KeyPrefix::resource("c", group, resource).expect("valid");
        let found = self.records.0.iter().filter(|(key, _)| prefix.contains(key));
        found.map(|(key, record)| (key.clone(), serde_json::from_slice(&record.value).expect("json"))).collect()
    }

    /// Reconciles a key, and returns the plan without applying it. It also checks that a webhook which allows
    /// everything would not change the plan, so every test that calls this method checks that too.
    pub(crate) fn plan(&self, controller: Controller, key: &Key) -> Plan {
        let work = (controller, key.clone());
        let entropy = Entropy::new(u128::from(self.revision) << 64 | u128::from(self.now.0));
        let plan = self.plan_under(self.webhook.clone(), &work, &entropy);

        if self.webhook.is_none()
            && let Some(effect) = self.find_effect_of_review(&plan, &work, &entropy)
        {
            panic!("a webhook that allows everything changes the plan of {effect}");
        }
        plan
    }

    pub(crate) fn make_view<'a>(&'a self, work: &Work, reviews: &'a AccountReviews) -> View<'a> {
        View {
            cluster: &self.cluster,
            source: &self.records,
            settings: self.settings,
            heartbeats: &self.heartbeats,
            brake: &self.brake,
            scaling: &self.scaling,
            urgency: self.urgency,
            reviews,
            allowance: self.allowance,
            pause: self.runaways.find_pause(work, self.cluster_ms),
        }
    }

    /// Applies a plan whose compares have to hold.
    pub(crate) fn apply(&mut self, plan: &Plan) {
        assert!(self.commit(plan), "a compare fails:\n{plan}");
    }

    /// Applies a plan if its compares hold, as the state machine does. Returns whether they do.
    pub(crate) fn commit(&mut self, plan: &Plan) -> bool {
        let txn = plan.txn();
        let holds = txn.compares.iter().all(|wanted| {
            let key = Key::from_bytes(wanted.key.clone()).expect("a key");
            let found = self.records.0.get(&key).map_or(0, |record| record.mod_revision);
            wanted.condition == Some(compare::Condition::ModRevision(found))
        });

        if holds {
            self.write(&txn);
        }
        holds
    }

    /// Repeats the writes of another world, as a watch delivers them.
    pub(crate) fn replay(&mut self, writes: &[Written]) {
        for (key, value) in writes {
            match value {
                Some(value) => self.store(key, value),
                None => self.delete(key),
            }
        }
    }

    /// Returns the world as a new leader knows it after it has listed all records.
    pub(crate) fn listed(&self) -> Self {
        let mut world = Self {
            records: Records(self.records.0.clone(), self.records.1),
            now: self.now,
            cluster_ms: self.cluster_ms,
            revision: self.revision,
            heartbeats: Heartbeats::default(),
            ..Self::new()
        };

        world.heartbeats.gained(self.cluster_ms);
        world.restart();
        world
    }

    /// Takes over from `leader` as a new leader: copies its heartbeats, and loads the cache of objects after that.
    pub(crate) fn succeed(&mut self, leader: &Self) {
        let copy = leader.heartbeats.make_copy(CopyRequest::default(), leader.cluster_ms).expect("leads");
        self.heartbeats.lost();
        self.heartbeats.take_copy(decode(&encode(&copy)).expect("a copy"));
        self.heartbeats.gained(self.cluster_ms);

        for node in self.cluster.resource("", "nodes", "") {
            let change = Change { key: node.key.clone(), before: None, after: Some(Arc::clone(node)) };
            self.heartbeats.observe("c", &change, || self.cluster_ms);
        }
    }

    /// Makes the writes of a transaction, whatever its compares say.
    pub(crate) fn write(&mut self, txn: &Txn) {
        for op in &txn.ops {
            match op.kind.as_ref().expect("a kind") {
                op::Kind::Put(put) => {
                    let key = Key::from_bytes(put.key.clone()).expect("a key");
                    let encoded = canonical::Canonical { bytes: put.value.clone(), splice_at: put.splice_at };
                    self.store(&key, &encoded);
                }
                op::Kind::DeleteRange(_) => unreachable!("no plan deletes a range"),
                op::Kind::Delete(delete) => self.delete(&Key::from_bytes(delete.key.clone()).expect("a key")),
            }
        }
    }

    /// Reconciles one key. Returns whether that wrote anything, or `None` if there is nothing left to do.
    pub(crate) fn step(&mut self) -> Option<bool> {
        let due: Vec<Work> =
            self.later.iter().filter(|(_, at)| **at <= self.now).map(|(work, _)| work.clone()).collect();
        for work in due {
            self.later.remove(&work);
            self.work.insert(work);
        }

        let work = self.work.pop_first()?;
        let plan = self.plan(work.0, &work.1);

        if let Some(at) = plan.requeue_at {
            self.later.insert(work.clone(), at);
        }

        let writes = !plan.writes.is_empty();
        if writes {
            self.runaways.note_proposal(&self.cluster, &work, &plan, self.cluster_ms);
            self.apply(&plan);
            self.runaways.note_success(&work, self.cluster_ms);
        }

        self.events.extend(plan.events.iter().cloned());
        self.scaling.apply_change(plan.scaling.clone());
        if plan.more {
            self.work.insert(work);
        }

        Some(writes)
    }

    /// Reconciles until nothing changes, and calls `check` after every transaction.
    pub(crate) fn settle_with(&mut self, mut check: impl FnMut(&Self)) {
        for _ in 0..10_000 {
            match self.step() {
                Some(true) => check(self),
                Some(false) => {}
                None => return,
            }
        }
        panic!("does not settle: {:?}", self.work);
    }

    /// Rebuilds the cache and the queued work from the stored records, as a new leader does.
    pub(crate) fn restart(&mut self) {
        self.cluster = Cluster::new("c");
        self.runaways = Runaways::default();
        self.work = BTreeSet::new();
        self.later = BTreeMap::new();

        for (key, record) in self.records.0.iter().filter(|(key, _)| !is_ignored(key)) {
            let object = Object::read(key, Revision::new(record.mod_revision), &record.value).expect("an object");
            if is_cached(&object) {
                self.cluster.put(object);
            }
        }

        self.cluster.advance_to(Revision::new(self.revision));
        for object in self.cluster.all() {
            let change = Change { key: object.key.clone(), before: None, after: Some(Arc::clone(object)) };
            work_of(&self.cluster, &change, None, &mut self.work);
        }
    }

    pub(crate) fn settle(&mut self) {
        self.settle_with(|_| {});
    }

    /// Lets time pass, with heartbeats of the nodes in `alive`, and reconciles until nothing changes.
    pub(crate) fn pass(&mut self, seconds: u64, alive: &[&str]) {
        self.pass_time(seconds, alive);
        self.settle();
    }

    pub(crate) fn pass_time(&mut self, seconds: u64, alive: &[&str]) {
        self.heartbeats.confirm(self.cluster_ms, seconds * 1000);

        let pauses = std::iter::repeat_n(HEARTBEAT_SECS, usize::try_from(seconds / HEARTBEAT_SECS).expect("small"));
        for pause in pauses.chain([seconds % HEARTBEAT_SECS]) {
            self.suspend(pause);
            for node in alive {
                self.heartbeats.beat("c", node, self.cluster_ms, self.now.0).expect("leads");
            }
        }

        self.heartbeats.confirm(self.cluster_ms, 0);
    }

    /// Lets time pass in which the leader does not run.
    pub(crate) const fn suspend(&mut self, seconds: u64) {
        self.now = self.now.plus_secs(seconds);
        self.cluster_ms += seconds * 1000;
    }

    /// Adds a ready node of a Quilt agent.
    pub(crate) fn node(&mut self, name: &str) -> Key {
        let key = Self::key("", "nodes", "", name);
        self.put(
            &key,
            json!({
                "metadata": {"labels": {"quilt.sh/agent": "true"}},
                "spec": {}, "status": {"conditions": [{"type": "Ready", "status": "True"}]},
            }),
        );
        key
    }

    /// Binds every pending Pod to `node`, starts it, and removes deleted Pods, as a scheduler and an agent would.
    pub(crate) fn run_pods(&mut self, node: &str) {
        for (key, pod) in self.all("", "pods") {
            if pod["metadata"]["deletionTimestamp"].is_string() {
                self.delete(&key);
            } else if pod["status"]["phase"] == "Pending" {
                self.run_pod(&key, node);
            }
        }
    }

    /// Binds and starts every pending Pod.
    pub(crate) fn run_new_pods(&mut self, node: &str) {
        for (key, pod) in self.all("", "pods") {
            if pod["status"]["phase"] == "Pending" && pod["metadata"]["deletionTimestamp"].is_null() {
                self.run_pod(&key, node);
            }
        }
    }

    pub(crate) fn run_pod(&mut self, key: &Key, node: &str) {
        let now = self.now.rfc3339();
        self.change(key, |pod| {
            if pod["spec"]["nodeName"].is_null() {
                pod["spec"]["nodeName"] = json!(node);
            }
            pod["status"]["phase"] = json!("Running");
            pod["status"]["podIP"] = json!("10.0.0.9");
            pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True", "lastTransitionTime": now}]);
        });
    }
}
