//! [`Proposer`]: the leader's side of a write. It batches commands into Raft entries and stamps them with cluster time.
//!
//! A write waits only for entries that are in flight, as [`Pacing`] decides, and meanwhile the next batch fills. Each
//! entry is bound to the leadership under which it was stamped, so cluster time never goes back in the log and a former
//! leader appends nothing.
//!
//! A *leadership* is the period in which one replica leads in one term. *Cluster time* is the clock that these stamps
//! define; keys and requests expire by it. A *session* is one process lifetime of a replica, within which that replica
//! numbers its requests.
//!
//! *Background* writes, such as Kubernetes Events, have a queue of their own that yields to all other writes. In a calm
//! cluster they wait briefly for another write, to share its entry.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::Select4;
use openraft::impls::ProgressResponder;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use prost::Message;
use quilt_proto::state::Acknowledge;
use quilt_proto::{Command, Entry, Txn, command};
use quilt_shares::Claim;
use quilt_state::Feature;
use tokio::sync::{Notify, oneshot};

use crate::apply::requests::Requests;
use crate::apply::state_machine::Raft;
use crate::base::codec;
use crate::base::error::{OverBudget, ProposeError};
use crate::base::host::watch;
use crate::base::leader_id::LeaderId;
use crate::base::types::{EntryBytes, TypeConfig, committed_leader};
use crate::disk::space::{DISK_RESERVE, Space};
use crate::election::leadership::Leadership;
use crate::request::pacing::Pacing;
use crate::state::applied::Applied;
use crate::state::clock::Clock;
use crate::state::meter::{self, Reservation};

/// Maximum size of a raft entry with several commands. On a slow link, nothing commits until the whole entry has
/// arrived.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of commands in one raft entry.
pub(crate) const ENTRY_COMMANDS_MAX: usize = 4_096;
/// Maximum number of commands queued on the leader.
const QUEUE_COMMANDS_MAX: usize = 65_536;
/// Maximum size of the commands queued on the leader.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of proposals in flight: one being applied, one being replicated, and one arriving.
const IN_FLIGHT_MAX: usize = 3;

/// A background entry yields to other writes for at most this long. Otherwise one busy tenant would keep all Kubernetes
/// Events from being written.
const BACKGROUND_YIELD_MAX: Duration = Duration::from_millis(500);
/// Background writes wait this long for an entry that they can share, before they get an entry of their own.
const BACKGROUND_WAIT: Duration = Duration::from_millis(50);
/// Maximum size of the background writes in one entry, which bounds how long the next proposal may wait for them. The
/// write that crosses this size is still included.
const BACKGROUND_ENTRY_BYTES_MAX: usize = 64 << 10;
/// Maximum rate of background writes.
const BACKGROUND_BYTES_PER_SECOND: u64 = 1 << 20;

/// The session and the sequence number of a request.
type Key = (u64, u64);
type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Why a command was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    NotLeader,
    /// The limit with this name is reached.
    Overloaded(&'static str),
}

/// Requests of a batch that this leader did not accept because a limit was reached.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Shed {
    pub(crate) sequences: Vec<u64>,
    pub(crate) limit: &'static str,
    /// Further requests, which were refused because their tenant is over its storage budget.
    pub(crate) over_budget: Vec<(u64, OverBudget)>,
}

const QUEUE_COMMANDS: &str = "QUEUE_COMMANDS_MAX";
const QUEUE_BYTES: &str = "QUEUE_BYTES_MAX";

/// Maps a limit's name in a message to the local constant. A name from a later release becomes "the leader's queue".
pub(crate) fn limit_named(name: &str) -> &'static str {
    [QUEUE_COMMANDS, QUEUE_BYTES, DISK_RESERVE].into_iter().find(|known| *known == name).unwrap_or("the leader's queue")
}

