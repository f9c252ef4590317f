//! Checks that the disk has room to restore a backup of a volume, or to clone a volume.
//!
//! Neither may make the disk short of space, because the agent would then evict Pods, and delete the data that it still
//! keeps for deleted PersistentVolumeClaims.

use std::path::Path;
use std::time::Duration;

use super::error::RoomError;
use crate::host::replica_disk::find_replica_bytes;
use crate::supervisor::volumes::reclaim::find_free_bytes_min;
use crate::supervisor::volumes::usage::measure_disk;

const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// By default Pods are evicted when less than `1 / EVICTION_PARTS` of the disk is free.
const EVICTION_PARTS: u64 = 20;

/// Returns the *reserve*: the bytes that have to stay free. It includes a margin for what is written between two
/// measurements. `replica_bytes` is what the agent keeps free for a replica on the same disk.
fn find_reserve(total_bytes: u64, replica_bytes: u64) -> u64 {
    let short = find_free_bytes_min(total_bytes).max(total_bytes / EVICTION_PARTS).max(replica_bytes);
    short + short / 8
}

/// Fails unless the disk of `directory` can take `bytes` more.
pub(super) fn check_room(directory: &Path, bytes: u64) -> Result<(), RoomError> {
    let [total, free, ..] = measure_disk(directory, None).ok_or(RoomError::Unknown)?;
    let reserve = find_reserve(total, find_replica_bytes(directory, total));
    if bytes <= free.saturating_sub(reserve) {
        return Ok(());
    }

    Err(RoomError::TooSmall { needed: bytes, free, reserve })
}

/// Completes when the free space falls below the reserve. That can happen even after `check_room` has passed, because
/// other programs write to the disk too.
pub(super) async fn wait_for_shortage(directory: &Path) -> RoomError {
    let reserve = |total| find_reserve(total, find_replica_bytes(directory, total));
    while measure_disk(directory, None).is_none_or(|[total, free, ..]| free >= reserve(total)) {
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
    RoomError::Exhausted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_above_both_thresholds() {
        let reserves_mib = [64 << 20, 16 << 30, 160 << 30].map(|total| find_reserve(total, 0) >> 20);
        assert_eq!(reserves_mib, [18, 2_304, 9_216]);
        assert_eq!(find_reserve(4 << 30, 1_280 << 20) >> 20, 1_440);
    }
}
