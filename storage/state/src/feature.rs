//! Feature levels: keep replicas of different releases compatible while they run in one control plane.
//!
//! Every replica reports the highest level it supports. When all members support a higher level than the current one,
//! the leader raises it with a command in the log, so that every replica activates its features at the same entry. The
//! level is never lowered.
//!
//! A feature needs a level if it writes something new to the log, changes how apply handles existing entries, or
//! rejects what earlier releases accept. It is listed in [`Feature`] and checked with [`Feature::is_active_at`]. How to
//! add one: `docs/extend/a-feature.md`.

use quilt_proto::FeatureLevel;
use quilt_proto::command::Kind;

use crate::machine::{Input, Payload};

/// The highest level this release supports.
pub const SUPPORTED: u32 = 4;

/// Behaviour that depends on the feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Data directories, snapshots and backups contain the feature level, in a format that releases without levels
    /// reject.
    ///
    /// Some other features of levels 1 and 2 have no variant, and act at every level: no release that lacks them can
    /// run in one control plane with this release.
    LevelInData,
    /// Every serving certificate contains the names and addresses stored in the state. This is done at every level, so
    /// this variant only tells a restore that an older backup may lack these names.
    SharedNames,
    /// A downloaded backup can be encrypted as a whole. Below this level it is not, so that earlier releases can
    /// restore it.
    EncryptedBackups,
    /// The history has the user and the time of each change. Below this level, apply does not record them, so that old
    /// logs replay as before.
    Authors,
    /// The API refuses ambiguous IP addresses, Pods that use a Secret which their service account does not permit, and
    /// an update that sets a deletion time. Earlier releases would accept them.
    StrictRules,
    /// A transaction's `user` field also names the client program, such as `kubectl`, and identifies one run of it.
    /// Earlier releases would show both as a part of the user's name.
    Commands,
    /// The volumes of PersistentVolumeClaims are backed up, restored and cloned.
    ///
    /// Earlier releases would give a clone an empty directory. When the root key (the control plane's encryption key)
    /// is replaced, they would also fail to re-encrypt the secret from which the passwords of the backups are derived.
    VolumeBackups,
    /// A cluster has its own range of IP addresses for Services. Earlier releases would lack the address of the
    /// cluster's API Service in their certificates.
    ServiceRanges,
    /// Replicas apply add-ons, and record which version each has applied. Earlier releases do not have these records.
    AddOns,
    /// A deleted cluster is no longer tracked once all its rows are removed. Earlier releases do not know the command.
    ForgottenClusters,
    /// The oldest finished Pods are deleted. Leaders of earlier releases would keep them.
    FinishedPods,
    /// Backups of volumes count against a size limit in their tenant's budget, are deleted with a delay, and end with
    /// their tenant.
    ///
    /// Earlier releases would store any amount, and would drop the limit from a budget that they change.
    BackupBudgets,
    /// A join token has an id and a creator, and is revoked with that creator. Earlier releases would keep accepting
    /// it.
    RevocableJoinTokens,
    /// Further conditions are stored, such as that the Pods of a lost node are not ready, or that a node has no tunnel.
    /// Earlier releases would not clear these conditions.
    WrittenConditions,
    /// A cluster can send the traffic between its nodes through WireGuard. Earlier releases would drop the setting from a
    /// cluster that they change, and would leave the keys out of the network feed.
    WireGuard,
    /// The labels of k3s choose the nodes of a load balancer, and claims for its provisioner get volumes. Leaders of
    /// earlier releases would undo the first, and ignore the second.
    K3sConventions,
    /// Replicas record the state of each file in their directory of manifests. Earlier releases do not have these
    /// records.
    ManifestStates,
    /// Hosts have records, and the replica of a host stays a learner until its node is ready. Earlier releases would
    /// promote that replica at once.
    HostRecords,
    /// Large log entries of the controllers and the scheduler are compressed. Earlier releases cannot read them.
    CompressedEntries,
    /// A transaction can compare the value of a key, with which a Pod is bound in the log entry that creates it. Earlier
    /// releases would reject such a transaction.
    ValueCompares,
}

