//! The leader's loop that keeps every cluster ready for kubelets to join: it signs the ConfigMap `cluster-info` with
//! the bootstrap tokens, creates the ConfigMaps of kubeadm, and assigns Pod subnets. It also deletes expired bootstrap
//! tokens.
//!
//! This loop is not among the controllers, because the tokens are in encrypted Secrets, which only the API server can
//! decrypt.

mod subnets;

use std::sync::Arc;
use std::time::Duration;

use quilt_objects::rules::system_objects::CLUSTER_INFO;
use quilt_proto::{Compare, KeyPrefix, Revision};
use quilt_raft::{Consistency, View};
use quilt_values::timestamp::Timestamp;
use serde_json::json;
use tokio::time::Instant;

use crate::access::authn::bootstrap_token::{self, NAME_PREFIX};
use crate::access::authn::secret::fresh_id;
use crate::http::problem::Problem;
use crate::leader::rounds::{ClusterCheck, Rounds};
use crate::store::commit::WritePlan;
use crate::store::directory::Cluster;
use crate::store::subnets::Subnets;
use crate::store::{CONFIG_MAPS, SECRETS, put, records};
use crate::write::delete::{self, DeleteOptions};
use crate::write::{Attempts, ObjectWrite, Writer, cluster_info, kubeadm};

/// The time between two checks. A check of a cluster in which nothing has changed reads nothing from the store.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two checks of the subnets of a cluster, which read all its Nodes.
const SUBNETS_INTERVAL: Duration = Duration::from_secs(30);
const WRITE_DEADLINE: Duration = Duration::from_secs(5);

/// Runs whenever this replica leads, until `stop` completes.
pub async fn run(writer: Arc<Writer>, stop: impl Future<Output = ()> + Send) {
    let writer = &writer;
    let lead = |_| async move {
        let mut checker = Checker::default();
        loop {
            // Sleep before the first check too. That check reads every cluster, and would compete with the requests
            // that have queued up during the election.
            tokio::time::sleep(quilt_raft::until_next_check(CHECK_INTERVAL)).await;
            if let Err(cause) = checker.run_round(writer).await {
                tracing::debug!(%cause, "reading the clusters failed and is retried");
            }
        }
    };
    writer.store.replica.while_leading(stop, lead).await;
}

/// The state that the leader keeps between two checks.
#[derive(Default)]
pub struct Checker {
    rounds: Rounds<LastChecks>,
}

/// The last checks of one cluster.
#[derive(Default)]
struct LastChecks {
    /// The CA of the API that was last written to `cluster-info`.
    ca_pem: Arc<str>,
    /// The revision at which the tokens and ConfigMaps were last checked.
    tokens: Option<Revision>,
    /// When the next token expires.
    expiration: Option<Timestamp>,
    /// The revision and the time at which the subnets were last checked.
    subnets: Option<(Revision, Instant)>,
}

fn has_changed(view: &View, prefix: Option<KeyPrefix>, since: Option<Revision>) -> bool {
    prefix.zip(since).is_none_or(|(prefix, since)| !view.is_unchanged(&prefix, since))
}

impl Checker {
    /// Checks every cluster once.
    pub async fn check(&mut self, writer: &Arc<Writer>) -> Result<(), Problem> {
        self.run_round(writer).await?;
        self.rounds.finish_checks().await;
        Ok(())
    }

    async fn run_round(&mut self, writer: &Arc<Writer>) -> Result<(), Problem> {
        let view = writer.store.replica.read(Consistency::Stale, WRITE_DEADLINE).await?;
        Ok(self.rounds.run_round(writer, &view).await?)
    }
}

impl ClusterCheck for LastChecks {
    type Context = Arc<Writer>;

    async fn check(&mut self, writer: &Arc<Writer>, view: &View, cluster: &Cluster) {
        let ca_pem = writer.serving_ca.get();
        if ca_pem != self.ca_pem {
            *self = Self { ca_pem: Arc::clone(&ca_pem), ..Self::default() };
        }

        let tokens = Box::pin(self.check_tokens(writer, view, cluster, &ca_pem)).await;
        let subnets = Box::pin(self.check_subnets(writer, view, cluster)).await;
        if let Err(cause) = tokens.and(subnets) {
            tracing::debug!(cluster = cluster.id, %cause, "updating what kubelets need failed and is retried");
        }
    }
}

