//! Checks at the start that a replica's peer address in the Raft membership, which other replicas dial, matches its
//! flags.
//!
//! The only replica of a control plane adopts a differing address if `--peer-advertise` gives it, if a restore from
//! a backup has only guessed the stored one, or if its host has a new address in place of the stored one. In all other
//! cases the replica logs what the operator has to do.

use std::net::IpAddr;
use std::time::Duration;

use quilt_host::identity::names::host_of;
use quilt_host::machine::{is_foreign, specified};
use quilt_host::options::{PeerAddress, describe_lost_address};
use quilt_raft::Replica;

/// After this time without a leader, the check uses the membership that this replica has stored.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the peer address that the flags imply, if it differs from the `known` address in the membership.
fn find_changed_address(peer: &PeerAddress, known: &str) -> Option<String> {
    // A host name may resolve to any address of this host, so it cannot be compared with `--peer-listen`.
    let is_comparable = peer.is_provisional || host_of(known).parse::<IpAddr>().is_ok();
    let given = match (&peer.advertise, known.rsplit_once(':')) {
        (Some(advertise), _) => advertise.clone(),
        _ if peer.listen.port() == 0 => return None,
        _ if specified(peer.listen.ip()).is_some() && is_comparable => peer.listen.to_string(),
        (None, known) => format!("{}:{}", known?.0, peer.listen.port()),
    };

    (given != known).then_some(given)
}

/// Returns whether this host has the IP address in `HOST:PORT`, or `None` for a name.
fn is_own(address: &str) -> Option<bool> {
    host_of(address).parse().ok().map(|ip| !is_foreign(ip))
}

/// Runs the check once. `configured` is the address with which the replica joined, or else the one that its flags give
/// or that it has detected at this start.
pub(super) async fn check(peer: &PeerAddress, replica: &Replica, configured: &str) {
    let mut ready = replica.ready();
    let is_ready = matches!(tokio::time::timeout(READY_TIMEOUT, ready.wait_for(|ready| *ready)).await, Ok(Ok(_)));

    let id = replica.id();
    let members = replica.status().members;
    let known = members.iter().find(|member| member.id == id).map_or(configured, |member| &member.address);
    let remedy = format!(
        "run quiltd operator raft remove {id}, and let this replica join again with an empty directory and the \
         right --peer-advertise"
    );

    // Report an address that this host lacks only if the replica has not become ready. Behind NAT, a host never has the
    // address that its peers dial, and the replica works all the same.
    if let Some(lost) = describe_lost_address(id, known)
        && !is_ready
        && peer.advertise.is_none()
    {
        tracing::error!("{lost}");
        return;
    }

    let is_alone = is_ready && members.len() == 1;
    let has_moved =
        is_alone && peer.advertise.is_none() && is_own(known) == Some(false) && is_own(configured) == Some(true);
    let changed = if has_moved { Some(configured.to_owned()) } else { find_changed_address(peer, known) };
    let Some(given) = changed else {
        if members.is_empty() {
            tracing::warn!(
                "waiting for the leader to connect to {known}: open that port in the firewall; if the address is wrong, {remedy}"
            );
        }
        return;
    };

    if is_alone && (has_moved || peer.advertise.is_some() || peer.is_provisional) {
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
            let listen = listen.parse().expect("an address");
            let advertise = advertise.map(str::to_owned);
            let flags = PeerAddress { listen, advertise, is_provisional };

            assert_eq!(find_changed_address(&flags, known).as_deref(), other, "{known} {flags:?}");
        }
    }
}
