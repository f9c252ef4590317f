//! Simulated clients that compete for limited resources: the binding of a pod, the uses of a join token, and subnets.
//! Their transactions look like the product's: they compare the revisions of what they change, and claim what must be
//! unique by creating a key that must not exist.

use std::time::Duration;

use quilt_proto::{Key, Record, Revision};
use quilt_raft_simulated::model::Host;
use quilt_raft_simulated::{Consistency, Replica};

use crate::bug::Bug;
use crate::client::{Client, PlannedWrite};
use crate::node::run_on;
use crate::world::CLUSTER;

const PODS: u64 = 4;
const TOKENS: u64 = 2;
const NODES: u64 = 6;
const SUBNETS: u64 = 8;

/// The parsed value of a key that these clients write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim<'a> {
    /// A pod that is not bound yet.
    Waiting,
    /// A pod that is bound to a node.
    Placed(&'a str),
    /// A join token: its serial number, how many identities may join with it, and how many have joined.
    Token(&'a str, u64, u64),
    /// An identity that joined with the token that has this serial number.
    Admitted(&'a str),
    /// A node that has a subnet.
    Holds(u64),
    /// A subnet that is taken.
    Held,
}

/// Parses a value. Returns `None` for the values of other kinds of client.
pub(crate) fn parse_claim(value: &[u8]) -> Option<Claim<'_>> {
    let text = std::str::from_utf8(value).ok()?;
    let words: Vec<&str> = text.split(' ').collect();
    match words[..] {
        ["waiting", ..] => Some(Claim::Waiting),
        ["on", node, ..] => Some(Claim::Placed(node)),
        ["token", serial, uses_max, used, ..] => Some(Claim::Token(serial, uses_max.parse().ok()?, used.parse().ok()?)),
        ["admitted", serial, ..] => Some(Claim::Admitted(serial)),
        ["holds", subnet, ..] => Some(Claim::Holds(subnet.parse().ok()?)),
        ["held", ..] => Some(Claim::Held),
        _ => None,
    }
}

fn key(resource: &str, name: &str) -> Key {
    Key::new(CLUSTER, "", resource, "default", name).expect("a valid key")
}

/// The revision to compare with, unless a bug that was planted to test the simulation leaves out the comparison.
fn expected_unless_planted(bug: Bug, revision: u64) -> Option<Revision> {
    (!bug.is_planted()).then(|| Revision::new(revision))
}

impl Client {
    /// Makes one random attempt to claim a resource.
    pub(crate) async fn claim(&mut self, host: &Host, replica: &Replica) {
        let wanted = match self.rng.below(3) {
            0 => self.place(host, replica).await,
            1 => self.redeem(host, replica).await,
            _ => self.allocate(host, replica).await,
        };
        let Some(wanted) = wanted.filter(|wanted| !wanted.is_empty()) else { return };

        if self.rng.percent(25) {
            // Pause, so that the proposal is based on an old state, like that of a scheduler that was paused.
            let pause_ms = self.rng.between(1, 2 * self.sim.plan.think_ms_max);
            self.sim.think(Duration::from_millis(pause_ms)).await;
        }
        self.propose(host, replica, wanted).await;
    }

    /// Reads keys from this replica's own state, as a cache would.
    async fn read_stale(
        &mut self,
        host: &Host,
        replica: &Replica,
        keys: Vec<Key>,
    ) -> Option<Vec<(Key, Option<Record>)>> {
        let asked = replica.clone();
        let looking = run_on(host, async move {
            let view = asked.read(Consistency::Stale, Duration::from_secs(2)).await.ok()?;
            keys.into_iter().map(|key| view.get(&key).ok().map(|record| (key, record))).collect()
        });
        looking.await.flatten()
    }

    fn write(&mut self, key: Key, text: &str, expected: Option<Revision>) -> PlannedWrite {
        let value = format!("{text} {}", self.unique()).into();
        PlannedWrite { key, value: Some(value), ttl_ms: 0, expected }
    }

    /// Binds pending pods, several in one transaction. Creates pods that do not exist, and deletes some that do.
    async fn place(&mut self, host: &Host, replica: &Replica) -> Option<Vec<PlannedWrite>> {
        let first = self.rng.below(PODS);
        let pods =
            (0..self.rng.between(1, 3)).map(|more| key("pods", &format!("p{}", (first + more) % PODS))).collect();

        let mut wanted = Vec::new();
        for (pod, record) in self.read_stale(host, replica, pods).await? {
            let Some(record) = record else {
                wanted.push(self.write(pod, "waiting", Some(Revision::new(0))));
                continue;
            };
            match parse_claim(&record.value) {
                Some(Claim::Waiting) => {
                    let place = format!("on node-{}", self.rng.below(NODES));
                    wanted.push(self.write(
                        pod,
                        &place,
                        expected_unless_planted(Bug::BindUnchecked, record.mod_revision),
                    ));
                }
                _ if self.rng.percent(30) => {
                    let expected = Some(Revision::new(record.mod_revision));
                    wanted.push(PlannedWrite { key: pod, value: None, ttl_ms: 0, expected });
                }
                _ => {}
            }
        }
        Some(wanted)
    }

    /// Counts a use of a join token in the same transaction that creates the joining identity. Creates tokens that do
    /// not exist, and deletes tokens that are used up.
    async fn redeem(&mut self, host: &Host, replica: &Replica) -> Option<Vec<PlannedWrite>> {
        let token = key("tokens", &format!("t{}", self.rng.below(TOKENS)));
        let (token, record) = self.read_stale(host, replica, vec![token]).await?.pop()?;
        let Some(record) = record else {
            let fresh = format!("token {} {} 0", self.unique(), self.rng.between(1, 4));
            return Some(vec![self.write(token, &fresh, Some(Revision::new(0)))]);
        };

        let Some(Claim::Token(serial, uses_max, used)) = parse_claim(&record.value) else { return None };
        if used < uses_max {
            let admitted = key("identities", &self.unique());
            let counted = format!("token {serial} {uses_max} {}", used + 1);
            return Some(vec![
                self.write(token, &counted, expected_unless_planted(Bug::TokenUnchecked, record.mod_revision)),
                self.write(admitted, &format!("admitted {serial}"), Some(Revision::new(0))),
            ]);
        }

        let expected = Some(Revision::new(record.mod_revision));
        Some(vec![PlannedWrite { key: token, value: None, ttl_ms: 0, expected }])
    }

    /// Gives a node a free subnet by creating the subnet's key, or releases both.
    async fn allocate(&mut self, host: &Host, replica: &Replica) -> Option<Vec<PlannedWrite>> {
        let node = key("nodes", &format!("n{}", self.rng.below(NODES)));
        let index = |subnet: u64| key("subnets", &format!("s{subnet}"));
        let keys = std::iter::once(node).chain((0..SUBNETS).map(index)).collect();
        let mut held = self.read_stale(host, replica, keys).await?;
        let (node, record) = held.remove(0);

        match record.as_ref().map(|record| (parse_claim(&record.value), record.mod_revision)) {
            None => {
                let free = held.iter().position(|(_, taken)| taken.is_none())? as u64;
                Some(vec![
                    self.write(node, &format!("holds {free}"), Some(Revision::new(0))),
                    self.write(index(free), "held", expected_unless_planted(Bug::SubnetUnchecked, 0)),
                ])
            }
            Some((Some(Claim::Holds(subnet)), revision)) if self.rng.percent(50) => {
                let index = index(subnet);
                let (_, taken) = held.into_iter().find(|(key, _)| *key == index)?;
                let gone = |key: Key, revision: u64| PlannedWrite {
                    key,
                    value: None,
                    ttl_ms: 0,
                    expected: Some(Revision::new(revision)),
                };
                Some(vec![gone(node, revision), gone(index, taken?.mod_revision)])
            }
            Some(_) => Some(Vec::new()),
        }
    }
}
