//! Simulated clients. They write and read through random replicas, and report every request and answer to the checker
//! of the simulation's invariants.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quilt_proto::{Compare, Key, Op, Put, Revision, Txn};
use quilt_raft_simulated::model::Host;
use quilt_raft_simulated::{Consistency, Decision, ProposeError, Replica};
use quilt_test_support::Rng;

use crate::node::run_on;
use crate::observation::{Observation, Outcome, Write};
use crate::world::{CLUSTER, Simulation};

/// The number of keys with a TTL.
const EXPIRING: u64 = 4;

fn expiring(number: u64) -> Key {
    named(&format!("ttl{number}"), number)
}

pub(crate) fn key(number: u64) -> Key {
    named(&format!("k{number}"), number)
}

fn named(name: &str, number: u64) -> Key {
    Key::new(CLUSTER, "", "things", &format!("n{}", number % 3), name).expect("a valid key")
}

pub(crate) struct Client {
    pub(crate) sim: Arc<Simulation>,
    pub(crate) number: u64,
    pub(crate) rng: Rng,
    /// The number of unique values that the client has made.
    pub(crate) made: u64,
    pub(crate) kind: ClientKind,
}

pub(crate) struct PlannedWrite {
    pub(crate) key: Key,
    /// `None` deletes the key.
    pub(crate) value: Option<Bytes>,
    pub(crate) ttl_ms: u64,
    /// The revision the key must be at.
    pub(crate) expected: Option<Revision>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// Writes and reads keys of all kinds.
    Keys,
    /// Competes for limited resources, see `claim.rs`.
    Claims,
}

impl Client {
    /// Returns a text that no client has used before.
    pub(crate) fn unique(&mut self) -> String {
        self.made += 1;
        format!("c{}-{}", self.number, self.made)
    }

    fn value(&mut self) -> Bytes {
        // Values have many sizes, so that batches reach their limits in bytes at varying places.
        let padding = usize::try_from(self.rng.below(200)).unwrap_or(0);
        format!("{}-{}", self.unique(), "x".repeat(padding)).into()
    }

    fn any_key(&mut self) -> Key {
        key(self.rng.below(self.sim.plan.keys))
    }

    fn any_replica(&mut self) -> Option<(Host, Replica)> {
        let nodes = self.sim.nodes();
        self.rng.pick(&nodes)?.replica()
    }

    pub(crate) async fn run(mut self) {
        while self.sim.has_load() {
            let think = Duration::from_millis(self.rng.between(1, self.sim.plan.think_ms_max));
            self.sim.think(think).await;
            let Some((host, replica)) = self.any_replica() else { continue };

            if self.kind == ClientKind::Claims {
                self.claim(&host, &replica).await;
                continue;
            }
            if self.rng.percent(self.sim.plan.reads_percent) {
                let stale = self.rng.percent(30);
                let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
                self.read(&host, &replica, consistency).await;
                continue;
            }

            match self.rng.below(80) {
                0..30 => self.put(&host, &replica, 1).await,
                30..42 => self.create(&host, &replica).await,
                42..58 => self.swap(&host, &replica).await,
                58..68 => {
                    let ops = self.rng.between(2, 4);
                    self.put(&host, &replica, ops).await;
                }
                68..75 => self.delete(&host, &replica).await,
                _ => self.put_expiring(&host, &replica).await,
            }
        }
    }

    async fn put(&mut self, host: &Host, replica: &Replica, ops: u64) {
        let mut wanted: Vec<PlannedWrite> = Vec::new();
        for _ in 0..ops {
            let key = self.any_key();
            if wanted.iter().all(|other| other.key != key) {
                wanted.push(PlannedWrite { key, value: Some(self.value()), ttl_ms: 0, expected: None });
            }
        }
        self.propose(host, replica, wanted).await;
    }

    async fn create(&mut self, host: &Host, replica: &Replica) {
        let key = self.any_key();
        let value = self.value();
        let expected = Some(Revision::new(0));
        self.propose(host, replica, vec![PlannedWrite { key, value: Some(value), ttl_ms: 0, expected }]).await;
    }

    /// Reads a key, and writes it with a compare-and-swap on the revision that was read.
    async fn swap(&mut self, host: &Host, replica: &Replica) {
        let key = self.any_key();
        let value = self.value();
        let asked = replica.clone();
        let read_key = key.clone();
        let held = run_on(host, async move {
            let view = asked.read(Consistency::Stale, Duration::from_secs(2)).await.ok()?;
            view.get(&read_key).ok().map(|record| record.map_or(0, |record| record.mod_revision))
        });

        let Some(Some(held)) = held.await else { return };
        let expected = Some(Revision::new(held));
        self.propose(host, replica, vec![PlannedWrite { key, value: Some(value), ttl_ms: 0, expected }]).await;
    }

