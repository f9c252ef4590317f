//! [`Connection`]: the three connections to one peer, for control, data and snapshots, and what the peer has reported
//! and acknowledged on them. Each connection stays open and is reopened when lost.
//!
//! The *control* connection carries votes, heartbeats and pings, and the *data* connection the log and forwarded
//! writes. An *epoch* of the control plane begins with each restore from a backup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use super::control::{Client, Dial};
use super::dials::Dials;
use super::wire::{self, Channel, Tls};
use super::{Link, PeerError, SILENCE_MAX, convert};
use crate::base::host::{Handle, wall_ms};
use crate::base::peer::control_frame::Body;
use crate::base::peer::data_client::DataClient;
use crate::base::peer::snapshot_transfer_client::SnapshotTransferClient;
use crate::base::peer::{ForwardRequest, Hello, PingReply, PingRequest};
use crate::base::types::{LogId, TypeConfig};
use crate::disk::space::Room;
use crate::transport::promise::Promise;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Maximum size of a peer message: a raft entry and its framing. tonic's own default is 4 MiB, on both sides.
pub(crate) const PEER_MESSAGE_BYTES_MAX: usize = 20 << 20;

const CLUSTER: &str = "quilt-cluster";
const EPOCH: &str = "quilt-epoch";
const FROM: &str = "quilt-from";
const TO: &str = "quilt-to";

/// Adds the *introduction* to every gRPC request: the sender, the receiver, the control plane and its epoch.
#[derive(Clone)]
pub(crate) struct Introduce {
    cluster: MetadataValue<Ascii>,
    epoch: MetadataValue<Ascii>,
    from: MetadataValue<Ascii>,
    to: MetadataValue<Ascii>,
}

impl Introduce {
    pub(crate) fn new(hello: &Hello) -> Result<Self, String> {
        let Hello { cluster, epoch, from, to } = hello;
        let cluster = cluster.parse().map_err(|_| format!("control plane id {cluster:?} is not plain ASCII"))?;
        Ok(Self { cluster, epoch: (*epoch).into(), from: (*from).into(), to: (*to).into() })
    }
}

impl Interceptor for Introduce {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER, self.cluster.clone());
        metadata.insert(EPOCH, self.epoch.clone());
        metadata.insert(FROM, self.from.clone());
        metadata.insert(TO, self.to.clone());
        Ok(request)
    }
}

/// Reads the introduction of a request. Missing fields get values that match no replica: 0 for an id, and the largest
/// number for the epoch.
pub(crate) fn introduction(metadata: &MetadataMap) -> Hello {
    let text = |key: &str| metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let number = |key: &str, none: u64| text(key).parse().unwrap_or(none);
    Hello {
        cluster: text(CLUSTER).to_owned(),
        epoch: number(EPOCH, u64::MAX),
        from: number(FROM, 0),
        to: number(TO, 0),
    }
}

pub(crate) type Introduced = InterceptedService<Channel, Introduce>;

/// The connections to one peer at one address.
pub(crate) struct Connection {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) link: Arc<Link>,
    introduce: Introduce,
    control: Client,
    data: Channel,
    snapshots: Channel,
    control_dials: Dials,
    data_dials: Dials,
    /// When the peer's last message arrived, on a connection that either side has opened.
    last_received: Mutex<Option<Instant>>,
    /// The peer's last report.
    report: Mutex<Option<PeerReport>>,
    /// The peer's promise to this replica, as its leader, not to vote for another replica for a while.
    promise: Mutex<Option<Promise>>,
    /// The term and last index that the peer has acknowledged to this replica as leader.
    acknowledged: Mutex<(u64, u64)>,
    /// Whether the peer has lost acknowledged entries, and is not repaired yet.
    has_lost_log: AtomicBool,
    /// The session in which the peer has last forwarded writes to this replica; 0 if it has forwarded none.
    session: AtomicU64,
    /// The highest index that the peer must apply for its linearizable reads.
    read_index: AtomicU64,
    /// The task that sends appends to the peer.
    append_sender: AtomicWaker,
}

