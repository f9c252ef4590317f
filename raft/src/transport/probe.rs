//! Finds out which replicas answer a ping, for a process that runs no replica itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quilt_proto::ReplicaId;
use tokio::sync::mpsc;

use super::connection::Connection;
use super::{PeerIdentity, Tls};
use crate::base::error::OpenError;
use crate::base::peer::control_frame::Body;
use crate::base::peer::{Hello, PingRequest};

/// A healthy replica answers within milliseconds, and within this time over a bad network.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The identity of a replica, which the process borrows to contact the other members.
pub struct Probe<'a> {
    pub id: ReplicaId,
    pub cluster: &'a str,
    pub epoch: u64,
    /// The keys and certificates of the replica `id`.
    pub identity: PeerIdentity,
}

/// Returns the replicas that answer at their peer addresses as members of this control plane, in the same epoch. Each
/// restore from a backup begins a new epoch.
///
/// # Errors
/// The identity is invalid.
pub async fn reachable(probe: Probe<'_>, members: &BTreeMap<u64, String>) -> Result<BTreeSet<u64>, OpenError> {
    let tls = Arc::new(Tls::new(probe.id, probe.identity)?);
    let (resets, _unused) = mpsc::unbounded_channel();

    let asked = members.iter().filter(|(id, _)| **id != probe.id.0).map(|(id, address)| {
        let hello = Hello { cluster: probe.cluster.to_owned(), epoch: probe.epoch, from: probe.id.0, to: *id };
        let connection =
            Connection::new(hello, address.clone(), Arc::default(), &tls, &resets, &tokio::runtime::Handle::current());
        async move {
            let answered = connection.ok()?.control(Body::Ping(PingRequest {}), TIMEOUT).await;
            answered.is_ok().then_some(*id)
        }
    });

    Ok(join_all(asked).await.into_iter().flatten().collect())
}
