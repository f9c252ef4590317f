//! Registers the metrics of a replica's backups, and of the backups of PersistentVolumeClaims.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use quilt_api_types::backups::BackupStatus;
use quilt_api_types::status::ClaimBackups;

/// Registers the age, size and failures of each step of a backup: writing it to the local disk, uploading it to the
/// bucket, and reading the upload back. `now_ms` is wall time.
pub(crate) fn register_metrics(registry: &mut Registry, status: &BackupStatus, now_ms: u64) {
    let ages = Family::<_, Gauge<u64, AtomicU64>>::default();
    let sizes = Family::<_, Gauge<u64, AtomicU64>>::default();
    let failures = Family::<_, Counter>::default();
    for (step, outcome) in [("local", &status.local), ("upload", &status.upload), ("read_back", &status.read_back)] {
        let labels = [("step", step)];
        failures.get_or_create(&labels).inc_by(outcome.failures);
        if let Some(taken_at) = outcome.taken_at {
            ages.get_or_create(&labels).set((now_ms / 1_000).saturating_sub(taken_at));
            sizes.get_or_create(&labels).set(outcome.bytes);
        }
    }

    let period = ConstGauge::new(status.every_seconds);
    registry.register("quiltd_backup_period_seconds", "Time between scheduled backups, 0 if they are off", period);
    registry.register("quiltd_backup_age_seconds", "Age of the newest backup that has passed a step", ages);
    registry.register("quiltd_backup_size_bytes", "Size of the newest backup that has passed a step", sizes);
    registry.register("quiltd_backup_failures", "Failed attempts at a step of a backup", failures);
}

/// Registers totals over all claims. No label names a claim or a cluster, since tenants choose how many there are.
pub(crate) fn register_claim_metrics(registry: &mut Registry, report: &ClaimBackups) {
    for (name, about, value) in [
        ("quiltd_volume_backups_scheduled", "Claims with data that ask for scheduled backups", report.scheduled),
        ("quiltd_volume_backups_overdue", "Claims whose last good backup is too old", report.overdue),
        ("quiltd_volume_backups_unverified", "Claims whose last verification has failed", report.unverified),
        (
            "quiltd_volume_backup_age_seconds",
            "Longest time without a good backup of a claim",
            report.oldest_age_seconds,
        ),
    ] {
        registry.register(name, about, ConstGauge::new(value));
    }
}