/// A peer's report about itself, from its answer to a ping.
#[derive(Clone, Debug)]
pub(crate) struct PeerReport {
    /// The term of the last entry that the peer has applied.
    pub(crate) term: u64,
    /// The last index that the peer has applied.
    pub(crate) applied_index: u64,
    /// The description that the peer has set with `Replica::describe`, opaque to this crate.
    pub(crate) about: Bytes,
    /// The duration of a typical recent sync of the peer's log, if there was one.
    pub(crate) sync: Option<Duration>,
    /// Whether the peer considers its disk slow.
    pub(crate) disk_is_slow: bool,
    /// The milliseconds by which the peer's wall clock is ahead of this host's; `None` from an earlier release.
    pub(crate) wall_ahead_ms: Option<i64>,
    /// How much room the peer's disk has; `None` from an earlier release.
    pub(crate) room: Option<Room>,
    /// The bytes that may still be written to the peer's disk; `None` from an earlier release.
    pub(crate) spare_bytes: Option<u64>,
    /// The highest feature level (version of commands and formats) that the peer supports.
    pub(crate) feature_level: u32,
    /// The members to which the peer cannot open a connection.
    pub(crate) undialable: Vec<u64>,
    /// The number of voters with which the peer has connections in both directions, or 0 if they are no majority;
    /// `None` if the peer does not know it.
    pub(crate) linked_voters: Option<u32>,
    pub(crate) health: PeerHealth,
    /// When the report arrived.
    pub(crate) at: Instant,
}

impl PeerReport {
    /// Whether the peer takes no log for lack of room. It then sets no limit to the leader's writes.
    pub(crate) fn is_aside(&self) -> bool {
        self.room == Some(Room::Out) && self.spare_bytes == Some(u64::MAX)
    }
}

/// The part of a report about the peer's health. `peer.proto` describes the fields in detail. A peer that runs quiltd
/// 0.4.0 leaves most of them empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerHealth {
    pub(crate) is_out_of_service: bool,
    pub(crate) commits_stall: bool,
    pub(crate) leader_is_slow: bool,
    pub(crate) is_syncing: bool,
    pub(crate) is_loading: Option<bool>,
    pub(crate) has_stepped_down: bool,
    /// The duration of the slowest recent sync of the peer's log. quiltd 0.5.0 reports only the typical one.
    pub(crate) slowest_sync: Option<Duration>,
    pub(crate) last_log_id: Option<LogId>,
    /// The term and the last index that this replica has acknowledged to the peer.
    pub(crate) acknowledged: (u64, u64),
    pub(crate) received_bits_per_second: Option<u64>,
    pub(crate) conflict: Option<String>,
    /// The log index of the membership that the peer has, if that membership does not include this replica.
    pub(crate) excluded_at: Option<u64>,
}

impl Connection {
    /// Prepares the connections on the current runtime. The control connection is kept open; the others are opened on
    /// first use and reopened when lost. The connection for snapshots runs on the runtime `apart`.
    pub(crate) fn new(
        hello: Hello,
        address: String,
        link: Arc<Link>,
        tls: &Arc<Tls>,
        resets: &mpsc::UnboundedSender<u64>,
        apart: &Handle,
    ) -> Result<Self, String> {
        let id = hello.to;
        let introduce = Introduce::new(&hello)?;

        let control_dials = Dials::default();
        let data_dials = Dials::default();
        let data = wire::data(id, &address, Arc::clone(tls), data_dials.clone(), Arc::clone(&link))?;
        let snapshots = wire::snapshots(id, &address, Arc::clone(tls), apart)?;

        let tls = Arc::clone(tls);
        let dials = control_dials.clone();
        let dial = Dial { address: address.clone(), hello, tls, dials, resets: resets.clone() };

        Ok(Self {
            id,
            introduce,
            control: Client::new(dial),
            data,
            snapshots,
            control_dials,
            data_dials,
            last_received: Mutex::default(),
            report: Mutex::default(),
            promise: Mutex::default(),
            acknowledged: Mutex::default(),
            has_lost_log: AtomicBool::new(false),
            session: AtomicU64::new(0),
            read_index: AtomicU64::new(0),
            append_sender: AtomicWaker::new(),
            link,
            address,
        })
    }

    /// Sends a request on the control connection.
    pub(crate) async fn control(&self, question: Body, timeout: Duration) -> Result<Body, PeerError> {
        match TypeConfig::timeout(timeout, self.control.call(question)).await {
            Ok(Ok(answer)) => {
                self.note_received();
                Ok(answer)
            }
            Ok(Err(error)) => Err(PeerError::Control { id: self.id, error }),
            Err(_) => Err(PeerError::Timeout(self.id)),
        }
    }

