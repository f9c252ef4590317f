//! [`Peers`]: this replica's connections to all other members, the requests that it sends to the leader, and what it
//! knows about each peer.
//!
//! The *control* connection to a peer carries votes, heartbeats and pings, and the *data* connection the log and
//! forwarded writes. A peer's *report* is its answer to a ping. A follower answers a heartbeat with a *promise* not to
//! vote for another replica for some time.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, RwLock};
use quilt_proto::ReplicaId;
use tokio::sync::mpsc;
use tonic::Request;

use super::{Connection, Link, PeerReport, Tls, control, epochs};
use crate::base::host::Handle;
use crate::base::peer::control_frame::Body;
use crate::base::peer::{
    AskRequest, ForwardReply, ForwardRequest, Hello, ReadIndexReply, ReadIndexRequest, ask_reply, read_index_reply,
};
use crate::base::trace_id::TraceId;
use crate::base::types::{Metrics, TypeConfig};
use crate::base::wall::WallClock;
use crate::disk::space::Room;
use crate::transport::promise::Promise;
use crate::transport::reach::BrokenLinks;

/// How long a peer's report about its clock or its disk counts as recent.
const REPORT_FRESH_FOR: Duration = Duration::from_secs(3);

/// How long a request for a report waits for a connection.
const CONNECTION_WAIT: Duration = Duration::from_secs(1);

/// A request to a peer failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// No address is known, or this replica has no transport.
    #[error("replica {0} has no usable address")]
    Unknown(u64),
    #[error("replica {id}: {} ({})", status.message(), status.code())]
    Failed { id: u64, status: Box<tonic::Status> },
    /// A request on the control connection failed.
    #[error("replica {id}: {error}")]
    Control { id: u64, error: control::CallError },
    /// The peer sent an answer of the wrong type.
    #[error("replica {0} sent an answer that this release does not know")]
    Unexpected(u64),
    #[error("replica {0} did not answer in time")]
    Timeout(u64),
    #[error("replica {0} is not the leader")]
    NotLeader(u64),
    #[error("the committed entries of this replica contradict those of the others")]
    Conflict,
}

/// Opens connections to peers.
pub(crate) struct Dialer {
    pub(crate) id: ReplicaId,
    pub(crate) cluster: String,
    pub(crate) epoch: u64,
    pub(crate) tls: Arc<Tls>,
    /// Receives the id of a peer that has closed or reset its control connection.
    pub(crate) resets: mpsc::UnboundedSender<u64>,
    /// The runtime of the thread that transfers snapshots.
    pub(crate) apart: Handle,
}

impl Dialer {
    fn dial(&self, to: u64, address: &str, link: Arc<Link>) -> Option<Connection> {
        let hello = Hello { cluster: self.cluster.clone(), epoch: self.epoch, from: self.id.0, to };
        let connection = Connection::new(hello, address.to_owned(), link, &self.tls, &self.resets, &self.apart);
        connection.inspect_err(|error| tracing::error!(%error, "cannot connect to a peer")).ok()
    }
}

/// The peers of this replica, by their ids.
#[derive(Default)]
pub(crate) struct Peers {
    dialer: Option<Dialer>,
    connections: RwLock<BTreeMap<u64, Arc<Connection>>>,
    /// The measurements of each link. They are kept apart from the connections, because a replica that catches up
    /// receives the log before it knows the sender as a member.
    links: Mutex<BTreeMap<u64, Arc<Link>>>,
    /// The peer of each control connection that is being served here.
    served: Mutex<Vec<u64>>,
    pub(crate) other_epochs: epochs::OtherEpochs,
    pub(crate) broken_links: BrokenLinks,
    /// Describes how the committed entries of this replica contradict those of its peers. Once this is set, this
    /// replica and its peers exchange only pings.
    pub(crate) conflict: OnceLock<String>,
    #[cfg(not(simulated))]
    pub(crate) relay_server: RwLock<Option<super::sockets::relay::RelayServer>>,
}

impl Peers {
    pub(crate) fn new(dialer: Option<Dialer>) -> Self {
        Self { dialer, ..Self::default() }
    }

    /// Sets the current members, including this replica. Must be called on the runtime of the replica's Raft thread.
    pub(crate) fn members(&self, members: impl Iterator<Item = (u64, String)>) {
        let members: BTreeMap<u64, String> = members.collect();
        self.connections.write().retain(|id, _| members.contains_key(id));
        for (id, address) in members {
            self.connect(id, &address);
        }
    }

