//! The steps of the model-based test of volume recovery that take backups of claims, and that damage the files of their
//! restic repositories.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{elements, text};
use serde_json::Value;

use super::Taken;
use crate::volumes::recovery::Model;
use crate::volumes::recovery::ledger::{App, Backup};
use crate::volumes::recovery::node::Room;
use crate::volumes::recovery::world::CLAIM;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// A file is removed.
    Deletion,
    /// A file loses its second half.
    Truncation,
    /// One byte of a file changes.
    Decay,
}

impl Model {
    /// Takes a backup of the application's claim. The backup may fail only on a full disk. If the repository is
    /// damaged, the command has to repair it and succeed.
    pub(super) async fn take_backup(&mut self, app: App) -> Taken {
        let Some(data) = self.ledger.find_data_of(app) else { return Ok(None) };
        let output = self.world.cli.shell(&format!("quiltd backup volume take {CLAIM} --namespace {app}")).await?;
        if !output.status.success() {
            ensure!(self.world.nodes[data.place.node].room == Room::Full, "{output:?}");
            return Ok(Some(()));
        }

        let catalog = self.world.list(&format!("list {CLAIM} --namespace {app}")).await?;
        let printed = String::from_utf8(output.stdout)?;
        let is_printed = |listed: &&Value| printed.contains(&format!("backup {:.8} has", text(&listed["id"])));
        let listed = elements(&catalog["backups"]).find(is_printed);
        let listed = listed.with_context(|| format!("{printed} is not in {catalog}"))?;
        ensure!(listed["volume"] == data.place.handle, "{listed}");
        ensure!(listed["consistency"] == "one-moment", "{listed}");

        let repository = text(&listed["repository"]);
        let follows_damage = self.ledger.backups.iter().any(|other| other.repository == repository && other.is_suspect);
        let rows = data.rows.clone();
        let id = text(&listed["id"]);
        let epoch = self.ledger.epoch;
        self.ledger.backups.push(Backup { app, id, repository, epoch, rows, is_suspect: false, follows_damage });
        Ok(Some(()))
    }

    /// Damages a file in the repository of the newest backup of an application.
    pub(super) async fn damage_bucket(&mut self, app: App, damage: Damage) -> Taken {
        let Some(newest) = self.ledger.backups.iter().rfind(|backup| backup.app == app).cloned() else {
            return Ok(None);
        };
        if damage == Damage::Decay && !self.can_verify(&newest).await? {
            return Ok(None);
        }

        let kind =
            if damage == Damage::Decay { "data" } else { *self.rng.one(&["data", "data", "index", "snapshots"]) };
        let mut keys = self.world.bucket.keys_with(&format!("/{}/{kind}/", newest.repository));
        // The files are sorted by size, since their names differ in each run. The largest file contains the
        // application's data.
        keys.sort_by_key(|key| self.world.bucket.state().objects[key].len());
        let Some(key) = self.choose(&keys) else { return Ok(None) };

        let mut content = self.world.bucket.state().objects.remove(&key).context("the file is gone")?;
        let middle = content.len() / 2;
        match damage {
            Damage::Deletion => {}
            Damage::Truncation => content.truncate(middle),
            Damage::Decay => content[middle] = content[middle].wrapping_add(1),
        }
        if damage != Damage::Deletion {
            self.world.bucket.state().objects.insert(key, content);
        }

        for backup in self.ledger.backups.iter_mut().filter(|backup| backup.repository == newest.repository) {
            backup.is_suspect = true;
        }
        if damage == Damage::Decay {
            self.world.run_command(&format!("backup volume verify {CLAIM} --namespace {app}"), 1).await?;
        }
        Ok(Some(()))
    }

    /// Whether `quiltd backup volume verify` for the application's claim would read the repository of `backup`.
    async fn can_verify(&self, backup: &Backup) -> anyhow::Result<bool> {
        let Some(data) = self.ledger.find_data_of(backup.app) else { return Ok(false) };
        let catalog = self.world.list("list").await?;
        let is_present =
            elements(&catalog["backups"]).any(|it| it["id"] == backup.id && it["is_of_earlier_namespace"] == false);
        Ok(is_present && self.world.nodes[data.place.node].room != Room::Full)
    }
}