    /// Asks the peer for a current report, and measures the round trip. `timeout` limits only the wait for a connection.
    pub(crate) async fn ping(&self, timeout: Duration) -> Option<PingReply> {
        if TypeConfig::timeout(timeout, self.control.wait_for_connection()).await.is_err() {
            tracing::debug!(error = %PeerError::Timeout(self.id), "ping failed");
            return None;
        }

        let sent = TypeConfig::now();
        match self.control(Body::Ping(PingRequest {}), SILENCE_MAX).await {
            Ok(Body::PingReply(reply)) => {
                self.link.note_round_trip(TypeConfig::now() - sent);
                self.note_report(&reply);
                Some(reply)
            }
            Ok(_) => {
                tracing::warn!(peer = self.id, "a peer answered a ping with another message");
                None
            }
            Err(error) => {
                tracing::debug!(%error, "ping failed");
                None
            }
        }
    }

    pub(crate) fn data(&self) -> DataClient<Introduced> {
        DataClient::with_interceptor(self.data.clone(), self.introduce.clone())
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }

    pub(crate) fn snapshots(&self) -> SnapshotTransferClient<Introduced> {
        SnapshotTransferClient::with_interceptor(self.snapshots.clone(), self.introduce.clone())
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }

    pub(crate) fn note_received(&self) {
        *self.last_received.lock() = Some(TypeConfig::now());
    }

    pub(crate) fn note_session(&self, session: u64) {
        self.session.store(session, Ordering::Relaxed);
    }

    pub(crate) fn session(&self) -> u64 {
        self.session.load(Ordering::Relaxed)
    }

    pub(crate) fn note_read_index(&self, index: u64) {
        if self.read_index.fetch_max(index, Ordering::Relaxed) < index {
            self.append_sender.wake();
        }
    }

    /// Returns the highest read index that the peer was given. `append_sender` is woken when it rises.
    pub(crate) fn watch_read_index(&self, append_sender: &Waker) -> u64 {
        self.append_sender.register(append_sender);
        self.read_index.load(Ordering::Relaxed)
    }

    pub(crate) fn note_report(&self, reply: &PingReply) {
        self.link.note_delivered(reply.received_bytes);
        if (reply.term, reply.applied_index) >= self.acknowledged() {
            self.has_lost_log.store(false, Ordering::Relaxed);
        }

        // Index 0 usually means that the peer has no membership. But the first membership has that index too, and that
        // membership excludes this replica if the peer has started alone.
        let has_membership = reply.membership_index > 0 || reply.is_only_member;
        let slowest_sync = Duration::from_micros(reply.slowest_log_sync_us.max(reply.log_sync_us));
        let health = PeerHealth {
            is_out_of_service: reply.is_out_of_service,
            commits_stall: reply.commits_stall,
            leader_is_slow: reply.leader_is_slow,
            is_syncing: reply.is_syncing,
            is_loading: reply.is_loading,
            has_stepped_down: reply.has_stepped_down,
            slowest_sync: Some(slowest_sync).filter(|sync| !sync.is_zero()),
            last_log_id: reply.last_log_id.map(convert::id_in),
            acknowledged: (reply.acknowledged_term, reply.acknowledged_index),
            received_bits_per_second: reply.received_bits_per_second,
            conflict: reply.conflict.clone(),
            excluded_at: (!reply.asker_is_member && has_membership).then_some(reply.membership_index),
        };

        *self.report.lock() = Some(PeerReport {
            term: reply.term,
            applied_index: reply.applied_index,
            about: reply.about.clone(),
            sync: Some(Duration::from_micros(reply.log_sync_us)).filter(|sync| !sync.is_zero()),
            disk_is_slow: reply.disk_is_slow,
            wall_ahead_ms: (reply.wall_ms > 0)
                .then(|| reply.wall_ms.cast_signed().saturating_sub(wall_ms().cast_signed())),
            room: Room::from_code(reply.disk_room),
            spare_bytes: reply.disk_spare_bytes,
            feature_level: reply.feature_level,
            undialable: reply.undialable.clone(),
            linked_voters: reply.linked_voters,
            health,
            at: TypeConfig::now(),
        });
    }

    /// Counts the peer as loading its indexes until it reports again, because its process may have been replaced.
    pub(crate) fn presume_restart(&self) {
        if let Some(report) = &mut *self.report.lock()
            && report.health.is_loading.is_some()
        {
            report.health.is_loading = Some(true);
        }
    }