    async fn delete(&mut self, host: &Host, replica: &Replica) {
        let key = self.any_key();
        self.propose(host, replica, vec![PlannedWrite { key, value: None, ttl_ms: 0, expected: None }]).await;
    }

    async fn put_expiring(&mut self, host: &Host, replica: &Replica) {
        let number = self.rng.below(EXPIRING);
        let key = expiring(number);
        let value = self.value();
        let ttl_ms = self.rng.between(50, 5_000);
        self.propose(host, replica, vec![PlannedWrite { key, value: Some(value), ttl_ms, expected: None }]).await;
    }

    pub(crate) async fn propose(&mut self, host: &Host, replica: &Replica, wanted: Vec<PlannedWrite>) -> Outcome {
        let deadline = Duration::from_millis(self.rng.between(300, 10_000));
        self.propose_within(deadline, host, replica, wanted).await
    }

    pub(crate) async fn propose_within(
        &self,
        deadline: Duration,
        host: &Host,
        replica: &Replica,
        wanted: Vec<PlannedWrite>,
    ) -> Outcome {
        let request = self.sim.next_number();
        let writes: Vec<_> = wanted
            .iter()
            .map(|wanted| Write {
                key: wanted.key.bytes().clone(),
                value: wanted.value.clone(),
                expected: wanted.expected.map(Revision::get),
            })
            .collect();

        let mut txn = Txn::new(Vec::new(), Vec::new());
        for PlannedWrite { key, value, ttl_ms, expected } in wanted {
            if let Some(revision) = expected {
                txn.compares.push(Compare::at(&key, revision));
            }
            txn.ops.push(match value {
                Some(value) => Put { key: key.bytes().clone(), value, ttl_ms, ..Put::default() }.into(),
                None => Op::delete(&key),
            });
        }

        let checker = Arc::clone(&self.sim.checker);
        checker.observe(&Observation::Requested { request, writes: &writes });
        let asked = replica.clone();
        let answer = run_on(host, async move { asked.propose(txn, deadline).await }).await;

        let outcome = match answer {
            Some(Ok(Decision::Applied { first, last, .. })) => Outcome::Applied(first.get(), last.get()),
            Some(Ok(Decision::Rejected { .. })) => Outcome::Rejected,
            Some(Err(
                ProposeError::NotApplied
                | ProposeError::NotLeader
                | ProposeError::Overloaded { .. }
                | ProposeError::Exceeded(_),
            )) => Outcome::NotApplied,
            Some(Err(ProposeError::Invalid(text))) => {
                checker.fail("a well-formed request is taken", text);
                Outcome::Unknown
            }
            Some(Err(_)) | None => Outcome::Unknown,
        };

        checker.observe(&Observation::Answered { request, outcome: outcome.clone() });
        outcome
    }

    async fn read(&mut self, host: &Host, replica: &Replica, consistency: Consistency) {
        let keys: Vec<Key> = (0..self.rng.between(1, 3)).map(|_| self.any_key()).collect();
        let checker = Arc::clone(&self.sim.checker);
        let read = if consistency == Consistency::Linearizable { Some(self.sim.next_number()) } else { None };
        if let Some(read) = read {
            checker.observe(&Observation::ReadBegan { read });
        }

        if let Some(ReadResult { revision, found, written }) = read_keys(host, replica, consistency, keys).await {
            let replica = replica.id().0;
            checker.observe(&Observation::ReadEnded { read, replica, revision, found: &found, written: &written });
        }
    }
}

pub(crate) struct ReadResult {
    /// The revision of the state that was read.
    pub(crate) revision: u64,
    /// The keys with their values in the latest state, which hides expired keys.
    pub(crate) found: Vec<(Bytes, Option<Bytes>)>,
    /// The keys with their values at `revision`, which includes expired keys that are not deleted yet.
    pub(crate) written: Vec<(Bytes, Option<Bytes>)>,
}

/// Reads the given keys, and all keys that have a TTL. `None` when the replica cannot answer.
pub(crate) async fn read_keys(
    host: &Host,
    replica: &Replica,
    consistency: Consistency,
    keys: Vec<Key>,
) -> Option<ReadResult> {
    let asked = replica.clone();
    let looking = run_on(host, async move {
        let view = asked.read(consistency, Duration::from_secs(5)).await.ok()?;
        let at = view.at(view.revision()).ok()?;
        let mut found = Vec::new();
        let mut written = Vec::new();
        for key in keys.into_iter().chain((0..EXPIRING).map(expiring)) {
            for (view, values) in [(&view, &mut found), (&at, &mut written)] {
                let record = view.get(&key).ok()?;
                values.push((key.bytes().clone(), record.map(|record| record.value)));
            }
        }
        Some(ReadResult { revision: view.revision().get(), found, written })
    });
    looking.await.flatten()
}
