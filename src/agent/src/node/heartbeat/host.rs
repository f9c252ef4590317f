//! [`Host`]: identifies the host that sends the heartbeats of a node.
//!
//! A copy of a host, such as a cloned virtual machine, has the same node identity as the original. The ID here lets the
//! control plane distinguish the two, and refuse the copy.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use procfs::FromRead;
use procfs::process::Stat;
use quilt_api_types::agents::HostClaim;
use quilt_api_types::nodes::NodeState;
use quilt_durable as durable;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::control_plane::session::{Session, SessionError};
use crate::error::AgentError;
use crate::host::facts::read_text;
use crate::host::identity::{DataDirectory, new_key};

const FILE: &str = "host.json";
/// A marker file that exists once the control plane has refused this host as a copy. Without it, the copy would take
/// over the node whenever the original is down for a moment.
const REFUSED_FILE: &str = "refused";
const ID_DIGITS: usize = 12;

/// The identity of this host. A new ID is chosen whenever `boot`, `inode` or `address` changes, so two hosts never
/// share an ID.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Host {
    id: String,
    /// The kernel's boot ID and the start time of process 1. The latter is needed because a host may be a container.
    boot: String,
    /// The inode of the data directory.
    inode: u64,
    address: IpAddr,
    /// Whether this host may be a copy, and still has to wait and see whether the original sends heartbeats.
    may_be_copy: bool,
}

impl Host {
    /// Returns the stored identity if the host is unchanged. Otherwise creates and stores a new one.
    ///
    /// # Errors
    /// The control plane has refused this host earlier, as a copy of the host that runs `node`.
    pub(crate) fn identify(data: &DataDirectory, node: &Session, address: IpAddr) -> Result<Self, AgentError> {
        let marker = data.join(REFUSED_FILE);
        if read_text(&marker).as_deref() == Some(node.node_id()) {
            return Err(refusal(data, node));
        }

        let started = Stat::from_file("/proc/1/stat").map(|init| init.starttime.to_string()).unwrap_or_default();
        let boot = format!("{} {started}", read_text("/proc/sys/kernel/random/boot_id").unwrap_or_default());
        let inode = data.join("").metadata().map_err(AgentError::file(data.join("")))?.ino();

        let may_be_copy = match data.read::<Self>(FILE).ok().flatten() {
            Some(last) if (&last.boot, last.inode, last.address) == (&boot, inode, address) => return Ok(last),
            Some(last) => last.may_be_copy || last.inode != inode || (last.boot != boot && last.address != address),
            None => false,
        };

        let host = Self { id: new_key()?[..ID_DIGITS].to_owned(), boot, inode, address, may_be_copy };
        host.store(data);
        Ok(host)
    }

    /// Stores the identity. A failure is ignored, because a full disk must not keep the agent from starting.
    fn store(&self, data: &DataDirectory) {
        if data.write(FILE, self).is_err() {
            // The old file is removed, so that an earlier ID is never used again.
            let _read_only = durable::remove_optional(&data.join(FILE));
        }
    }

    /// Returns the part of a heartbeat that names this host. Set `is_alive` when repeating a heartbeat that was refused
    /// because another host had sent one for the node. It proves that this host still runs, and takes the node back.
    pub(super) fn claim(&self, is_alive: bool) -> HostClaim {
        HostClaim { id: self.id.clone(), is_alive: is_alive.then_some(true), is_waiting: None }
    }

    /// Waits for more than two heartbeat intervals if this host may be a copy, so that the original can claim the node
    /// before any Pod runs here. Fails if the original does so.
    pub(crate) async fn wait_for_original(
        &mut self,
        data: &DataDirectory,
        session: &Session,
        interval: Duration,
        ca_sha256: &str,
    ) -> Result<(), AgentError> {
        if !self.may_be_copy {
            return Ok(());
        }

        info!("the data directory was last used elsewhere: waiting to see whether another host still runs this node");
        let host = HostClaim { is_waiting: Some(true), ..self.claim(false) };
        let heartbeat = super::create_bare_heartbeat(NodeState::Ready, host);

        // The heartbeat is repeated during the whole wait, so this host is also refused in favor of an original that
        // has only just booted.
        let wait_for_refusal = async {
            while !matches!(
                session.heartbeat(&heartbeat, ca_sha256, None).await,
                Err(SessionError::Refused { status: 409, .. })
            ) {
                sleep(interval / 10).await;
            }
        };

        if timeout(interval * 5 / 2, wait_for_refusal).await.is_ok() {
            return Err(record_refusal(data, session));
        }

        self.may_be_copy = false;
        self.store(data);
        Ok(())
    }
}

/// Records that this host was refused as a copy, which keeps the agent from starting as this node again. Returns the
/// error for the operator.
pub(crate) fn record_refusal(data: &DataDirectory, session: &Session) -> AgentError {
    // Delete the file with the host's ID only if the marker was written. Otherwise the ID has to stay, so that the
    // control plane refuses this host again.
    if durable::replace(&data.join(REFUSED_FILE), session.node_id().as_bytes()).is_ok() {
        let _is_refused_again = durable::remove_optional(&data.join(FILE));
    }
    refusal(data, session)
}

fn refusal(data: &DataDirectory, session: &Session) -> AgentError {
    AgentError::Host {
        problem: format!("another host runs the node \"{}\": one is a copy of the other", session.node_name()),
        cure: format!(
            "if this is the copy, run quiltd agent reset, which deletes the data of its volumes, and join as a new node; \
             if it is the original, stop the agent of the copy, and delete {}",
            data.join(REFUSED_FILE).display()
        ),
    }
}