    /// Returns the connections to a peer, new ones if its address has changed.
    pub(crate) fn connect(&self, id: u64, address: &str) -> Option<Arc<Connection>> {
        let dialer = self.dialer.as_ref().filter(|dialer| dialer.id.0 != id)?;

        if let Some(connection) = self.connections.read().get(&id)
            && connection.address == address
        {
            return Some(Arc::clone(connection));
        }

        let connection = Arc::new(dialer.dial(id, address, self.link(id))?);
        self.connections.write().insert(id, Arc::clone(&connection));
        Some(connection)
    }

    /// Asks a member for a current report.
    pub(crate) async fn ask_report(&self, id: u64) -> Option<PeerReport> {
        self.get(id).ok()?.ping(CONNECTION_WAIT).await?;
        self.report(id)
    }

    /// Asks a member for the highest feature level (version of commands and formats) that it supports.
    pub(crate) async fn feature_level(&self, id: u64) -> Option<u32> {
        Some(self.ask_report(id).await?.feature_level)
    }

    /// Like [`Self::feature_level`], for a replica that is not a member yet. Must be called on the runtime of this
    /// replica's Raft thread.
    pub(crate) async fn feature_level_at(&self, id: u64, address: &str) -> Option<u32> {
        let connection = self.dialer.as_ref()?.dial(id, address, self.link(id))?;
        Some(connection.ping(CONNECTION_WAIT).await?.feature_level)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Connection>> {
        self.connections.read().values().cloned().collect()
    }

    pub(crate) fn get(&self, id: u64) -> Result<Arc<Connection>, PeerError> {
        self.connections.read().get(&id).cloned().ok_or(PeerError::Unknown(id))
    }

    /// The connections on which a client's request goes to the leader `id`. Fails once `conflict` is set.
    fn get_leader(&self, id: u64) -> Result<Arc<Connection>, PeerError> {
        if self.conflict.get().is_some() {
            return Err(PeerError::Conflict);
        }
        self.get(id)
    }

    /// The measurements of the link to a peer.
    pub(crate) fn link(&self, id: u64) -> Arc<Link> {
        Arc::clone(self.links.lock().entry(id).or_default())
    }

    /// The round trip within which enough voters answer to elect this replica. The current leader does not count.
    pub(crate) fn majority_round_trip(&self, metrics: &Metrics) -> Duration {
        let voters = || metrics.membership_config.voter_ids();
        let others = voters().filter(|id| Some(*id) != metrics.current_leader && self.is_connected(*id));
        let mut round_trips: Vec<Duration> = others.map(|id| self.link(id).round_trip()).collect();

        round_trips.sort_unstable();
        round_trips.truncate(voters().count() / 2);
        round_trips.pop().unwrap_or_default()
    }

    /// Records that a message from this peer has arrived.
    pub(crate) fn note_received(&self, id: u64) {
        if let Some(connection) = self.connections.read().get(&id) {
            connection.note_received();
        }
    }

    /// The peer's promise to this replica as leader.
    pub(crate) fn promise(&self, id: u64) -> Option<Promise> {
        self.connections.read().get(&id)?.promise()
    }

    /// Records that this peer has opened a control connection.
    pub(crate) fn note_connected(&self, id: u64) {
        self.served.lock().push(id);
    }

    /// Records that the control connection that this peer had opened has closed. The peer will suspect that this
    /// replica's process has ended, and may vote for another replica sooner. So this replica counts on the peer's
    /// promise for at most `shortest`.
    pub(crate) fn note_disconnected(&self, id: u64, shortest: Duration) {
        let mut served = self.served.lock();
        if let Some(at) = served.iter().position(|peer| *peer == id) {
            served.swap_remove(at);
        }
        drop(served);

        if let Some(connection) = self.connections.read().get(&id) {
            connection.shorten_promise(shortest);
        }
    }

    /// Whether the peer's process has ended: the control connections in both directions are closed, and the peer's host
    /// refuses a new connection.
    pub(crate) fn has_ended(&self, id: u64) -> bool {
        self.get(id).is_ok_and(|connection| connection.is_refused()) && !self.served.lock().contains(&id)
    }

    /// Opens the data connections to all connected peers ahead of an election. Followers have no data connections to
    /// each other, and this way the handshakes take place while the votes are written to disk. Must be called on the
    /// runtime of the replica's Raft thread.
    pub(crate) fn open_data_connections(&self) {
        self.all().iter().for_each(|connection| connection.open_data());
    }

    /// The members to which this replica cannot open a connection.
    pub(crate) fn undialable(&self) -> Vec<u64> {
        self.connections.read().values().filter(|peer| peer.is_undialable()).map(|peer| peer.id).collect()
    }

    /// Whether a control connection between this replica and the peer is open, in either direction. A peer that repairs
    /// its log accepts no connections, and does not count as running.
    pub(crate) fn is_running(&self, id: u64) -> bool {
        let repairs = self.get(id).is_ok_and(|peer| peer.has_lost_log());
        self.is_connected(id) || !repairs && self.served.lock().contains(&id)
    }

    /// The peer's last report.
    pub(crate) fn report(&self, id: u64) -> Option<PeerReport> {
        self.connections.read().get(&id)?.report()
    }

    /// The peer's last report, if it is recent.
    pub(crate) fn fresh_report(&self, id: u64) -> Option<PeerReport> {
        self.report(id).filter(|report| TypeConfig::now() < report.at + REPORT_FRESH_FOR)
    }

    /// How much room the peer's disk has, if it has reported that recently.
    pub(crate) fn room(&self, id: u64) -> Option<Room> {
        self.fresh_report(id)?.room
    }

    /// The wall clocks of all peers with a recent report, relative to this host's.
    pub(crate) fn wall_clocks(&self) -> Vec<WallClock> {
        let ids: Vec<u64> = self.connections.read().keys().copied().collect();
        let clock = |id| Some(WallClock { id: ReplicaId(id), ahead_ms: self.fresh_report(id)?.wall_ahead_ms? });
        ids.into_iter().filter_map(clock).collect()
    }

    /// Whether the control connection to the peer is open.
    pub(crate) fn is_connected(&self, id: u64) -> bool {
        self.connections.read().get(&id).is_some_and(|connection| connection.is_connected())
    }

    /// Time since the last message from the peer; `None` if there was none.
    pub(crate) fn silent_for(&self, id: u64) -> Option<Duration> {
        Some(self.connections.read().get(&id)?.last_received()?.elapsed())
    }

    /// Sends requests to the leader. The call has no timeout: it fails with its connection, which is closed when no
    /// data arrives at either end.
    pub(crate) async fn forward(&self, to: u64, request: ForwardRequest) -> Result<ForwardReply, PeerError> {
        let mut client = self.get_leader(to)?.data();
        let reply = client.forward(request).await;
        let reply = reply.map_err(|status| PeerError::Failed { id: to, status: Box::new(status) })?.into_inner();
        if reply.accepted { Ok(reply) } else { Err(PeerError::NotLeader(to)) }
    }

    pub(crate) async fn read_index(&self, to: u64, followed_term: u64, timeout: Duration) -> Result<u64, PeerError> {
        match self.get_leader(to)?.control(Body::ReadIndex(ReadIndexRequest { followed_term }), timeout).await? {
            Body::ReadIndexReply(ReadIndexReply { result: Some(read_index_reply::Result::ReadIndex(index)) }) => {
                Ok(index)
            }
            Body::ReadIndexReply(_) => Err(PeerError::NotLeader(to)),
            _ => Err(PeerError::Unexpected(to)),
        }
    }

    pub(crate) async fn ask(
        &self,
        to: u64,
        service: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<ask_reply::Result, PeerError> {
        let mut client = self.get_leader(to)?.data();
        let request = AskRequest { service: service.to_owned(), body, trace_id: TraceId::current().map(String::from) };
        let reply = await_answer(to, timeout, client.ask(with_timeout(request, timeout))).await?;
        reply.result.ok_or(PeerError::NotLeader(to))
    }
}

/// Sends the timeout along, so that the server knows how long the answer is awaited.
fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Awaits an answer with a timeout.
pub(super) async fn await_answer<T>(
    id: u64,
    timeout: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
) -> Result<T, PeerError> {
    match TypeConfig::timeout(timeout, call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(PeerError::Failed { id, status: Box::new(status) }),
        Err(_) => Err(PeerError::Timeout(id)),
    }
}
