//! The invariants that the model-based test of the recovery of volumes checks after every step.
//!
//! They compare the real cluster (the *world*) with the expected state (the *ledger*). Lost data fails a check at once;
//! every other invariant is retried until it holds.
//!
//! An application's data is a set of numbered files (*rows*). An *orphan* is a directory with data that no claim uses
//! and that is not due for deletion.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{elements, items};
use cluster_tests::wait::until;
use serde_json::Value;

use super::ledger::{App, Data};
use super::node::Room;
use super::rows::read_rows;
use super::world::WINDOW;
use super::{Model, Situation};
use crate::volumes::agents::NODES;

const VOLUMES: &str = "/api/v1/persistentvolumes";

impl Model {
    pub(super) async fn check(&mut self) -> Result<()> {
        self.await_expiry().await?;

        let settled = until("the world is as the ledger says", || async {
            // Return the error about lost data inside `Ok`, so that `until` stops retrying.
            if let Err(loss) = self.check_disks() {
                return Ok(Err(loss));
            }
            self.check_applications().await?;
            self.check_leftovers().await?;
            self.check_reachability().await.map(Ok)
        });
        settled.await??;

        self.check_disks()
    }

    /// Whether deleted data is due for removal: its retention time is over, or its disk is full.
    fn is_expired(&self, data: &Data) -> bool {
        let is_full = self.world.nodes[data.place.node].room == Room::Full;
        data.deleted_at.is_some_and(|deleted_at| is_full || self.world.now() >= deleted_at + WINDOW)
    }

    /// Waits until expired data is removed. Data of a volume with the policy `Retain` stays, and then counts as an
    /// orphan.
    async fn await_expiry(&mut self) -> Result<()> {
        let expired = self.ledger.data.iter().filter(|data| self.is_expired(data));
        let expired: Vec<_> = expired.map(|data| data.place.clone()).collect();

        for place in expired {
            let is_retained = until(&format!("the end of {place:?}"), || async {
                let volume = self.world.api.get(&format!("{VOLUMES}/{}", place.handle)).await?.body;
                let is_retained = volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain";
                ensure!(is_retained || volume["code"] == 404 && !self.world.locate(&place).exists(), "{volume}");
                Ok(is_retained)
            })
            .await?;

            if is_retained {
                self.ledger.set_deletion(&place, None);
            } else {
                self.ledger.data.retain(|data| data.place != place);
                self.situations.insert(Situation::DataExpires);
            }
        }
        Ok(())
    }

    /// Checks that every directory of the ledger has exactly its rows.
    fn check_disks(&self) -> Result<()> {
        for data in &self.ledger.data {
            let rows = read_rows(&self.world.locate(&data.place)).with_context(|| format!("data is lost: {data:?}"))?;
            ensure!(rows == data.rows, "data is lost: the disk has {rows:?} of {data:?}");
        }
        Ok(())
    }

    /// Checks that each application's Pod sees the expected data, and that deleted applications are gone.
    async fn check_applications(&self) -> Result<()> {
        for app in App::ALL {
            if !self.ledger.bindings.contains_key(&app) {
                self.world.api.get(&format!("/api/v1/namespaces/{app}")).await?.expect(404)?;
            }

            let Some(data) = self.ledger.find_data_of(app) else { continue };
            let pod = self.world.find_pod(app).await?;
            let rows = read_rows(&pod.locate_data())?;
            ensure!(pod.place == data.place, "{pod:?} sees {rows:?} instead of {data:?}");
            ensure!(rows == data.rows, "{pod:?} sees {rows:?} instead of {data:?}");
        }
        Ok(())
    }

    /// Checks that restores leave no directory or volume behind, and that no directory is recreated empty.
    async fn check_leftovers(&self) -> Result<()> {
        for (name, node) in NODES.iter().zip(&self.world.nodes) {
            let mut left = node.list_handles();
            left.retain(|handle| self.ledger.data.iter().all(|data| data.place.handle != *handle));
            left.extend(node.list_unfinished_work());
            ensure!(left.is_empty(), "{name} still has {left:?}");
        }

        let volumes = self.world.api.get(VOLUMES).await?.expect(200)?;
        let staged = items(&volumes).find(|volume| volume["spec"]["claimRef"]["namespace"] == "kube-system");
        ensure!(staged.is_none(), "a restore has left {staged:?}");
        Ok(())
    }

    /// Checks that users can find all data: deleted data and backups in the output of `quiltd backup volume list`, and
    /// all other data without a claim in the list of orphans.
    async fn check_reachability(&self) -> Result<()> {
        let unbound = self.ledger.data.iter().filter(|data| !self.ledger.is_bound(&data.place));
        let (deleted, orphaned): (Vec<_>, Vec<_>) = unbound.partition(|data| data.deleted_at.is_some());

        let catalog = self.world.list("list").await?;
        for data in deleted {
            let is_kept = |kept: &Value| kept["volume"] == data.place.handle && kept["is_missing"] == false;
            ensure!(elements(&catalog["kept_volumes"]).any(is_kept), "{data:?} is not in {catalog}");
        }
        for backup in self.ledger.backups.iter().filter(|backup| !backup.is_suspect) {
            let is_of_copy = !self.ledger.descends_from(backup.epoch);
            let is_usable = |listed: &Value| {
                listed["id"] == backup.id && listed["integrity"] != "damaged" && listed["is_of_copy"] == is_of_copy
            };
            ensure!(elements(&catalog["backups"]).any(is_usable), "{backup:?} is not usable in {catalog}");
        }

        if orphaned.is_empty() {
            return Ok(());
        }
        let orphans = self.world.list("orphans").await?;
        for data in orphaned {
            let is_listed = |orphan: &Value| orphan["name"] == data.place.handle && orphan["state"] != "missing";
            ensure!(elements(&orphans["orphans"]).any(is_listed), "{data:?} is not in {orphans}");
        }
        Ok(())
    }
}
