//! The steps of the model-based test of the recovery of volumes. Each [`Step`] acts on the real cluster (`self.world`),
//! and notes the expected result in `self.ledger`.
//!
//! An *orphan* is a directory with data that no claim uses and that is not due for deletion. An application's data is a
//! set of numbered files (*rows*).

mod backups;
mod restores;

use anyhow::{Result, ensure};
use cluster_tests::cluster::elements;
use cluster_tests::wait::until;

use self::backups::Damage;
use self::restores::Disturbance;
use super::ledger::{App, Command, Data, Place};
use super::node::Room;
use super::rows::{Rows, write_row};
use super::world::{CLAIM, WINDOW};
use super::{Model, Situation, Step};

/// The result of a step: `None` if the step is not possible in the present state.
type Taken = Result<Option<()>>;

impl Model {
    pub(super) async fn take_step(&mut self, app: App, step: Step) -> Taken {
        match step {
            Step::Deploy => self.deploy(app).await,
            Step::Write => self.write(app).await,
            Step::DeleteClaim => self.delete_claim(app).await,
            Step::DeleteNamespace => self.delete_namespace(app).await,
            Step::Undo => self.undo(app).await,
            Step::TakeBackup => self.take_backup(app).await,
            Step::RestoreBackup => self.restore_backup(app, None).await,
            Step::RestoreKeptVolume => self.restore_kept_volume(app).await,
            Step::InterruptRestore => self.restore_backup(app, Some(Disturbance::Interrupt)).await,
            Step::CrashDuringRestore => self.restore_backup(app, Some(Disturbance::Crash)).await,
            Step::SaveControlPlane => self.save_control_plane().await,
            Step::SaveDuringDeletion => match self.delete_namespace(app).await? {
                Some(()) => self.save_control_plane().await,
                None => Ok(None),
            },
            Step::RestoreControlPlane => self.restore_control_plane().await,
            Step::DeleteFileInBucket => self.damage_bucket(app, Damage::Deletion).await,
            Step::TruncateFileInBucket => self.damage_bucket(app, Damage::Truncation).await,
            Step::DecayFileInBucket => self.damage_bucket(app, Damage::Decay).await,
            Step::NarrowDisk => self.set_room(app, Room::Narrow),
            Step::FillDisk => self.set_room(app, Room::Full),
            Step::FreeDisks => self.world.nodes.iter_mut().try_for_each(|node| node.set_room(Room::Ample)).map(Some),
            Step::PassWindow => self.world.pass_window().await.map(Some),
            Step::AdoptOrphan => self.adopt_orphan(app).await,
            Step::RemoveOrphan => self.remove_orphan().await,
        }
    }

    /// Chooses the last candidate half of the time, and otherwise a random one. The last is the newest, which the
    /// test's fixed sequences of steps are meant to act on.
    fn choose<T: Clone>(&mut self, candidates: &[T]) -> Option<T> {
        if self.rng.percent(50) { candidates.last() } else { self.rng.pick(candidates) }.cloned()
    }

    /// Waits until an application runs in a directory that the ledger does not know, and notes that this directory must
    /// have `rows`.
    async fn bind_new_volume(&mut self, app: App, rows: Rows) -> Result<()> {
        let place = until(&format!("{app} runs on a new volume"), || async {
            let pod = self.world.find_pod(app).await?;
            ensure!(self.ledger.find_data(&pod.place).is_none(), "{pod:?}");
            Ok(pod.place)
        })
        .await?;

        self.ledger.data.push(Data { place: place.clone(), rows, deleted_at: None });
        self.ledger.bind(app, place);
        Ok(())
    }

    /// Notes that the last command has deleted or replaced an application's data, and remembers the command for an undo
    /// if the data still exists.
    async fn release(&mut self, app: App) -> Result<()> {
        self.ledger.last_commands.remove(&app);
        let former = self.ledger.release(app, self.world.now());
        if let Some(former) = former
            && self.ledger.find_data(&former).is_some()
        {
            let id = self.world.find_last_command(app).await?;
            self.ledger.last_commands.insert(app, Command { id, former });
        }
        Ok(())
    }

    async fn deploy(&mut self, app: App) -> Taken {
        if self.ledger.bindings.contains_key(&app) {
            return Ok(None);
        }

        self.world.deploy(app).await?;
        self.ledger.last_commands.remove(&app);
        self.bind_new_volume(app, Rows::new()).await.map(Some)
    }

