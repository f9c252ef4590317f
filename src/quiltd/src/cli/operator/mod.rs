//! `quiltd operator`: administration of the control plane itself, some of it on stopped replicas.

mod audit;
mod backup;
mod certs;
mod data;
mod endpoint;
mod limits;
mod new_directory;
mod raft;
mod recover;
mod restore;
mod snapshot;
mod token_keys;

use clap::Subcommand;

/// Manage replicas, their certificates and the limits of users, back up and restore, check data, and recover from the loss
/// of a majority.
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
    Snapshot(snapshot::Snapshot),
    Recover(recover::Recover),
    Data(data::Data),
    Certs(certs::Certs),
    Endpoint(endpoint::Endpoint),
    Audit(audit::Audit),
    Limits(limits::Limits),
    TokenKeys(token_keys::TokenKeys),
}

impl Operator {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.area {
            Area::Raft(command) => command.run(),
            Area::Snapshot(command) => command.run(),
            Area::Recover(command) => command.run(),
            Area::Data(command) => command.run(),
            Area::Certs(command) => command.run(),
            Area::Endpoint(command) => command.run(),
            Area::Audit(command) => command.run(),
            Area::Limits(command) => command.run(),
            Area::TokenKeys(command) => command.run(),
        }
    }
}
