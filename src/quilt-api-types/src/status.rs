//! The status of the control plane. Most of it is the status of a replica from `quilt-raft`. Fields that these types do
//! not declare are kept in `other`, so that a follower passes on everything that its leader sends.
//!
//! A *claim* is a PersistentVolumeClaim. The *feature level* is a number that the leader raises after an upgrade, once
//! all replicas support it. A higher level turns on new features.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backups::BackupStatus;
use crate::console::{Origins, Traffic};
use crate::restart::RestartReport;
use crate::{Object, Verbatim};

/// The first word of a summary if all is well.
pub const HEALTHY: &str = "healthy";
/// Takes the place of `healthy` in a summary if the replicas are well, but a claim lacks a good backup.
pub const AT_RISK: &str = "at risk";

/// The control plane as one replica sees it. It has further fields about Raft and the storage, which may change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ControlPlaneStatus")]
pub struct Status {
    /// The replica whose view this is.
    pub id: u64,
    /// One sentence. It begins with `healthy` if all is well, and with `at risk` if the only problem is backups of
    /// claims.
    pub summary: String,
    pub alarms: Vec<String>,
    pub epoch: u64,
    pub leader: Option<u64>,
    pub committed_index: u64,
    pub revision: u64,
    pub cluster_time_ms: u64,
    pub failures_tolerated: u64,
    /// The voters that do not answer.
    pub silent_voters: Vec<u64>,
    /// The voters that answer other replicas, but are not ready to serve clients.
    pub unready_voters: Vec<u64>,
    /// The voters that have started and are still loading the indexes of the controllers and the scheduler. They serve
    /// clients, but could not act at once as leader.
    pub loading_voters: Vec<u64>,
    pub removed: bool,
    pub members: Vec<Member>,
    pub history: Option<Verbatim<History>>,
    pub feature_level: Option<Verbatim<FeatureLevels>>,
    /// The last complete integrity scan.
    pub scanned: Option<Verbatim<Scanned>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answered_by: Option<AnsweredBy>,
    /// The replicas that have joined by token, and that the leader has yet to make voters.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub joining: Vec<u64>,
    /// The stored objects of kinds that quiltd does not act on. Present only if the request asks for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inactive: Option<Inactive>,
    #[serde(flatten)]
    pub other: Object,
}

impl Status {
    /// Whether the replica whose view this is leads.
    #[must_use]
    pub fn is_from_leader(&self) -> bool {
        self.leader == Some(self.id)
    }

    /// Whether the replicas are well, whatever the backups of claims are like. Every release of quiltd reports this
    /// only in the first words of the summary, which are therefore part of the API.
    #[must_use]
    pub fn are_replicas_healthy(&self) -> bool {
        self.summary.starts_with(HEALTHY) || self.summary.starts_with(AT_RISK)
    }

    /// Says which voters are still loading their indexes, if any.
    #[must_use]
    pub fn describe_loading(&self) -> Option<String> {
        let ids: Vec<String> = self.loading_voters.iter().map(u64::to_string).collect();
        match ids.as_slice() {
            [] => None,
            [one] => Some(format!("replica {one} is still loading its indexes")),
            more => Some(format!("replicas {} are still loading their indexes", more.join(", "))),
        }
    }
}

/// A replica. Only the leader knows the progress of the others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Member {
    pub id: u64,
    pub address: String,
    pub voter: bool,
    pub matched_index: Option<u64>,
    pub lag_entries: Option<u64>,
    pub last_contact_ms: Option<u64>,
    pub applied_index: Option<u64>,
    pub term: Option<u64>,
    pub log_sync_us: Option<u64>,
    pub disk_is_slow: Option<bool>,
    pub feature_level: Option<u32>,
    pub about: Option<Verbatim<About>>,
    #[serde(flatten)]
    pub other: Object,
}

