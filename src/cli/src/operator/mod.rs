//! `quiltd operator`: administration of the control plane itself, some of it on stopped replicas.
//!
//! `quiltd operator snapshot` and `quiltd backup` are two names of one command.

mod audit;
mod backup;
mod backup_cluster;
mod certs;
mod data;
mod debug;
mod each_replica;
mod endpoint;
mod keys;
mod limits;
mod log_level;
mod new_directory;
pub(crate) mod raft;
mod recover;
mod restart;
mod restore;
mod snapshot;
mod token_keys;

use clap::Subcommand;

pub(super) use self::backup_cluster::BackupCluster;
pub(super) use self::snapshot::{DataSource, Snapshot};

/// Manage replicas, their certificates and the limits of users, back up and restore, check data, and recover from the
/// loss of a majority.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot save backup.quilt --ca ca.crt --token-file admin.key\n  quiltd operator recover collect > cp-1.json\n  quiltd operator data check"
)]
pub(crate) struct Operator {
    #[command(subcommand)]
    area: Area,
}

#[derive(Debug, Subcommand)]
enum Area {
    Raft(raft::Raft),
    Restart(restart::Restart),
    Finalize(restart::finalize::Finalize),
    Snapshot(Snapshot),
    Recover(recover::Recover),
    Data(data::Data),
    Certs(certs::Certs),
    Endpoint(endpoint::Endpoint),
    Audit(audit::Audit),
    Keys(keys::Keys),
    Limits(limits::Limits),
    TokenKeys(token_keys::TokenKeys),
    Debug(debug::DebugArchive),
    LogLevel(log_level::LogLevel),
}

impl Operator {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.area {
            Area::Raft(command) => command.run(),
            Area::Restart(command) => command.run(),
            Area::Finalize(command) => command.run(),
            Area::Snapshot(command) => command.run(),
            Area::Recover(command) => command.run(),
            Area::Data(command) => command.run(),
            Area::Certs(command) => command.run(),
            Area::Endpoint(command) => command.run(),
            Area::Audit(command) => command.run(),
            Area::Keys(command) => command.run(),
            Area::Limits(command) => command.run(),
            Area::TokenKeys(command) => command.run(),
            Area::Debug(command) => command.run(),
            Area::LogLevel(command) => command.run(),
        }
    }
}
