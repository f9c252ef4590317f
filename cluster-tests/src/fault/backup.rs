//! The fault [`Backups`]: backups are taken through every replica, one after the other, while the test's other clients
//! keep writing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};
use reqwest::Method;
use tokio::task::JoinHandle;

use super::{Obligation, Proof, TIMEOUT};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::oracle::Promise;

#[derive(Debug)]
pub struct Backups {
    task: JoinHandle<()>,
    /// The number of complete backups.
    done: Arc<AtomicU64>,
}

impl Backups {
    pub(super) fn begin(cluster: &Cluster) -> Self {
        let clients: Vec<Client> = cluster.running().into_iter().filter_map(|id| cluster.admin(id).ok()).collect();
        let done: Arc<AtomicU64> = Arc::default();
        let counted = Arc::clone(&done);

        let task = tokio::spawn(async move {
            for client in clients.iter().cycle() {
                match read_backup(client).await {
                    Ok(()) => drop(counted.fetch_add(1, Ordering::Relaxed)),
                    // Errors are expected, since a replica without a leader cannot make a backup. Try the next replica.
                    Err(_) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
                }
            }
        });
        Self { task, done }
    }

    pub(super) async fn end(self, cluster: &Cluster) -> Result<Proof> {
        let count_backups = || async {
            let count = self.done.load(Ordering::Relaxed);
            ensure!(count > 0, "none is complete");
            Ok(count)
        };
        let count = Obligation::start(cluster, TIMEOUT, Promise::G20, "a backup is taken")?.until(count_backups).await;

        self.task.abort();
        Ok(Proof::counted(count?, "backups taken"))
    }
}

/// Reads a whole backup and discards it.
async fn read_backup(client: &Client) -> Result<()> {
    let mut response = client.request(Method::GET, "/api/admin/snapshot").send().await?.error_for_status()?;
    while response.chunk().await?.is_some() {}
    Ok(())
}