impl LastChecks {
    async fn check_tokens(
        &mut self,
        writer: &Arc<Writer>,
        view: &View,
        cluster: &Cluster,
        ca_pem: &str,
    ) -> Result<(), Problem> {
        let now = Timestamp(writer.store.replica.wall_ms());
        let is_due = self.expiration.is_some_and(|at| at <= now)
            || [SECRETS, CONFIG_MAPS].iter().any(|kind| has_changed(view, kind.prefix(&cluster.id), self.tokens));
        if !is_due {
            return Ok(());
        }

        // Check on the local view first whether there is something to write, because finding that out during a commit
        // would cost a linearizable read.
        let plan = |view: &View| plan_config_maps(writer, view, cluster, ca_pem, now);
        if matches!(plan(view)?, WritePlan::Commit(_)) {
            Attempts::new(writer).commit_own(WRITE_DEADLINE, plan).await?;
        }

        let tokens = cluster_info::tokens(writer, view, &cluster.id)?;
        for token in tokens.iter().filter(|token| token.has_expired(now)) {
            let name = format!("{NAME_PREFIX}{}", token.id);
            let attempts = Attempts::new(writer);
            let object = ObjectWrite::own(&attempts, cluster, SECRETS.kind(), bootstrap_token::NAMESPACE, &name);
            let key = object.key(&name)?;
            let expired = view.revision_of(&key)?;
            let options = DeleteOptions::from_document(&json!({}))?;

            let plan = |view: &View| {
                // Do not delete a Secret that has changed meanwhile: the expiration of its token may have been
                // extended.
                if view.revision_of(&key)? != expired {
                    return Ok(WritePlan::Unchanged(()));
                }
                Ok(delete::plan(&object, view, &options)?.map(drop))
            };
            attempts.commit_own(WRITE_DEADLINE, plan).await?;
        }

        self.expiration = tokens.iter().filter_map(|token| token.expiration).filter(|at| *at > now).min();
        self.tokens = Some(view.revision());
        Ok(())
    }

    async fn check_subnets(&mut self, writer: &Arc<Writer>, view: &View, cluster: &Cluster) -> Result<(), Problem> {
        let is_due = self.subnets.is_none_or(|(revision, at)| {
            at.elapsed() >= SUBNETS_INTERVAL && has_changed(view, Subnets::prefix(&cluster.id), Some(revision))
        });
        if is_due {
            subnets::release_unused(writer, view, cluster).await?;
            subnets::assign_missing(writer, view, cluster).await?;
            self.subnets = Some((view.revision(), Instant::now()));
        }
        Ok(())
    }
}

/// Creates the ConfigMaps that are missing, and signs `cluster-info`.
fn plan_config_maps(
    writer: &Arc<Writer>,
    view: &View,
    cluster: &Cluster,
    ca_pem: &str,
    now: Timestamp,
) -> Result<WritePlan<()>, Problem> {
    let mut compares = Vec::new();
    let mut ops = Vec::new();

    for ((namespace, name), data) in kubeadm::initial(cluster, ca_pem) {
        let Some(key) = CONFIG_MAPS.key(&cluster.id, namespace, name) else { continue };
        let stored = CONFIG_MAPS.get(view, &cluster.id, namespace, name)?;
        let metadata = json!({"name": name, "namespace": namespace, "uid": fresh_id(), "creationTimestamp": now});
        let mut map =
            stored.as_ref().map_or_else(|| json!({"metadata": metadata, "data": data}), |it| it.value.clone());

        if (namespace, name) == CLUSTER_INFO {
            let tokens = cluster_info::tokens(writer, view, &cluster.id)?;
            cluster_info::renew(&mut map, &cluster.id, cluster_info::PROXY, ca_pem, &tokens, now);
        }

        match stored {
            Some(stored) if records::same(&stored.value, &map) => continue,
            Some(stored) => compares.push(Compare::at(&key, stored.revision)),
            None => compares.push(Compare::absent(&key)),
        }
        ops.push(put(&key, &map));
    }

    Ok(if ops.is_empty() { WritePlan::Unchanged(()) } else { WritePlan::commit(compares, ops, ()) })
}