impl Feature {
    pub const ALL: [Self; 20] = [
        Self::LevelInData,
        Self::SharedNames,
        Self::EncryptedBackups,
        Self::Authors,
        Self::StrictRules,
        Self::Commands,
        Self::VolumeBackups,
        Self::ServiceRanges,
        Self::AddOns,
        Self::ForgottenClusters,
        Self::FinishedPods,
        Self::BackupBudgets,
        Self::RevocableJoinTokens,
        Self::WrittenConditions,
        Self::WireGuard,
        Self::K3sConventions,
        Self::ManifestStates,
        Self::HostRecords,
        Self::CompressedEntries,
        Self::ValueCompares,
    ];

    /// The first level at which the feature is active. Once a release supports a level, no feature may be added to it.
    #[must_use]
    pub const fn level(self) -> u32 {
        match self {
            Self::LevelInData => 1,
            Self::SharedNames | Self::EncryptedBackups | Self::Authors => 2,
            Self::StrictRules | Self::Commands | Self::VolumeBackups | Self::ServiceRanges | Self::AddOns => 3,
            Self::ForgottenClusters
            | Self::FinishedPods
            | Self::BackupBudgets
            | Self::RevocableJoinTokens
            | Self::WrittenConditions
            | Self::WireGuard
            | Self::K3sConventions
            | Self::ManifestStates
            | Self::HostRecords
            | Self::CompressedEntries
            | Self::ValueCompares => 4,
        }
    }

    #[must_use]
    pub const fn is_active_at(self, level: u32) -> bool {
        self.level() <= level
    }
}

/// Data, a snapshot or a log has a feature level that this release does not support.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the control plane is at feature level {level}, and this quiltd supports up to level {supported}: \
     start quiltd {release} or later"
)]
pub struct Unsupported {
    /// The level of the data.
    pub level: u32,
    /// The highest level this release supports.
    pub supported: u32,
    /// A release that supports `level`.
    pub release: String,
}

/// Checks that a level is supported.
///
/// # Errors
/// `found` is above `supported`.
pub fn check(found: &FeatureLevel, supported: u32) -> Result<(), Unsupported> {
    let FeatureLevel { level, release } = found;
    if *level <= supported {
        return Ok(());
    }

    Err(Unsupported { level: *level, supported, release: release.clone() })
}

/// The highest feature level that these entries set, if any of them sets one.
#[must_use]
pub fn raised(inputs: &[Input]) -> Option<&FeatureLevel> {
    let entries = inputs.iter().filter_map(|input| match &input.payload {
        Payload::Entry(entry) => Some(entry),
        Payload::Blank | Payload::Membership(_) => None,
    });
    let raised = entries.flat_map(|entry| &entry.commands).filter_map(|command| match &command.kind {
        Some(Kind::RaiseFeatureLevel(level)) => Some(level),
        _ => None,
    });
    raised.max_by_key(|raised| raised.level)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Features are active at their level and above, and this release supports exactly the levels of its features.
    #[test]
    fn features_are_active_at_and_above_their_level() {
        assert_eq!(Feature::ALL.map(Feature::level).into_iter().max(), Some(SUPPORTED));
        for feature in Feature::ALL {
            assert!(!feature.is_active_at(0), "{feature:?} is active at level 0");
            assert!(!feature.is_active_at(feature.level() - 1));
            assert!(feature.is_active_at(feature.level()));
            assert!(feature.is_active_at(feature.level() + 1));
        }
    }

    /// Replicas of a published release claim to support its level, so a feature added to that level would act only on
    /// the newer replicas. The count of a level goes down when the code stops checking for one of its features, and
    /// never up.
    #[test]
    fn released_levels_are_closed() {
        let count = |level| Feature::ALL.into_iter().filter(|feature| feature.level() == level).count();
        assert_eq!([1, 2, 3, 4].map(count), [1, 3, 5, 11], "a new feature gets the level after these");
    }

    #[test]
    fn an_unsupported_level_error_names_the_release_to_start() {
        let found = FeatureLevel { level: 3, release: "0.9.0".into() };
        assert_eq!(check(&found, 3), Ok(()));
        let text = check(&found, 2).expect_err("level 3 is above 2").to_string();
        for part in ["at feature level 3", "up to level 2", "start quiltd 0.9.0 or later"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
