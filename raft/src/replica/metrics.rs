//! The metrics of a replica's Raft, log and state.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::Replica;
use crate::repair::rebuild::Repaired;
use crate::replica::status::Status;

impl Replica {
    /// Returns the bytes in each of the replica's caches, by the name that the metrics give the cache.
    #[must_use]
    pub fn measure_caches(&self) -> [(&'static str, u64); 2] {
        [
            ("event_ring", self.inner.hub.bytes() as u64),
            ("head_cache", self.inner.applied.statistics.head_cache_bytes.load(Ordering::Relaxed)),
        ]
    }

    /// Registers the metrics whose values are not in the [`Status`].
    pub fn register_metrics(&self, registry: &mut Registry) {
        let statistics = &self.inner.applied.statistics;
        for (latency, name, help) in [
            (&self.inner.disk.latency, "quiltd_log_sync_duration_seconds", "Time until a write to the log is durable"),
            (&statistics.commit, "quiltd_raft_commit_duration_seconds", "Time from a proposal here to its outcome"),
            (&statistics.apply, "quiltd_raft_apply_duration_seconds", "Time to apply a batch of log entries"),
        ] {
            registry.register(name, help, latency.0.clone());
        }

        let changes = ConstCounter::new(statistics.leader_changes.load(Ordering::Relaxed));
        registry.register("quiltd_raft_leader_changes", "New leaders that this replica has seen", changes);

        if let Some((free, size)) = self.inner.disk.space.last_measured() {
            registry.register("quiltd_disk_free_bytes", "Free space for the data directory", ConstGauge::new(free));
            registry.register(
                "quiltd_disk_size_bytes",
                "Size of the data directory's file system",
                ConstGauge::new(size),
            );
        }
    }
}

impl Status {
    fn register_peers(&self, registry: &mut Registry) {
        let lag = Family::<_, Gauge<u64, AtomicU64>>::default();
        let silence = Family::<_, Gauge<f64, AtomicU64>>::default();
        let round_trip = Family::<_, Gauge<f64, AtomicU64>>::default();
        let bandwidth = Family::<_, Gauge<u64, AtomicU64>>::default();
        for member in self.members.iter().filter(|member| member.id != self.id) {
            let labels = [("peer", member.id.0)];
            if let Some(entries) = member.lag_entries {
                lag.get_or_create(&labels).set(entries);
            }
            round_trip
                .get_or_create(&labels)
                .set(Duration::from_micros(member.round_trip_us.unwrap_or(0)).as_secs_f64());
            bandwidth.get_or_create(&labels).set(member.bits_per_second.unwrap_or(0) / 8);
            if let Some(ms) = member.last_heard_ms {
                silence.get_or_create(&labels).set(Duration::from_millis(ms).as_secs_f64());
            }
        }

        registry.register("quiltd_raft_peer_lag_entries", "Log entries of this leader that a peer lacks", lag);
        registry.register("quiltd_raft_peer_last_contact_seconds", "Time since the last message of a peer", silence);
        registry.register("quiltd_raft_peer_round_trip_seconds", "Round trip to a peer; 0 if unknown", round_trip);
        let help = "Rate at which the last large entry reached a peer; 0 if unknown";
        registry.register("quiltd_raft_peer_bandwidth_bytes_per_second", help, bandwidth);
    }

    /// Registers the values of this status. `now_ms` is wall time.
    pub fn register_metrics(&self, registry: &mut Registry, now_ms: u64) {
        self.register_peers(registry);

        let mut gauge = |name: &str, value: u64, help: &str| registry.register(name, help, ConstGauge::new(value));
        let leads = self.leader == Some(self.id);
        let has_leader = self.contact.has_leader();
        gauge("quiltd_raft_leader", leads.into(), "Whether this replica is the leader, and a majority follows it");
        let help = "Whether this replica has contact with a leader that a majority follows";
        gauge("quiltd_raft_has_leader", has_leader.into(), help);
        let help = "How many more voters may fail before writes stop";
        gauge("quiltd_raft_failures_tolerated", self.failures_tolerated, help);

        gauge("quiltd_raft_term", self.term, "Current term");
        gauge("quiltd_raft_applied_index", self.applied_index, "Index of the last applied log entry");
        gauge("quiltd_raft_committed_index", self.committed_index, "Index of the last log entry known to be committed");
        gauge("quiltd_raft_proposals_pending", self.load.proposals_waiting as u64, "Commands queued on this leader");
        gauge("quiltd_feature_level", self.feature_level.in_force.into(), "Feature level in force");
        gauge("quiltd_log_bytes", self.log_bytes, "Size of the Raft log");
        gauge("quiltd_revision", self.revision, "Newest applied revision");
        let help = "Oldest revision at which every cluster can be read and watched";
        gauge("quiltd_history_floor_revision", self.history.floor, help);

        let help = "Whether the replica has found damage and is about to restart";
        gauge("quiltd_damage_found", self.has_stopped_damaged.into(), help);

        if let Some(pass) = &self.scanned {
            let age = now_ms.saturating_sub(pass.finished_ms) / 1_000;
            gauge("quiltd_scan_last_pass_age_seconds", age, "Time since the last complete integrity scan");
            gauge(
                "quiltd_scan_last_pass_seconds",
                pass.took_ms / 1_000,
                "Duration of the last complete integrity scan",
            );
            gauge("quiltd_scan_last_pass_rows", pass.rows, "Rows verified by the last complete integrity scan");
            let help = "Log entries verified by the last complete integrity scan";
            gauge("quiltd_scan_last_pass_log_entries", pass.log_entries, help);
        }

        let help = "Syncs of the Raft log since the start";
        registry.register("quiltd_log_syncs", help, ConstCounter::new(self.load.log_syncs));
        let help = "Bytes of the state and the log read by integrity scans since the start";
        registry.register("quiltd_scan_bytes", help, ConstCounter::new(self.scanned_bytes));

        let repairs = Family::<_, Gauge>::default();
        for (what, repaired) in [("state", Repaired::State), ("log", Repaired::Log)] {
            repairs.get_or_create(&[("what", what)]).set(self.repaired.contains(&repaired).into());
        }
        let help = "Whether the state or the log was repaired at the last start";
        registry.register("quiltd_repairs_at_start", help, repairs);
    }
}
