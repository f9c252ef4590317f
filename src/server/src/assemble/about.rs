//! Builds the report that a replica sends to its peers about itself, for `quiltd status`: its version, free disk space,
//! certificates, alarms, and its state in a rolling restart.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quilt_api_types::console::{Origins, Traffic};
use quilt_api_types::status::About;
use quilt_host::tls::validity;
use quilt_kube_api::Api;
use quilt_raft::ClusterMemory;
use serde_json::json;

use crate::console::origins;
use crate::databases::DatabaseMonitor;
use crate::operator::{Workers, certificates};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the certificates are read again from their files.
const CERTIFICATES_INTERVAL: Duration = Duration::from_secs(10);

/// Updates the report every second, and at once when the restart state changes.
pub(super) async fn run(
    api: Arc<Api>,
    memory: Arc<ClusterMemory>,
    databases: Arc<DatabaseMonitor>,
    workers: Workers,
    data_dir: std::path::PathBuf,
    ui_origins: Vec<String>,
) {
    let read_files = || {
        (
            Instant::now(),
            certificates::read_certificates(&data_dir),
            origins::list_api_origins(api.options.advertise, &data_dir),
        )
    };
    let started = Instant::now();
    let (mut read_at, mut certificates, mut api_origins) = read_files();
    let mut restart = workers.restarts.watch_report();

    loop {
        // Measure on a blocking thread, because a disk that hangs must not block a thread of the API.
        let dir = data_dir.clone();
        let free_percent = tokio::task::spawn_blocking(move || disk_free_percent(&dir)).await;

        if read_at.elapsed() >= CERTIFICATES_INTERVAL {
            (read_at, certificates, api_origins) = read_files();
        }

        let about = About {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: Some(quilt_host::version::commit().to_owned()),
            disk_free_percent: free_percent.ok().flatten(),
            certificates: [certificates.clone(), workers.public.sni.list()].concat(),
            sni_alarms: workers.public.sni.list_alarms(validity::now()),
            audit_alarm: api.options.audit.as_ref().and_then(|audit| audit.alarm()),
            login_alarm: api.options.external.as_ref().and_then(|external| external.alarm()),
            memory_alarms: memory.alarms(),
            stall_alarms: databases.alarms(),
            pool_alarms: quilt_kube_api::gate::list_alarms(api.replica.pools(), Instant::now()),
            addon_alarm: workers.add_ons.alarm(),
            backups: Some(workers.backups.status()),
            claim_backups: workers.claim_alarm.report(),
            root_key_alarm: workers.root_rotation.alarm(),
            address_alarm: workers.floating.alarm(),
            restart: Some(restart.borrow_and_update().clone()),
            traffic: Some(Traffic {
                uptime_ms: started.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
                ..api.traffic()
            }),
            origins: Origins { api: api_origins.clone(), ui: ui_origins.clone() },
        };
        api.replica.describe(json!(about).to_string());

        let _due = tokio::time::timeout(quilt_raft::until_next_check(UPDATE_INTERVAL), restart.changed()).await;
    }
}

/// Returns the free space of the file system, without the blocks that are reserved for root.
fn disk_free_percent(dir: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    (stat.f_bavail * 100).checked_div(stat.f_blocks)
}

#[cfg(test)]
mod tests {
    /// The agent cannot import the reserve, so its threshold is a second constant.
    #[test]
    fn an_agent_evicts_before_a_replica_on_its_disk_refuses() {
        for total in (26..46).flat_map(|bits| [2, 3].map(|times: u64| times << bits)) {
            let reserve = quilt_raft::disk_reserve(total, quilt_raft::DISK_RESERVE_BYTES);
            let evicts_below = quilt_agent::ReplicaDisk::free_bytes_min(total);
            assert!((reserve + reserve / 5..total).contains(&evicts_below), "{evicts_below} of {total} bytes");
        }
    }

    #[test]
    fn free_space_is_a_percentage() {
        assert!(super::disk_free_percent(&std::env::temp_dir()).is_some_and(|percent| percent <= 100));
        assert_eq!(super::disk_free_percent(std::path::Path::new("/nowhere/at/all")), None);
    }
}