struct QueuedCommand {
    command: Command,
    bytes: usize,
    key: Option<Key>,
    /// The only leadership that may append the command.
    fence: Option<LeaderId>,
    done: Option<oneshot::Sender<bool>>,
    reservation: Option<Reservation>,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<QueuedCommand>,
    bytes: usize,
    /// The background writes. They are proposed while no entry is in flight, or after [`BACKGROUND_YIELD_MAX`].
    background: VecDeque<(QueuedCommand, Claim)>,
    /// When the rate limit admits further background writes.
    background_at: Option<Instant>,
    /// When the queued background writes stop waiting for an entry to share.
    background_alone_at: Option<Instant>,
    /// Requests queued or in flight; submitting one of them again has no effect.
    known: HashSet<Key>,
    /// Two sequence numbers for each session. The session's replica has received the outcomes of all its requests below
    /// the first number. The second number is the last such value that this leader has put into a log entry.
    acknowledged: BTreeMap<u64, (u64, u64)>,
    /// Whether an entry is needed just for its time stamp.
    advance_time: bool,
}

impl Queue {
    /// When the background writes are due in an entry of their own.
    fn background_due(&self) -> Option<Instant> {
        if self.background.is_empty() { None } else { self.background_at.max(self.background_alone_at) }
    }

    /// Moves the next background writes into `proposal`, and counts them against their rate limit.
    fn move_background(&mut self, proposal: &mut Proposal, leader: LeaderId, now: Instant) {
        let mut bytes = 0;
        while bytes < BACKGROUND_ENTRY_BYTES_MAX
            && let Some((item, _claim)) = self.background.pop_front()
        {
            if item.fence == Some(leader) {
                bytes += item.bytes;
                proposal.add(item);
            }
        }

        let pause = u64::try_from(bytes).unwrap_or(u64::MAX).saturating_mul(1_000) / BACKGROUND_BYTES_PER_SECOND;
        self.background_at = Some(now + Duration::from_millis(pause));
    }
}

/// The leader's queue, and the task that empties it.
pub(crate) struct Proposer {
    queue: Mutex<Queue>,
    wake: Notify,
    leadership: watch::Receiver<Leadership>,
    space: Space,
    applied: Arc<Applied>,
}

/// One Raft entry, and what to release and whom to notify once the entry is applied.
#[derive(Default)]
struct Proposal {
    entry: Entry,
    /// The size of the commands that were queued.
    bytes: usize,
    /// The part of `bytes` that the leader has written itself, and not for a client.
    own_bytes: usize,
    keys: Vec<Key>,
    done: Vec<oneshot::Sender<bool>>,
    reservations: Vec<Reservation>,
}

impl Proposal {
    fn add(&mut self, item: QueuedCommand) {
        self.entry.commands.push(item.command);
        self.bytes += item.bytes;
        if item.fence.is_some() {
            self.own_bytes += item.bytes;
        }
        if let Some(key) = item.key {
            self.keys.push(key);
        }
        if let Some(done) = item.done {
            self.done.push(done);
        }
        if let Some(reservation) = item.reservation {
            self.reservations.push(reservation);
        }
    }

    /// Encodes the entry. An entry that has mostly writes of clients is not compressed, since they would wait for that,
    /// and their data may be random.
    fn encode(&self, feature_level: u32) -> EntryBytes {
        if self.own_bytes > self.bytes / 2 && Feature::CompressedEntries.is_active_at(feature_level) {
            return codec::encode_entry_compressed(&self.entry);
        }
        codec::encode_entry(&self.entry)
    }
}

impl Proposer {
    pub(crate) fn new(leadership: watch::Receiver<Leadership>, space: Space, applied: Arc<Applied>) -> Self {
        Self { queue: Mutex::default(), wake: Notify::new(), leadership, space, applied }
    }

    fn leads(&self) -> Result<LeaderId, Refused> {
        self.leadership.borrow().held().ok_or(Refused::NotLeader)
    }