/// What a replica reports about itself to the other replicas.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct About {
    pub version: String,
    pub commit: Option<String>,
    pub disk_free_percent: Option<u64>,
    pub certificates: Vec<Certificate>,
    /// Alarms about the certificates of `--tls-sni-cert-key`.
    pub sni_alarms: Vec<String>,
    pub audit_alarm: Option<String>,
    /// An alarm about the services that users log in with.
    pub login_alarm: Option<String>,
    /// Alarms about clusters that do not fit into the replica's memory.
    pub memory_alarms: Vec<String>,
    /// Alarms about databases whose writes RocksDB holds back.
    pub stall_alarms: Vec<String>,
    /// Alarms about pools that have no room for a tenant. A pool is a limited resource of the replica that all tenants
    /// share, such as memory for requests.
    pub pool_alarms: Vec<String>,
    /// An alarm about add-ons that cannot be applied.
    pub addon_alarm: Option<String>,
    pub backups: Option<BackupStatus>,
    pub claim_backups: Option<ClaimBackups>,
    pub root_key_alarm: Option<String>,
    /// An alarm about the floating address: the IP address of the API that moves between replicas.
    pub address_alarm: Option<String>,
    pub restart: Option<RestartReport>,
    pub traffic: Option<Traffic>,
    pub origins: Origins,
}

/// How the backups of claims are doing, in all clusters of active tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClaimBackups {
    /// The number of claims that have data and ask for scheduled backups.
    pub scheduled: u64,
    /// The number of scheduled claims whose last good backup is too old.
    pub overdue: u64,
    /// The number of claims whose backups have failed their last verification.
    pub unverified: u64,
    /// The number of claims that are overdue, unverified, or both.
    pub at_risk: u64,
    /// The longest time for which a scheduled claim has had no good backup.
    pub oldest_age_seconds: u64,
    /// A few of the claims at risk.
    pub examples: Vec<ClaimAtRisk>,
}

/// A claim that lacks a good backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClaimAtRisk {
    /// The ID of its cluster.
    pub cluster: String,
    pub cluster_name: String,
    pub namespace: String,
    pub claim: String,
    /// The age of its last good backup, if its volume has one.
    pub age_seconds: Option<u64>,
    /// If false, the only problem is that the last verification has failed.
    pub is_overdue: bool,
    /// The beginning of the last error message. If there is none, a description of the problem.
    pub cause: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Certificate {
    pub name: String,
    /// In seconds since the Unix epoch.
    pub expires_at: u64,
    /// When the replica begins to renew the certificate; null for CAs, and for a certificate that the control plane has
    /// not issued.
    pub renewed_from: Option<u64>,
    /// The name of the CA that has issued it; for a CA, its own name.
    pub authority: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "HistoryFloor")]
pub struct History {
    /// Every cluster can be read and watched since this revision.
    pub floor: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FeatureLevels {
    pub in_force: u32,
    pub highest_supported: u32,
    pub held_back_by: Vec<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Scanned {
    pub took_ms: u64,
    pub applied_index: u64,
    pub rows: u64,
    /// False if the scan has found corruption.
    pub fits: bool,
}

/// The replica that has received the request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AnsweredBy {
    pub id: u64,
    pub ready: bool,
}

/// Objects that are stored but have no effect, and the features that are not active yet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Inactive {
    /// The kinds that have such objects.
    pub kinds: Vec<InactiveKind>,
    /// False if the count has stopped at a limit.
    pub complete: bool,
    /// The features of this release that wait for the feature level to rise.
    pub features: Vec<InactiveFeature>,
}

/// A feature that begins to act when an upgrade is finalized.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InactiveFeature {
    /// What changes then, as text for people.
    pub effect: String,
    pub active_from_level: u32,
}

/// The objects of one kind in all clusters, without the built-in objects that every cluster has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InactiveKind {
    pub kind: String,
    pub group: String,
    pub objects: usize,
    /// The part of these objects that has no effect, such as a label. Null if that is the whole object.
    pub part: Option<String>,
    /// The feature level from which this release of quiltd acts on these objects. Null if it never does.
    pub active_from_level: Option<u32>,
}

impl Inactive {
    /// Returns the lines that `quiltd status --inactive` prints.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let Self { kinds, complete, features } = self;
        let mut lines = Vec::new();

        if kinds.is_empty() {
            lines.push("stored without effect: none".to_owned());
        }

        for InactiveKind { kind, objects, part, active_from_level, .. } in kinds {
            let part = part.as_ref().map(|part| format!("{part} of ")).unwrap_or_default();
            let active = match active_from_level {
                Some(level) => format!("active from feature level {level}"),
                None => "not supported by this release".to_owned(),
            };
            lines.push(format!("stored without effect: {part}{objects} {kind}, {active}"));
        }

        if !complete {
            lines.push("stored without effect: there may be more, the count has stopped at its limit".to_owned());
        }

        for InactiveFeature { effect, active_from_level } in features {
            lines.push(format!("from feature level {active_from_level} on: {effect}"));
        }

        lines
    }
}
