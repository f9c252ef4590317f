//! [`ClaimSurvey`]: finds the PersistentVolumeClaims that are *at risk*: their backup is overdue, or their backups have
//! failed verification. It reads only the replicated state, so no failure of a node or of the S3 bucket that holds the
//! backups can hide such a claim.
//!
//! Every replica keeps a survey, so that a new leader knows since when each claim has been waiting for a backup. Each
//! run of the survey, a *round*, reads a claim again only if the claim, its volume or a StorageClass has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quilt_api_types::status::{ClaimAtRisk, ClaimBackups};
use quilt_kube_api::access::authn::credential::active_tenant;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, ResourceKind, directory};
use quilt_proto::{Key, Revision};
use quilt_raft::View;

use super::deadline::WatchedClaim;
use super::tasks::CLASSES;
use crate::tenancy::deletion::kept;

/// The maximum number of claims at risk that the result of a round names as examples.
const EXAMPLES_MAX: usize = 5;
/// The maximum number of changes of a cluster that are looked up. If it has more, all its claims are read instead.
const CHANGES_MAX: usize = 20_000;

/// The state of the backups of the claims in all clusters of active tenants. Its times are Unix seconds.
pub struct ClaimSurvey {
    /// How long a round reads the claims of one cluster. The next round continues with the claims that are left.
    time_per_cluster: Duration,
    /// The revision at which the clusters were listed.
    listed_at: Option<Revision>,
    /// The survey of each cluster, by its id.
    clusters: BTreeMap<String, ClusterSurvey>,
}

#[derive(Default)]
struct ClusterSurvey {
    name: String,
    claims: BTreeMap<Key, WatchedClaim>,
    /// The claims and volumes that have changed up to `queued_upto`, and are not read yet.
    queue: Vec<Key>,
    queued_upto: Option<Revision>,
    queued_at: u64,
    /// All changes up to this time have been read. The ages of backups are computed as of this time and not as of now,
    /// since the change that records a later backup may still be unread in the queue.
    complete_at: Option<u64>,
    /// Since this time, the control plane has been available to the cluster's nodes without an outage.
    served_since: u64,
}

impl ClaimSurvey {
    #[must_use]
    pub const fn new(time_per_cluster: Duration) -> Self {
        Self { time_per_cluster, listed_at: None, clusters: BTreeMap::new() }
    }

    /// Notes that the control plane was not available until `now`. Nodes then get time to make the backups that they
    /// have missed.
    pub fn note_outage(&mut self, now: u64) {
        for cluster in self.clusters.values_mut() {
            cluster.served_since = now;
        }
    }

    /// Reads what has changed, and judges all claims. Blocks while it reads the state.
    pub fn run_round(&mut self, view: &View, now: u64) -> ClaimBackups {
        if let Err(error) = self.list_clusters(view, now) {
            tracing::warn!(%error, "cannot list the clusters to check the backups of their claims");
        }

        for (id, cluster) in &mut self.clusters {
            if let Err(error) = cluster.read_changes(view, id, now, self.time_per_cluster) {
                tracing::warn!(%error, cluster = id, "cannot check the backups of claims");
            }
        }

        self.judge_claims()
    }

    fn list_clusters(&mut self, view: &View, now: u64) -> Result<(), Problem> {
        let prefixes = [kept::prefix("clusters")?, kept::prefix("tenants")?];
        let is_current = self.listed_at.is_some_and(|at| prefixes.iter().all(|prefix| view.is_unchanged(prefix, at)));

        if !is_current {
            let mut names = BTreeMap::new();
            for cluster in directory::all(view)? {
                if active_tenant(view, &cluster.tenant_id)?.is_some() {
                    names.insert(cluster.id, cluster.name);
                }
            }

            self.clusters.retain(|id, _| names.contains_key(id));
            for (id, name) in names {
                let begin = || ClusterSurvey { served_since: now, ..ClusterSurvey::default() };
                self.clusters.entry(id).or_insert_with(begin).name = name;
            }
        }

        self.listed_at = Some(view.revision());
        Ok(())
    }

    fn judge_claims(&self) -> ClaimBackups {
        let mut report = ClaimBackups::default();
        let mut examples = Vec::new();
        for cluster in self.clusters.values() {
            examples.extend(cluster.judge_claims(&mut report).into_iter().enumerate());
        }

        // The examples have the first claim of every cluster before the second claim of any cluster.
        examples.sort_by_key(|(rank, _)| *rank);
        report.examples = examples.into_iter().take(EXAMPLES_MAX).map(|(_, example)| example).collect();
        report
    }
}

impl ClusterSurvey {
    /// Reads at least one object of the queue, and fills the queue if it is empty.
    fn read_changes(&mut self, view: &View, cluster: &str, now: u64, time: Duration) -> Result<(), Problem> {
        let started = Instant::now();
        if self.queue.is_empty() {
            self.queue = self.list_changed_keys(view, cluster)?;
            self.queued_upto = Some(view.revision());
            self.queued_at = now;
        }

        while let Some(key) = self.queue.pop() {
            // One object that cannot be read must not hide the others.
            if let Err(error) = self.read_object(view, &key, now) {
                tracing::warn!(%error, ?key, "cannot check the backups of a claim");
            }
            if started.elapsed() >= time {
                break;
            }
        }

        if self.queue.is_empty() {
            self.complete_at = Some(self.queued_at);
        }
        Ok(())
    }