    /// Accepts a session's requests as far as the limits allow. Requests already queued or in flight are skipped.
    pub(crate) fn submit(
        &self,
        session: u64,
        answered_below: u64,
        txns: impl IntoIterator<Item = (Txn, Option<LeaderId>)>,
    ) -> Result<Option<Shed>, Refused> {
        self.leads()?;

        let mut queue = self.queue.lock();
        let ack = queue.acknowledged.entry(session).or_default();
        ack.0 = ack.0.max(answered_below);

        let mut shed: Option<Shed> = None;
        for (txn, fence) in txns {
            let bytes = txn.encoded_len() + 16;
            let key = txn.request_id.map(|id| (id.session, id.sequence));
            if key.is_some_and(|key| queue.known.contains(&key)) {
                continue;
            }

            let reservation = match meter::admit(&self.applied, &txn) {
                Ok(reservation) => reservation,
                Err(refusal) => {
                    let shed = shed.get_or_insert_default();
                    if let Some((_, sequence)) = key {
                        shed.over_budget.push((sequence, refusal));
                    }
                    continue;
                }
            };

            // The disk is checked last, since that check counts every request that passes it as bytes written.
            let limit = if queue.items.len() >= QUEUE_COMMANDS_MAX {
                Some(QUEUE_COMMANDS)
            } else if queue.bytes + bytes > QUEUE_BYTES_MAX {
                Some(QUEUE_BYTES)
            } else {
                self.find_room(&txn).err()
            };
            if let Some(limit) = limit {
                let shed = shed.get_or_insert_default();
                if shed.sequences.is_empty() {
                    shed.limit = limit;
                }
                if let Some((_, sequence)) = key {
                    shed.sequences.push(sequence);
                }
                continue;
            }

            if let Some(key) = key {
                queue.known.insert(key);
            }
            queue.bytes += bytes;
            let command = Command { kind: Some(command::Kind::Txn(Txn { uses_reserve: false, ..txn })) };
            queue.items.push_back(QueuedCommand { command, bytes, key, fence, done: None, reservation });
        }

        drop(queue);
        self.wake.notify_one();
        Ok(shed)
    }

    /// Accepts a transaction for which the disks have room, or else as upkeep.
    fn find_room(&self, txn: &Txn) -> Result<(), &'static str> {
        let Err(limit) = self.space.admits(txn) else { return Ok(()) };
        if !meter::admit_upkeep(&self.applied, txn, self.space.shortage()) {
            return Err(limit);
        }

