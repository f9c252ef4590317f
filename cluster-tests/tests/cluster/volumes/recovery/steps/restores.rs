//! The steps of the model-based test of volume recovery that restore a claim, from a backup or from the retained volume
//! of a deleted claim.

use std::process::ExitStatus;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::elements;
use cluster_tests::process::{is_alive, signal};
use cluster_tests::wait::{LIMIT, until};
use rustix::process::Signal;

use super::Taken;
use crate::volumes::agents::NODES;
use crate::volumes::recovery::ledger::App;
use crate::volumes::recovery::node::Room;
use crate::volumes::recovery::world::CLAIM;
use crate::volumes::recovery::{Model, Situation};

/// A fault that happens while a restore fills the new volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disturbance {
    /// The user presses Ctrl-C.
    Interrupt,
    /// The agent is killed and started again.
    Crash,
}

impl Model {
    /// Restores a random backup of the application, sometimes to the other node. The restore may fail only for lack of
    /// disk space, after Ctrl-C, or if the backup may be damaged. A failed restore must leave the application's Pod
    /// alone.
    pub(super) async fn restore_backup(&mut self, app: App, disturbance: Option<Disturbance>) -> Taken {
        let Some(present) = self.ledger.bindings.get(&app).cloned() else { return Ok(None) };
        let backups: Vec<_> = self.ledger.backups.iter().filter(|backup| backup.app == app).cloned().collect();
        let Some(backup) = self.choose(&backups) else { return Ok(None) };

        let mut line = format!("backup volume restore {CLAIM} --namespace {app} --backup {} --yes", backup.id);
        let mut node = present.node;
        if self.rng.percent(25) {
            node = (node + 1) % NODES.len();
            line = format!("{line} --to-node {}", NODES[node]);
        }

        let has_room = self.world.nodes[node].room == Room::Ample;
        let has_data = self.ledger.find_data(&present).is_some();
        let pod_before = if has_data { Some(self.world.find_pod(app).await?) } else { None };
        let status = self.run_restore(&line, node, disturbance).await?;

        if status.success() {
            ensure!(has_room, "the restore has taken the reserve of the disk");
            self.release(app).await?;
            self.bind_new_volume(app, backup.rows).await?;
            ensure!(self.ledger.bindings[&app].node == node, "the data is not on {}", NODES[node]);
            if backup.follows_damage {
                self.situations.insert(Situation::BackupAfterDamageIsRestored);
            }
            return Ok(Some(()));
        }

        if !has_room {
            self.situations.insert(Situation::RestoreLacksRoom);
        } else if disturbance != Some(Disturbance::Interrupt) {
            ensure!(backup.is_suspect, "the restore of {backup:?} has failed without a reason");
            self.situations.insert(Situation::RestoreMeetsDamage);
        }

        // `check` waits until the failed restore's new volume is removed. The Pod must outlive that removal too.
        self.check().await?;
        if let Some(before) = pod_before {
            let after = self.world.find_pod(app).await?;
            ensure!(after == before, "a failed restore has replaced {before:?} with {after:?}");
        }
        Ok(Some(()))
    }

    async fn run_restore(&mut self, line: &str, node: usize, disturbance: Option<Disturbance>) -> Result<ExitStatus> {
        let mut command = self.world.cli.start(line)?;
        let pid = command.id().context("the command has no process")?;
        let node = &mut self.world.nodes[node];

        if let Some(disturbance) = disturbance {
            until("the node fills a volume", || async {
                ensure!(!node.list_unfinished_work().is_empty() || !is_alive(pid), "it has not begun");
                Ok(())
            })
            .await?;

            match disturbance {
                // The agent is paused, so that the interruption comes before the claim switches to the new volume.
                Disturbance::Interrupt => {
                    node.agent.signal(Signal::STOP)?;
                    signal(pid, Signal::INT)?;
                    tokio::time::timeout(LIMIT, command.wait()).await.context("the command ignores Ctrl-C")??;
                    node.agent.signal(Signal::CONT)?;
                }
                Disturbance::Crash => {
                    node.agent.kill().await?;
                    node.agent.start()?;
                }
            }
        }

        Ok(tokio::time::timeout(LIMIT, command.wait()).await.context("the restore does not end")??)
    }

    pub(super) async fn restore_kept_volume(&mut self, app: App) -> Taken {
        if !self.ledger.bindings.contains_key(&app) {
            return Ok(None);
        }

        let catalog = self.world.list(&format!("list {CLAIM} --namespace {app}")).await?;
        let mut places: Vec<_> = self.ledger.data.iter().map(|data| data.place.clone()).collect();
        places.retain(|place| elements(&catalog["kept_volumes"]).any(|kept| kept["volume"] == place.handle));
        let Some(place) = self.choose(&places) else { return Ok(None) };

        let line = format!("backup volume restore {CLAIM} --namespace {app} --backup {} --yes", place.handle);
        self.world.run_command(&line, 0).await?;
        self.release(app).await?;
        self.ledger.bind(app, place);
        Ok(Some(()))
    }
}