    fn list_changed_keys(&self, view: &View, cluster: &str) -> Result<Vec<Key>, Problem> {
        let [classes, claims, volumes] = [CLASSES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES]
            .map(|kind| list_written_keys(view, &kind, cluster, self.queued_upto));

        let mut keys = BTreeSet::new();
        if let (Some(classes), Some(claims), Some(volumes)) = (classes, claims, volumes)
            && classes.is_empty()
        {
            // Also read the watched claims whose volume has changed, because a deleted volume no longer names its
            // claim.
            let affected = self.claims.iter().filter(|(_, claim)| volumes.contains(&claim.volume));
            keys.extend(affected.map(|(key, _)| key.clone()));
            keys.extend(claims);
            keys.extend(volumes);
        } else if let Some(prefix) = PERSISTENT_VOLUME_CLAIMS.prefix(cluster) {
            keys.extend(self.claims.keys().cloned());
            keys.extend(view.revisions(&prefix)?.into_iter().map(|(key, _)| key));
        }

        Ok(keys.into_iter().collect())
    }

    /// Updates the watched claim for `key`, which is the key of a claim or of a volume.
    fn read_object(&mut self, view: &View, key: &Key, now: u64) -> Result<(), Problem> {
        let Some(key) = find_claim_key(view, key)? else { return Ok(()) };
        let Some(mut claim) = WatchedClaim::read(view, &key, now)? else {
            self.claims.remove(&key);
            return Ok(());
        };

        // After the first pass over the cluster, a claim that is new to the survey has only just asked for backups, and
        // gets a grace period. A claim that the first pass finds gets none, because it may have been waiting for any
        // time.
        if self.complete_at.is_some() {
            claim.continue_from(self.claims.get(&key), now);
        }
        self.claims.insert(key, claim);
        Ok(())
    }

    /// Adds this cluster's claims to the numbers of the report. Returns the claims at risk that have had no good backup
    /// for the longest time.
    fn judge_claims(&self, report: &mut ClaimBackups) -> Vec<ClaimAtRisk> {
        let now = self.complete_at.unwrap_or(self.queued_at);

        let mut at_risk = Vec::new();
        for (key, claim) in &self.claims {
            if claim.is_scheduled() {
                report.scheduled += 1;
                report.oldest_age_seconds =
                    report.oldest_age_seconds.max(now.saturating_sub(claim.unprotected_since()));
            }

            let is_overdue = claim.is_overdue(self.served_since, now);
            report.overdue += u64::from(is_overdue);
            report.unverified += u64::from(claim.is_unverified);
            if is_overdue || claim.is_unverified {
                report.at_risk += 1;
                at_risk.push((key, claim, is_overdue));
            }
        }

        at_risk.sort_by_key(|(_, claim, _)| claim.unprotected_since());
        let describe = |(key, claim, is_overdue): (&Key, &WatchedClaim, bool)| ClaimAtRisk {
            cluster: key.cluster().to_owned(),
            cluster_name: self.name.clone(),
            namespace: key.parts().namespace.to_owned(),
            claim: key.parts().name.to_owned(),
            age_seconds: claim.backed_up_at.map(|at| now.saturating_sub(at)),
            is_overdue,
            cause: claim.cause.clone(),
        };
        at_risk.into_iter().take(EXAMPLES_MAX).map(describe).collect()
    }
}

/// Returns the keys of the objects of a kind that were written after the revision `after`. `None` if no revision is
/// given, or if the store's history of changes does not reach back that far or has more than `CHANGES_MAX` of them.
fn list_written_keys(
    view: &View,
    kind: &ResourceKind,
    cluster: &str,
    after: Option<Revision>,
) -> Option<BTreeSet<Key>> {
    let prefix = kind.prefix(cluster)?;
    if view.is_unchanged(&prefix, after?) {
        return Some(BTreeSet::new());
    }
    view.written_keys(&prefix, after?, CHANGES_MAX).ok()?
}

/// Returns the key of a claim unchanged, and for the key of a volume the key of its claim.
fn find_claim_key(view: &View, key: &Key) -> Result<Option<Key>, Problem> {
    if key.parts().resource == PERSISTENT_VOLUME_CLAIMS.resource {
        return Ok(Some(key.clone()));
    }

    let Some(volume) = PERSISTENT_VOLUMES.get(view, key.cluster(), "", key.parts().name)? else { return Ok(None) };
    let [namespace, name] = ["namespace", "name"].map(|field| volume.text(&["spec", "claimRef", field]));
    Ok(PERSISTENT_VOLUME_CLAIMS.key(key.cluster(), namespace, name))
}