    async fn write(&mut self, app: App) -> Taken {
        if self.ledger.find_data_of(app).is_none_or(|data| self.world.nodes[data.place.node].room == Room::Full) {
            return Ok(None);
        }

        let pod = self.world.find_pod(app).await?;
        let directory = pod.locate_data();
        let row = self.ledger.add_row(&pod.place);
        write_row(&directory, row).map(Some)
    }

    async fn delete_claim(&mut self, app: App) -> Taken {
        if !self.ledger.bindings.contains_key(&app) {
            return Ok(None);
        }

        let namespace = format!("/api/v1/namespaces/{app}");
        let paths = [format!("{namespace}/persistentvolumeclaims/{CLAIM}"), format!("{namespace}/pods/db-0")];
        self.world.delete_together(&paths).await?;
        self.release(app).await?;
        self.bind_new_volume(app, Rows::new()).await.map(Some)
    }

    async fn delete_namespace(&mut self, app: App) -> Taken {
        if !self.ledger.bindings.contains_key(&app) {
            return Ok(None);
        }

        self.world.delete_together(&[format!("/api/v1/namespaces/{app}")]).await?;
        self.release(app).await.map(Some)
    }

    /// Undoes the last command that deleted or replaced the application's data. The undo must succeed if and only if
    /// the data still exists.
    async fn undo(&mut self, app: App) -> Taken {
        let Some(Command { id, former }) = self.ledger.last_commands.remove(&app) else { return Ok(None) };
        let line = format!("undo {id} --yes");

        if self.ledger.find_data(&former).is_some() {
            self.world.run_command(&line, 0).await?;
            self.release(app).await?;
            self.ledger.bind(app, former);
            return Ok(Some(()));
        }

        self.world.run_command(&line, 1).await?;
        if !self.ledger.bindings.contains_key(&app) {
            self.bind_new_volume(app, Rows::new()).await?;
        }
        Ok(Some(()))
    }

    async fn save_control_plane(&mut self) -> Taken {
        let file = self.world.save_control_plane().await?;
        self.ledger.saved_states.push(self.ledger.build_saved_state(file));
        Ok(Some(()))
    }

    async fn restore_control_plane(&mut self) -> Taken {
        let Some(state) = self.choose(&self.ledger.saved_states.clone()) else { return Ok(None) };
        let now = self.world.now();
        if state.deletions.iter().any(|(place, deleted_at)| self.ledger.is_bound(place) && now >= *deleted_at + WINDOW)
        {
            self.situations.insert(Situation::UndoneDeletionReturns);
        }

        self.world.restore_control_plane(&state.file).await?;
        self.ledger.return_to(&state);
        Ok(Some(()))
    }

    fn set_room(&mut self, app: App, room: Room) -> Taken {
        let Some(place) = self.ledger.bindings.get(&app) else { return Ok(None) };
        self.world.nodes[place.node].set_room(room).map(Some)
    }

    async fn choose_orphan(&mut self) -> Result<Option<Place>> {
        let listed = self.world.list("orphans").await?;
        let mut places: Vec<_> = self.ledger.data.iter().map(|data| data.place.clone()).collect();
        places.retain(|place| elements(&listed["orphans"]).any(|orphan| orphan["name"] == place.handle));

        ensure!(!places.iter().any(|place| self.ledger.is_bound(place)), "data in use is an orphan: {listed}");
        Ok(self.choose(&places))
    }

    async fn adopt_orphan(&mut self, app: App) -> Taken {
        let Some(place) = self.choose_orphan().await? else { return Ok(None) };
        self.deploy(app).await?;

        let line = format!("backup volume orphans adopt {} --to {CLAIM} --namespace {app} --yes", place.handle);
        self.world.run_command(&line, 0).await?;
        self.release(app).await?;
        self.ledger.bind(app, place);
        Ok(Some(()))
    }

    async fn remove_orphan(&mut self) -> Taken {
        let Some(place) = self.choose_orphan().await? else { return Ok(None) };

        self.world.run_command(&format!("backup volume orphans remove {} --yes", place.handle), 0).await?;
        ensure!(!self.world.locate(&place).exists(), "{place:?} is still there");
        self.ledger.data.retain(|data| data.place != place);
        Ok(Some(()))
    }
}
