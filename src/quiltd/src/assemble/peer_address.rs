//! Compares the address that other replicas dial with the flags of this one. The only replica of a control plane moves to
//! another address; any other says in its log what to do.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quilt_proto::ReplicaId;
use quilt_raft::Replica;

use crate::host::{is_foreign, specified};
use crate::identity::names::host_of;

/// After this time without a leader, the comparison uses what the replica knows by itself.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct PeerAddress {
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<String>,
    /// The known address was not chosen by an operator, but detected by a restore.
    pub(crate) is_provisional: bool,
}

/// The cause and the cure, if the IP address at which the others dial a replica is not one of this host.
pub(crate) fn describe_lost_address(id: ReplicaId, known: &str) -> Option<String> {
    let ip = host_of(known).parse().ok().filter(|ip| is_foreign(*ip))?;
    Some(format!(
        "this host no longer has {ip}, at which the others dial this replica: give it that address again, or run quiltd \
         operator raft remove {id}, and let it join again with an empty directory"
    ))
}

impl PeerAddress {
    /// The address according to the flags, if it is not the `known` one.
    fn other_than(&self, known: &str) -> Option<String> {
        // A name may lead to any address of this host.
        let is_comparable = self.is_provisional || host_of(known).parse::<IpAddr>().is_ok();
        let given = match (&self.advertise, known.rsplit_once(':')) {
            (Some(advertise), _) => advertise.clone(),
            _ if self.listen.port() == 0 => return None,
            _ if specified(self.listen.ip()).is_some() && is_comparable => self.listen.to_string(),
            (None, known) => format!("{}:{}", known?.0, self.listen.port()),
        };
        (given != known).then_some(given)
    }

    /// `configured` is the address with which the replica has joined or was first started.
    pub(super) async fn check(&self, replica: &Replica, configured: &str) {
        let mut ready = replica.ready();
        let is_ready = matches!(tokio::time::timeout(READY_TIMEOUT, ready.wait_for(|ready| *ready)).await, Ok(Ok(_)));
        let (id, members) = (replica.id(), replica.status().members);
        let known = members.iter().find(|member| member.id == id).map_or(configured, |member| &member.address);
        let remedy = format!(
            "run quiltd operator raft remove {id}, and let this replica join again with an empty directory and the \
             right --peer-advertise"
        );
        // Behind address translation no replica has the address that the others dial, but it becomes ready.
        if let Some(lost) = describe_lost_address(id, known).filter(|_| !is_ready && self.advertise.is_none()) {
            tracing::error!("{lost}");
            return;
        }
        let Some(given) = self.other_than(known) else {
            if members.is_empty() {
                tracing::warn!(
                    "waiting for the leader to connect to {known}; if it cannot reach that address, {remedy}"
                );
            }
            return;
        };
        let is_alone = is_ready && members.len() == 1;
        if is_alone && (self.advertise.is_some() || self.is_provisional) {
            match replica.admin().set_own_address(given.clone()).await {
                Ok(()) => tracing::info!("replicas that join will dial {given}, no longer {known}"),
                Err(error) => tracing::warn!(%error, "cannot change the peer address from {known} to {given}"),
            }
        } else if is_alone {
            tracing::warn!(
                "replicas that join will dial {known}, not {given}; unless that address leads here, restart with \
                 --peer-advertise {given}"
            );
        } else {
            tracing::warn!(
                "other replicas dial {known}, not {given}, and a restart does not change that; unless that address \
                 leads here, {remedy}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_compared_with_the_known_address() {
        for (known, listen, advertise, is_provisional, other) in [
            ("10.0.0.1:7443", "0.0.0.0:7443", None, false, None),
            ("10.0.0.1:7443", "10.0.0.1:7443", None, false, None),
            ("10.0.0.1:7443", "10.0.0.2:7443", None, false, Some("10.0.0.2:7443")),
            ("10.0.0.1:7443", "10.0.0.2:7443", Some("10.0.0.1:7443"), false, None),
            ("10.0.0.1:7443", "0.0.0.0:7443", Some("cp-1:7443"), false, Some("cp-1:7443")),
            ("[fd00::1]:7443", "[::]:7000", None, false, Some("[fd00::1]:7000")),
            ("cp-1:7443", "10.0.0.2:7443", None, false, None),
            ("cp-1:7443", "10.0.0.2:7443", None, true, Some("10.0.0.2:7443")),
            ("cp-1:7443", "10.0.0.2:0", None, true, None),
        ] {
            let (listen, advertise) = (listen.parse().expect("an address"), advertise.map(str::to_owned));
            let flags = PeerAddress { listen, advertise, is_provisional };
            assert_eq!(flags.other_than(known).as_deref(), other, "{known} {flags:?}");
        }
    }
}
