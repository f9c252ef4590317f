//! The methods of [`Cluster`] that query the status of its replicas, or wait until it meets a condition.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{Cluster, condition, items, text};
use crate::wait::{LIMIT, until};

/// In a cluster with proxies that inject network faults, a replica that does not report its status within this time
/// counts as unavailable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for `/readyz`. It is far above [`STATUS_TIMEOUT`], because on an overloaded host every attempt
/// would exceed that shorter limit. Callers have their own time limits, which allow for such a host.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    async fn get_within(&self, limit: Duration, id: u16, path: &str) -> Result<Value> {
        let reply = tokio::time::timeout(limit, self.admin(id)?.get(path)).await;
        reply.with_context(|| format!("replica {id} does not answer"))??.expect(200)
    }

    /// Returns the response of a replica to `/api/admin/status`.
    pub async fn status(&self, id: u16) -> Result<Value> {
        let limit = if self.proxies.is_some() { STATUS_TIMEOUT } else { LIMIT };
        self.get_within(limit, id, "/api/admin/status").await
    }

    /// Fails unless a replica is ready.
    pub async fn check_ready(&self, id: u16) -> Result<()> {
        let ready = self.get_within(READY_TIMEOUT, id, "/readyz").await;
        ready.map(drop).with_context(|| format!("replica {id} is not ready"))
    }

    pub async fn wait_ready(&self, id: u16) -> Result<()> {
        until(&format!("replica {id} is ready"), || self.check_ready(id)).await
    }

    /// Waits until all running replicas are ready.
    pub async fn wait_all_ready(&self) -> Result<()> {
        for id in self.running() {
            self.wait_ready(id).await?;
        }
        Ok(())
    }

    /// Waits until all running replicas name the same running leader.
    pub async fn leader(&self) -> Result<u16> {
        until("one leader, named by all living replicas", || async {
            let mut named = None;
            for id in self.running() {
                let leader = leader_in(&self.status(id).await?);
                let leader = leader.with_context(|| format!("replica {id} knows no leader"))?;
                let first_named = *named.get_or_insert(leader);
                ensure!(first_named == leader, "replicas name different leaders");
            }

            let leader = named.context("no replica lives")?;
            ensure!(self.running().contains(&leader), "leader {leader} does not run");
            Ok(leader)
        })
        .await
    }

    /// Waits for a leader, and returns the ids of the leader and of one follower.
    pub async fn leader_and_follower(&self) -> Result<(u16, u16)> {
        let leader = self.leader().await?;
        Ok((leader, *self.others(leader).first().context("there is no follower")?))
    }

    /// Returns the leader that most of the responding replicas name, without waiting for agreement. The higher term
    /// breaks a tie.
    pub async fn presumed_leader(&self) -> Result<u16> {
        let answers = futures::future::join_all(self.running().into_iter().map(|id| self.status(id))).await;

        let mut named: BTreeMap<u16, (usize, u64)> = BTreeMap::new();
        for status in answers.iter().flatten() {
            if let Some(leader) = leader_in(status) {
                let (votes, term) = named.entry(leader).or_default();
                *votes += 1;
                *term = status["term"].as_u64().unwrap_or(0).max(*term);
            }
        }

        let (leader, _) = named.into_iter().max_by_key(|(_, support)| *support).context("no replica knows a leader")?;
        Ok(leader)
    }

    /// Fails unless all replicas have applied the same entries and have the same state hash.
    pub async fn check_same_state(&self) -> Result<()> {
        let mut first = None;
        for id in self.ids() {
            let status = self.status(id).await?;
            let state = (status["applied_index"].as_u64(), text(&status["state_hash"]));
            let expected = first.get_or_insert_with(|| state.clone());
            ensure!(*expected == state, "replica {id} has {state:?}, another {first:?}");
        }
        Ok(())
    }

    /// Waits until `is_wanted` accepts the status of a replica, and returns that status.
    pub async fn wait_for_status(&self, id: u16, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        self.admin(id)?.wait_until(&format!("replica {id}: {what}"), "/api/admin/status", is_wanted).await
    }

    /// Waits until the *feature level*, the replicated number that says which features are enabled, has reached the
    /// highest that this build supports. It only rises while all replicas run.
    pub async fn wait_for_features(&self) -> Result<()> {
        let is_raised =
            |status: &Value| status["feature_level"]["in_force"] == status["feature_level"]["highest_supported"];
        self.wait_for_status(1, "the feature level is raised", is_raised).await.map(drop)
    }

    /// Waits until every replica knows the addresses of all. Replicas publish their addresses shortly after they are
    /// ready, and until then the command line does not find all of them.
    pub(super) async fn wait_for_addresses(&self) -> Result<()> {
        for id in self.ids() {
            let client = self.admin(id)?;
            until(&format!("replica {id} names the addresses of all"), || async {
                let response = client.request(http::Method::GET, "/readyz").send().await?;
                let named = response.headers().get("x-quilt-replicas").context("it names none")?.to_str()?;
                let known = named.split(',').filter(|replica| !replica.ends_with('='));
                ensure!(known.count() >= self.replicas.len(), "it names {named}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until at least `count` nodes are ready.
    pub(super) async fn wait_nodes_ready(&self, count: usize) -> Result<()> {
        let are_ready = |list: &Value| items(list).filter(|node| condition(node, "Ready")).count() >= count;
        self.admin(1)?.wait_until(&format!("{count} ready nodes"), "/api/v1/nodes", are_ready).await.map(drop)
    }

    /// Waits until all running replicas have the same objects at `path`, in the same versions.
    pub async fn wait_converged(&self, path: &str) -> Result<()> {
        until(&format!("all replicas show the same {path}"), || async {
            let mut first = None;
            for id in self.running() {
                let list = self.admin(id)?.get(&format!("{path}?resourceVersion=0")).await?.expect(200)?;
                let mut objects: Vec<(String, String)> = items(&list)
                    .map(|object| (text(&object["metadata"]["uid"]), text(&object["metadata"]["resourceVersion"])))
                    .collect();
                objects.sort();

                let first = first.get_or_insert_with(|| objects.clone());
                ensure!(*first == objects, "replica {id} shows {} objects, another {}", objects.len(), first.len());
            }
            Ok(())
        })
        .await
    }
}

fn leader_in(status: &Value) -> Option<u16> {
    u16::try_from(status["leader"].as_u64()?).ok()
}
