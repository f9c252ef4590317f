//! Scheduled backups.

use serde::{Deserialize, Serialize};

/// What a replica tells the others about its backups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    pub alarm: Option<String>,
}
