//! [`Options`]: the settings that a replica is opened with.

use std::collections::BTreeMap;
use std::time::Duration;

use quilt_proto::{Key, ReplicaId};
use quilt_state::feature;

use crate::base::settings::Timing;
use crate::disk::space::DISK_RESERVE_BYTES;
use crate::election::loading::Loading;
use crate::leader::feature_level::LevelHold;
use crate::repair::scan::ScanPace;

#[derive(Clone, Debug)]
pub struct Options {
    /// The replica's id within the control plane.
    pub id: ReplicaId,
    /// Id of the control plane; peers of another one are refused.
    pub cluster: String,
    /// Epoch of the control plane, new after every restore; peers of another epoch are refused.
    pub epoch: u64,
    /// Timing of heartbeats and elections.
    pub timing: Timing,
    /// Maximum size of the recent changes that are kept in memory for watches.
    pub event_ring_bytes: usize,
    /// How long history (the old versions of records) is kept for watches and for reads at older revisions; at least 75
    /// s.
    pub history_window: Duration,
    /// Maximum size of the history. Above it, the clusters that have more than their share of this size keep a shorter
    /// history, but still at least 75 s.
    pub history_budget_bytes: u64,
    /// How much of the log is kept, so that a peer that was down can catch up without a snapshot.
    pub log_keep_bytes: u64,
    /// Disk space to keep free: with less free space, new objects are refused. On a small disk this reserve is at most
    /// two thirds of the disk.
    pub disk_reserve_bytes: u64,
    /// The configured peers. A replica that has lost its state and has no list of the members on its disk asks these
    /// peers for their state.
    pub peers: BTreeMap<ReplicaId, String>,
    /// When no log write becomes durable for this long, the disk has stalled and the replica stops.
    pub disk_stalled: Duration,
    /// Whether the replica checks that it has [contact](crate::Contact) with a majority. Otherwise it assumes that it
    /// always has contact.
    pub checks_contact: bool,
    /// How fast and how often the state is scanned for damage.
    pub scan: ScanPace,
    /// The highest feature level (version of the replicated commands and formats) that the replica claims to support.
    /// Only tests set a lower one, to act as an earlier release.
    pub feature_level: u32,
    /// While this is set, the replica does not raise the feature level.
    pub level_hold: LevelHold,
    /// Whether the replica is still loading its indexes. The loading has to begin before the replica is opened.
    pub loading: Loading,
    /// Whether a key is *routine*: it is written often, and no decision of a follower rests on its newest value. A
    /// follower that neither watches nor writes such a key applies its change up to one heartbeat later.
    pub is_routine: fn(&Key) -> bool,
}

impl Options {
    #[must_use]
    pub fn new(id: ReplicaId, cluster: impl Into<String>) -> Self {
        Self {
            id,
            cluster: cluster.into(),
            epoch: 0,
            timing: Timing::default(),
            event_ring_bytes: 12 << 20,
            history_window: Duration::from_secs(3_600),
            history_budget_bytes: 1 << 30,
            log_keep_bytes: 256 << 20,
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            peers: BTreeMap::new(),
            disk_stalled: Duration::from_secs(30),
            checks_contact: false,
            scan: ScanPace::default(),
            feature_level: feature::SUPPORTED,
            level_hold: LevelHold::default(),
            loading: Loading::default(),
            is_routine: |_| false,
        }
    }
}
