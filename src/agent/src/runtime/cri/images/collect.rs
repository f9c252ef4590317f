//! [`Collector`]: removes unused images when the use of their disk reaches a threshold, the least recently used first.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::{info, warn};

use super::store::{has_name, is_used, read_imported, request};
use crate::runtime::cri::api::{Container, Empty, Image, ListContainersRequest};
use crate::runtime::cri::client::{Client, once};
use crate::runtime::cri::containerd::Paths;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// An image is kept for this time after it was used or first seen, because a container of it may be about to be
/// created.
const UNUSED_MIN: Duration = Duration::from_secs(120);
/// Images are removed until the use of the disk is this many percentage points below the threshold.
const MARGIN_PERCENT: u8 = 5;

#[derive(Debug)]
pub(super) struct Collector {
    client: Client,
    paths: Paths,
    /// The time of the last use of each image, by its ID.
    last_used: Mutex<HashMap<String, Instant>>,
}

impl Collector {
    pub(super) fn new(client: Client, paths: Paths) -> Self {
        Self { client, paths, last_used: Mutex::default() }
    }

    fn last_used(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.last_used.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record_use(&self, image: &Image) {
        self.last_used().insert(image.id.clone(), Instant::now());
    }

    /// Runs until the collector is dropped.
    pub(super) async fn run(collector: Weak<Self>, threshold_percent: u8) {
        while let Some(collector) = collector.upgrade() {
            collector.collect(Some(threshold_percent)).await;
            drop(collector);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Removes unused images if their disk is fuller than the threshold. A threshold of 100 removes none, and `None`
    /// removes all unused images.
    pub(super) async fn collect(&self, threshold_percent: Option<u8>) {
        if let Err(status) = self.try_collect(threshold_percent).await {
            warn!(error = status.message(), "cannot look for unused images");
        }
    }

    async fn try_collect(&self, threshold_percent: Option<u8>) -> Result<(), Status> {
        let images = once(self.client.images().list_images(Empty {})).await?.images;
        let containers =
            once(self.client.runtime().list_containers(ListContainersRequest::default())).await?.containers;
        let imported = read_imported(&self.paths)?;
        let unused = find_unused(&images, &containers, &imported, &mut self.last_used(), Instant::now());

        let mut excess = match threshold_percent {
            _ if unused.is_empty() => 0,
            Some(percent) => self.measure_disk().await.map(|(used, size)| excess_bytes(used, size, percent))?,
            None => u64::MAX,
        };

        for image in unused {
            let is_wanted = self.last_used().get(&image.id).is_some_and(|used| used.elapsed() < UNUSED_MIN);
            if excess == 0 || is_wanted {
                continue;
            }
            match once(self.client.images().remove_image(request(&image.id))).await {
                Ok(_) => {
                    info!(id = image.id, names = ?image.repo_tags, bytes = image.size, "removed an unused image");
                    excess = excess.saturating_sub(image.size);
                }
                Err(status) => warn!(id = image.id, error = status.message(), "cannot remove an unused image"),
            }
        }

        Ok(())
    }

    /// Returns the used bytes and the size of the disk that holds the images. Reserved blocks count as used.
    async fn measure_disk(&self) -> Result<(u64, u64), Status> {
        let disks = once(self.client.images().image_fs_info(Empty {})).await?.image_filesystems;
        let disk = disks.into_iter().find_map(|disk| rustix::fs::statvfs(disk.fs_id?.mountpoint).ok());
        let disk = disk.ok_or_else(|| Status::not_found("the runtime names no directory of its images"))?;
        Ok((disk.f_blocks.saturating_sub(disk.f_bavail) * disk.f_frsize, disk.f_blocks * disk.f_frsize))
    }
}

/// Returns how many bytes have to be freed on a disk of this size.
fn excess_bytes(used: u64, size: u64, threshold_percent: u8) -> u64 {
    let share = |percent: u8| size / 100 * u64::from(percent);
    if threshold_percent >= 100 || used < share(threshold_percent) {
        return 0;
    }
    used - share(threshold_percent.saturating_sub(MARGIN_PERCENT))
}

/// Returns the images that may be removed, the least recently used first. Brings `last_used` up to date.
fn find_unused<'a>(
    images: &'a [Image],
    containers: &[Container],
    imported: &BTreeSet<String>,
    last_used: &mut HashMap<String, Instant>,
    now: Instant,
) -> Vec<&'a Image> {
    last_used.retain(|id, used| now < *used + UNUSED_MIN || images.iter().any(|image| image.id == *id));

    let mut unused = Vec::new();
    for image in images {
        let used = last_used.entry(image.id.clone()).or_insert(now);
        if is_used(image, containers) {
            *used = now;
        }

        // Recognize pause images by their name, and never remove them. They would look unused: CRI does not list the
        // containers of sandboxes, and containerd 1.6 does not pin their image.
        let is_pause = |name: &str| name.contains("/pause:") || name.contains("/pause@");
        let is_kept = image.pinned || has_name(image, |name| is_pause(name) || imported.contains(name));
        if !is_kept && now >= *used + UNUSED_MIN {
            unused.push((*used, image));
        }
    }

    unused.sort_by_key(|(used, _)| *used);
    unused.into_iter().map(|(_, image)| image).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_unused_images_that_can_be_pulled_again_are_removed() {
        let ids = ["newer", "older", "running", "pulled", "imported", "pause", "unseen"];
        let images = ids.map(|id| Image {
            id: id.to_owned(),
            repo_tags: vec![format!("example.com/{id}:1")],
            ..Image::default()
        });
        let containers = [Container { image_ref: "running".to_owned(), ..Container::default() }];
        let imported = BTreeSet::from(["example.com/imported:1".to_owned()]);

        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut last_used = ids.into_iter().map(str::to_owned).zip([20, 10, 0, 990, 0, 0].map(at)).collect();
        let mut unused = |containers: &[Container], seconds| -> Vec<String> {
            let unused = find_unused(&images, containers, &imported, &mut last_used, at(seconds));
            unused.into_iter().map(|image| image.id.clone()).collect()
        };

        assert_eq!(unused(&containers, 1000), ["older", "newer"]);
        assert_eq!(unused(&[], 1119), ["older", "newer", "pulled"]);
        assert_eq!(unused(&[], 1120), ["older", "newer", "pulled", "running", "unseen"]);
    }

    #[test]
    fn a_full_disk_is_freed_to_below_the_threshold() {
        for (used, threshold, excess) in [(849, 85, 0), (850, 85, 50), (1000, 85, 200), (1000, 100, 0), (30, 2, 30)] {
            assert_eq!(excess_bytes(used, 1000, threshold), excess, "{used} with {threshold}");
        }
    }
}