    /// Makes the last report older, as if the peer had been silent since.
    #[cfg(all(test, not(simulated)))]
    pub(crate) fn age_report(&self, by: Duration) {
        if let Some(report) = &mut *self.report.lock() {
            report.at -= by;
        }
    }

    /// Records the peer's promise not to vote for another replica for a while.
    pub(crate) fn note_promise(&self, next: Promise) {
        let mut promise = self.promise.lock();
        *promise = Some(promise.map_or(next, |known| known.and(next)));
    }

    pub(crate) fn shorten_promise(&self, shortest: Duration) {
        if let Some(promise) = &mut *self.promise.lock() {
            promise.lease = promise.lease.min(shortest);
        }
    }

    pub(crate) fn promise(&self) -> Option<Promise> {
        *self.promise.lock()
    }

    /// Records that the peer has acknowledged the log up to `index` to the leader of `term`.
    pub(crate) fn note_acknowledged(&self, term: u64, index: u64) {
        let mut known = self.acknowledged.lock();
        if (term, index) > *known {
            *known = (term, index);
            // An acknowledgement shows that a peer that had lost its log is repaired. Under steady writes the peer's
            // reports never show the repair, because the peer applies an entry only after it has acknowledged the next
            // entry.
            self.has_lost_log.store(false, Ordering::Relaxed);
        }
    }

    /// The last term in which the peer has acknowledged entries to this replica, and the last index then.
    pub(crate) fn acknowledged(&self) -> (u64, u64) {
        *self.acknowledged.lock()
    }

    pub(crate) fn note_lost_log(&self) {
        let was_known = self.has_lost_log.swap(true, Ordering::Relaxed);
        if !was_known {
            tracing::error!("{}", describe_lost_log(self.id));
        }
    }

    pub(crate) fn has_lost_log(&self) -> bool {
        self.has_lost_log.load(Ordering::Relaxed)
    }

    /// Whether the peer has already acknowledged `index` to the leader of `term`.
    pub(crate) fn has_acknowledged(&self, term: u64, index: u64) -> bool {
        let (known_term, known) = *self.acknowledged.lock();
        known_term == term && index <= known
    }

    pub(crate) fn report(&self) -> Option<PeerReport> {
        self.report.lock().clone()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.control.is_connected()
    }

    /// Whether the control connection or the data connection cannot be opened.
    pub(crate) fn is_undialable(&self) -> bool {
        self.control_dials.has_failed(&self.link) || self.data_dials.has_failed(&self.link)
    }

    /// Whether the peer has never answered a ping, although it may be running: the last finished attempt to connect, if
    /// any, has not failed.
    pub(crate) fn owes_first_report(&self) -> bool {
        self.report.lock().is_none() && !self.control_dials.was_rejected()
    }

    /// Whether the last attempt to open the data connection has not succeeded.
    pub(crate) fn lacks_data_connection(&self) -> bool {
        self.data_dials.is_pending()
    }

    /// Opens the data connection in the background by forwarding an empty batch, if the peer runs.
    pub(crate) fn open_data(&self) {
        if self.is_connected() {
            let id = self.id;
            let mut client = self.data();
            TypeConfig::spawn(async move {
                // If this fails, the first use opens the connection.
                let _ = super::peers::await_answer(id, SILENCE_MAX, client.forward(ForwardRequest::default())).await;
            });
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.control.is_refused()
    }

    pub(crate) fn last_received(&self) -> Option<Instant> {
        *self.last_received.lock()
    }
}

pub(crate) fn describe_lost_log(id: u64) -> String {
    format!(
        "replica {id} has lost its log, or its data directory was reverted: it does not vote, and repairs itself once a \
         majority of the others runs; if it does not, remove it and let it join again"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request carries the introduction of its connection; a request without an introduction matches no replica.
    #[test]
    fn a_request_introduces_its_sender() {
        let hello = Hello { cluster: "here".into(), epoch: 5, from: 2, to: 1 };
        let mut introduce = Introduce::new(&hello).expect("plain ASCII");
        let request = introduce.call(Request::new(())).expect("introduced");
        assert_eq!(introduction(request.metadata()), hello);

        let no_replica = Hello { cluster: String::new(), epoch: u64::MAX, from: 0, to: 0 };
        assert_eq!(introduction(&MetadataMap::new()), no_replica);
    }
}