        self.space.note_upkeep(txn);
        Ok(())
    }

    /// Accepts one of the leader's own commands. The returned channel yields `true` once the command is applied; if the
    /// channel closes instead, the outcome is unknown.
    pub(crate) fn command(&self, kind: command::Kind) -> Result<oneshot::Receiver<bool>, Refused> {
        let leader = self.leads()?;
        let command = Command { kind: Some(kind) };
        let bytes = command.encoded_len() + 16;
        let (done, receiver) = oneshot::channel();

        let mut queue = self.queue.lock();
        if queue.items.len() >= QUEUE_COMMANDS_MAX {
            return Err(Refused::Overloaded(QUEUE_COMMANDS));
        }
        queue.bytes += bytes;
        queue.items.push_back(QueuedCommand {
            command,
            bytes,
            key: None,
            fence: Some(leader),
            done: Some(done),
            reservation: None,
        });

        drop(queue);
        self.wake.notify_one();
        Ok(receiver)
    }

    /// Accepts a write that no request waits for. The returned channel yields `true` once the write is applied.
    ///
    /// The write is proposed within a rate limit, when no entry is in flight or after `BACKGROUND_YIELD_MAX`. It is
    /// dropped when the leadership ends.
    pub(crate) fn background(
        &self,
        txn: Txn,
        leader: LeaderId,
        claim: Claim,
    ) -> Result<oneshot::Receiver<bool>, ProposeError> {
        if self.leads() != Ok(leader) {
            return Err(ProposeError::NotLeader);
        }

        let bytes = txn.encoded_len() + 16;
        let mut queue = self.queue.lock();
        let reservation =
            meter::admit(&self.applied, &txn).map_err(|refusal| ProposeError::OverBudget(refusal.into()))?;
        self.space.admits(&txn).map_err(|limit| ProposeError::Overloaded { limit })?;

        let (done, receiver) = oneshot::channel();
        let command = Command { kind: Some(command::Kind::Txn(txn)) };
        let is_first = queue.background.is_empty();
        if is_first {
            queue.background_alone_at = Some(TypeConfig::now() + BACKGROUND_WAIT);
        }
        let item = QueuedCommand { command, bytes, key: None, fence: Some(leader), done: Some(done), reservation };
        queue.background.push_back((item, claim));

        drop(queue);
        // A further write does not change when the queue is due.
        if is_first {
            self.wake.notify_one();
        }
        Ok(receiver)
    }

    /// Returns until when the queued writes wait for the entries in flight, if they do.
    fn find_wait(&self, pacing: &Pacing, in_flight: usize, now: Instant) -> Option<Instant> {
        let queue = self.queue.lock();
        pacing.find_wait(in_flight, queue.items.len(), queue.bytes, now)
    }

    /// Takes the next entry to propose. `in_flight` is the number of proposals in flight.
    fn take_next(&self, leader: LeaderId, requests: &Requests, in_flight: usize, now: Instant) -> Option<Proposal> {
        if let Some(background) = self.take_background(leader, in_flight, now) {
            return Some(background);
        }

        let mut proposal = self.take(leader, requests)?;
        if in_flight == 0 {
            self.add_background(&mut proposal, leader, now);
        }
        Some(proposal)
    }

    /// Adds background writes to a small entry of other writes, if the rate limit admits them.
    fn add_background(&self, proposal: &mut Proposal, leader: LeaderId, now: Instant) {
        let mut queue = self.queue.lock();
        let is_admitted = !queue.background.is_empty() && queue.background_at.is_none_or(|at| at <= now);
        if is_admitted && proposal.bytes <= BACKGROUND_ENTRY_BYTES_MAX {
            queue.move_background(proposal, leader, now);
        }
    }

    /// Returns an entry that has only background writes, if one is due.
    fn take_background(&self, leader: LeaderId, in_flight: usize, now: Instant) -> Option<Proposal> {
        let mut queue = self.queue.lock();
        let is_idle = in_flight == 0 && queue.items.is_empty() && !queue.advance_time;
        let delay = if is_idle { Duration::ZERO } else { BACKGROUND_YIELD_MAX };
        if now < queue.background_due()? + delay {
            return None;
        }

        let mut proposal = Proposal::default();
        queue.move_background(&mut proposal, leader, now);
        (!proposal.entry.commands.is_empty()).then_some(proposal)
    }

    /// When the next background entry is due.
    fn background_due(&self) -> Option<Instant> {
        self.queue.lock().background_due()
    }

    /// Asks for a log entry soon, even an empty one, so that the cluster time in the log advances.
    pub(crate) fn advance_time(&self) -> Result<(), Refused> {
        self.leads()?;
        self.queue.lock().advance_time = true;
        self.wake.notify_one();
        Ok(())
    }

    /// Whether one of these requests is queued or in flight.
    pub(crate) fn holds_any(&self, ids: &[quilt_proto::RequestId]) -> bool {
        let queue = self.queue.lock();
        ids.iter().any(|id| queue.known.contains(&(id.session, id.sequence)))
    }

    /// The number of commands waiting to be proposed.
    pub(crate) fn waiting(&self) -> usize {
        self.queue.lock().items.len()
    }

    /// The number of requests queued or in flight.
    #[cfg(all(test, not(simulated)))]
    pub(crate) fn known(&self) -> usize {
        self.queue.lock().known.len()
    }

    /// Takes the next entry from the queue. The entry first records which further outcomes each session has received,
    /// and then holds as many commands as fit.
    fn take(&self, leader: LeaderId, requests: &Requests) -> Option<Proposal> {
        let mut queue = self.queue.lock();
        if queue.items.is_empty() && !queue.advance_time {
            return None;
        }

        queue.advance_time = false;
        let mut proposal = Proposal::default();

        for (session, (latest, logged)) in &mut queue.acknowledged {
            if *latest > *logged {
                *logged = *latest;
                let ack = Acknowledge { session: *session, answered_below: *latest };
                proposal.entry.commands.push(Command { kind: Some(command::Kind::Acknowledge(ack)) });
            }
        }

        while let Some(next) = queue.items.front() {
            let is_long = proposal.entry.commands.len() >= ENTRY_COMMANDS_MAX;
            let is_full = is_long || proposal.bytes + next.bytes > BATCH_BYTES_MAX;
            if is_full && proposal.bytes > 0 {
                break;
            }

            let Some(item) = queue.items.pop_front() else { break };
            queue.bytes -= item.bytes;
            if item.fence.is_some_and(|fence| fence != leader) {
                // The command was requested under a leadership that has ended, and is never appended.
                if let Some(key) = item.key {
                    queue.known.remove(&key);
                    requests.refused(key.0, key.1);
                }
                continue;
            }

            proposal.add(item);
        }

        Some(proposal)
    }

    /// Empties the queue because this replica does not lead. The replicas that sent the requests retry with the next
    /// leader.
    fn clear(&self, requests: &Requests) {
        let mut queue = self.queue.lock();
        // The background writes are dropped too, which notifies their waiters.
        let Queue { items, .. } = std::mem::take(&mut *queue);
        drop(queue);

        for QueuedCommand { key, fence, .. } in items {
            if let (Some((session, sequence)), Some(_)) = (key, fence) {
                requests.refused(session, sequence);
            }
        }
    }

    /// Proposes entries until the replica stops.
    pub(crate) async fn run(self: Arc<Self>, raft: Raft, clock: Arc<Clock>, requests: Arc<Requests>) {
        let mut leadership = self.leadership.clone();
        let mut in_flight = FuturesUnordered::new();
        let mut pacing = Pacing::default();
        loop {
            let mut batch_due = None;
            let held = leadership.borrow_and_update().held();
            match held {
                None => self.clear(&requests),
                Some(leader) => {
                    while in_flight.len() < IN_FLIGHT_MAX {
                        let now = TypeConfig::now();
                        batch_due = self.find_wait(&pacing, in_flight.len(), now);
                        if batch_due.is_some() {
                            break;
                        }

                        let Some(mut proposal) = self.take_next(leader, &requests, in_flight.len(), now) else { break };
                        pacing.note_proposal(now);
                        let (at_ms, wall_ms) = clock.stamp();
                        proposal.entry.at_ms = at_ms;
                        proposal.entry.wall_ms = wall_ms;

                        let bytes = proposal.encode(self.applied.mark().feature_level);
                        let (responder, result) = ProgressResponder::complete_only();
                        let request = raft.write(bytes).responder(responder);
                        if request.with_leader(committed_leader(leader.term)).await.is_err() {
                            return;
                        }

                        let Proposal { keys, done, reservations, .. } = proposal;
                        in_flight.push(async move {
                            let applied = matches!(result.await, Ok(Ok(_)));
                            drop(reservations);
                            (applied, keys, done, now)
                        });
                    }
                }
            }

            let idle = in_flight.is_empty();
            let finished = async {
                match in_flight.next().await {
                    Some(finished) => finished,
                    None => std::future::pending().await,
                }
            };
            let finished = std::pin::pin!(finished);
            let woken = std::pin::pin!(self.wake.notified());
            let changed = std::pin::pin!(leadership.changed());
            // While a proposal is in flight, background writes wait for that proposal to finish, not for their timer.
            let due = if held.is_some() && idle { self.background_due() } else { batch_due };
            let due = std::pin::pin!(async {
                match due {
                    Some(at) => TypeConfig::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            });

            match TypeConfig::select4(finished, changed, woken, due).await {
                Select4::First((applied, keys, done, proposed_at)) => {
                    pacing.note_outcome(TypeConfig::now() - proposed_at);

                    let mut queue = self.queue.lock();
                    for key in keys {
                        queue.known.remove(&key);
                    }
                    drop(queue);

                    // Notify the waiters only of success. An entry that has not been applied may still be applied
                    // later, so its waiters just see their channel close, which means that the outcome is unknown.
                    if applied {
                        for done in done {
                            // The waiter may have given up.
                            let _ = done.send(true);
                        }
                    }
                }
                Select4::Second(Err(_)) => return,
                Select4::Second(Ok(())) | Select4::Third(()) | Select4::Fourth(()) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::{Key, Op, ReplicaId};
    use quilt_shares::{Holder, Pool};
    use quilt_state::{Horizon, MemoryStore};

    use super::*;
    use crate::apply::queue_pools::BACKGROUND_WRITES;
    use crate::state::applied::Mark;

    const LEADER: LeaderId = LeaderId { term: 3, replica: ReplicaId(1) };

    fn leading() -> (Proposer, watch::Sender<Leadership>) {
        let (sender, leadership) = watch::channel(Leadership::Leader(LEADER));
        let applied = Applied::new(Arc::new(MemoryStore::default()), Horizon::default(), 0, (0, 0));
        (Proposer::new(leadership, Space::default(), Arc::new(applied)), sender)
    }

    fn txn(bytes: usize) -> Txn {
        let key = Key::new("c", "", "events", "default", "a").expect("valid");
        Txn::new(Vec::new(), vec![Op::put(&key, vec![b'x'; bytes])])
    }

    fn queue_events(proposer: &Proposer, pool: &Arc<Pool>) -> oneshot::Receiver<bool> {
        let claim = pool.try_take(&Holder::tenant("a"), 60 << 10).expect("there is room");
        proposer.background(txn(60 << 10), LEADER, claim).expect("accepted")
    }

    #[tokio::test]
    async fn constant_writes_do_not_stop_background_writes() {
        let (proposer, _leadership) = leading();
        let _done = queue_events(&proposer, &Pool::new(BACKGROUND_WRITES));
        proposer.submit(7, 0, [(txn(10), None)]).expect("accepted");

        let due = proposer.background_due().expect("one waits");
        assert!(proposer.take_background(LEADER, 2, due + BACKGROUND_YIELD_MAX).is_some());
    }

    /// Background writes wait for another write and share its entry, unless an entry is in flight or that write is large.
    #[tokio::test]
    async fn background_writes_share_the_entry_of_a_calm_cluster() {
        for (in_flight, bytes, commands) in [(0, 10, 2), (1, 10, 1), (0, 100 << 10, 1)] {
            let (proposer, _leadership) = leading();
            let requests = Requests::new(Mark::default());
            let now = TypeConfig::now();
            let _done = queue_events(&proposer, &Pool::new(BACKGROUND_WRITES));
            assert!(proposer.take_next(LEADER, &requests, 0, now).is_none(), "they wait");

            proposer.submit(7, 0, [(txn(bytes), None)]).expect("accepted");
            let proposal = proposer.take_next(LEADER, &requests, in_flight, now).expect("a write waits");
            assert_eq!(proposal.entry.commands.len(), commands, "{in_flight} in flight, {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn shared_entries_keep_the_rate_limit_of_background_writes() {
        let (proposer, _leadership) = leading();
        let requests = Requests::new(Mark::default());
        let pool = Pool::new(BACKGROUND_WRITES);
        let now = TypeConfig::now();

        let commands = [0, 1, 100].map(|after_ms| {
            let _done = queue_events(&proposer, &pool);
            proposer.submit(7, 0, [(txn(10), None)]).expect("accepted");
            let proposal = proposer.take_next(LEADER, &requests, 0, now + Duration::from_millis(after_ms));
            proposal.expect("a write waits").entry.commands.len()
        });
        assert_eq!(commands, [2, 1, 3]);
    }

    /// Background writes get an entry of their own when nothing else waits, in small entries and within their rate limit. They do not
    /// outlive the leadership.
    #[tokio::test]
    async fn background_writes_yield_to_all_others() {
        let (proposer, leadership) = leading();
        let requests = Requests::new(Mark::default());
        let pool = Pool::new(BACKGROUND_WRITES);
        let first = queue_events(&proposer, &pool);
        let _second = queue_events(&proposer, &pool);
        let _third = queue_events(&proposer, &pool);
        proposer.submit(7, 0, [(txn(10), None)]).expect("accepted");

        let now = proposer.background_due().expect("three wait");
        assert!(proposer.take_background(LEADER, 0, now).is_none(), "an ordinary write waits");
        assert_eq!(proposer.take(LEADER, &requests).map(|proposal| proposal.entry.commands.len()), Some(1));
        assert!(proposer.take_background(LEADER, 1, now).is_none(), "an ordinary write is in flight");

        let entry = proposer.take_background(LEADER, 0, now).expect("nothing else waits");
        assert_eq!(entry.entry.commands.len(), 2, "an entry stays small");
        assert!(proposer.take_background(LEADER, 0, now).is_none(), "the budget is spent");
        let due = proposer.background_due().expect("one waits");
        assert!(due > now + Duration::from_millis(100), "{due:?}");
        assert!(due < now + Duration::from_millis(200), "{due:?}");

        let later = LeaderId { term: 4, ..LEADER };
        leadership.send_replace(Leadership::Leader(later));
        assert!(proposer.take_background(later, 0, due).is_none(), "it belonged to an earlier leadership");
        assert_eq!(pool.measure().used, 0);

        drop(entry);
        assert!(first.await.is_err(), "its waiter is notified");
    }

    /// Only the leader's own writes are compressed, and only once all replicas can read such an entry.
    #[tokio::test]
    async fn entries_of_controllers_are_compressed_from_their_feature_level_on() {
        let level = Feature::CompressedEntries.level();
        for (fence, level, is_compressed) in
            [(Some(LEADER), level, true), (Some(LEADER), level - 1, false), (None, level, false)]
        {
            let (proposer, _leadership) = leading();
            proposer.submit(7, 0, [(txn(40_000), fence)]).expect("accepted");
            let proposal = proposer.take(LEADER, &Requests::new(Mark::default())).expect("a write waits");

            let bytes = proposal.encode(level);
            assert_eq!(bytes.0.len() < 40_000, is_compressed, "{fence:?} at level {level}");
            assert!(codec::count_plain_bytes(&bytes) > 40_000);
            assert_eq!(codec::decode_entry(&bytes).expect("an entry"), proposal.entry);
            assert!(codec::decode_payload(3, 1, bytes.0).is_ok());
        }
    }

    /// A full queue accepts nothing more and names the rejected requests and the limit. It still recognizes the
    /// requests that it has accepted, and accepts the rejected ones once there is room.
    #[tokio::test]
    async fn a_full_queue_names_its_limit() {
        let (proposer, _leadership) = leading();
        let requests = Requests::new(Mark::default());
        let numbered = |from: u64, to: u64, bytes: usize| {
            (from..to).map(move |sequence| {
                let request_id = Some(quilt_proto::RequestId { session: 7, sequence });
                (Txn { request_id, ..txn(bytes) }, None)
            })
        };

        let most = QUEUE_COMMANDS_MAX as u64;
        assert_eq!(proposer.submit(7, 0, numbered(1, most + 1, 1)), Ok(None));
        let again = proposer.submit(7, 0, numbered(most, most + 3, 1));
        let left = Shed { sequences: vec![most + 1, most + 2], limit: "QUEUE_COMMANDS_MAX", ..Shed::default() };
        assert_eq!(again, Ok(Some(left)));
        assert_eq!(proposer.waiting(), QUEUE_COMMANDS_MAX);

        while proposer.take(LEADER, &requests).is_some() {}
        assert_eq!(proposer.submit(7, 0, numbered(most + 1, most + 3, 1)), Ok(None));

        let large =
            proposer.submit(7, 0, numbered(most + 3, most + 9, 15 << 20)).expect("leads").expect("some are rejected");
        assert_eq!(large.sequences.len(), 2);
        assert_eq!(large.limit, "QUEUE_BYTES_MAX");
    }
}
