//! The bugs planted into `quilt-raft`, as changes to a copy of its sources. `simulation::mutants` has the random seeds
//! whose simulated runs catch them.
//!
//! When a change of `raft/` removes an expression that a bug replaces, the build names the bug: adapt it here.

/// Replaces one expression of one file under `raft/src/`.
pub struct Mutant {
    pub name: &'static str,
    pub file: &'static str,
    /// The expression to replace, which must occur exactly once in the file.
    pub original: &'static str,
    pub mutated: &'static str,
}

const fn mutant(name: &'static str, file: &'static str, original: &'static str, mutated: &'static str) -> Mutant {
    Mutant { name, file, original, mutated }
}

const QUORUM_ROUND: &str = "TypeConfig::timeout(ROUND_TIMEOUT, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await";

pub const MUTANTS: &[Mutant] = &[
    // Reads.
    // A leader that a quorum acknowledged a moment ago answers a read without asking the quorum again, even during a
    // transfer of leadership (openraft #1747).
    mutant(
        "lease read during a transfer",
        "request/read.rs",
        QUORUM_ROUND,
        "if let Some(index) = crate::switch::lease_read(raft) { return Ok(index); }
         TypeConfig::timeout(ROUND_TIMEOUT, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await",
    ),
    // A leader answers whether or not a quorum confirms that it still leads.
    mutant(
        "lease read after a pause",
        "request/read.rs",
        QUORUM_ROUND,
        "drop(TypeConfig::timeout(ROUND_TIMEOUT, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await);
         return Ok(crate::switch::last_applied(raft));",
    ),
    mutant("follower read without waiting for the read index", "request/read.rs", "mark.index >= index", "true"),
    mutant(
        "view within a transaction",
        "replica/mod.rs",
        "View::newest(&inner.applied)",
        "let newest = View::newest(&inner.applied);
         if consistency == Consistency::Stale {
             return newest.at(Revision::new(newest.revision().get().saturating_sub(1)));
         }
         newest",
    ),
    mutant(
        "refusal from a lagging replica",
        "replica/mod.rs",
        "self.request(txn, deadline, None).await",
        "match crate::switch::refused_by_own_state(&txn, &self.inner.applied) {
             Some(refused) => Ok(refused),
             None => self.request(txn, deadline, None).await,
         }",
    ),
    // The answer to an earlier append is taken for the answer to a heartbeat whose own answer is late.
    mutant(
        "late answer credited to a later append",
        "rpc/network.rs",
        "self.control(request, RPCTypes::AppendEntries, timeout).await?",
        "match self.control(request, RPCTypes::AppendEntries, Duration::from_millis(50)).await {
             Err(_) if end.is_some_and(|end| connection.has_acknowledged(term, end.index)) => {
                 Body::AppendReply(convert::append_reply_out(&Ok(None)))
             }
             answer => answer?,
         }",
    ),
    // Consensus.
    // Once a peer acknowledges one append, the leader counts all appends sent to that peer as acknowledged, as happened
    // with openraft #1802.
    mutant(
        "commit on less than a quorum",
        "rpc/commit_index.rs",
        "convert::append_reply_in(reply)",
        "match convert::append_reply_in(reply) {
             Some(Ok(Some(matched))) => {
                 let sent = self.awaited_index.load(Ordering::Relaxed).max(matched.index);
                 Some(Ok(Some(crate::base::types::log_id(matched.leader_id.term, sent))))
             }
             other => other,
         }",
    ),
    // A replica starts although its state machine has applied entries that neither its log nor a snapshot covers.
    mutant("state ahead of its log without a snapshot", "repair/rebuild.rs", "covered >= needed", "true"),
    // Availability.
    mutant(
        "leader that nobody can dial stays",
        "leader/succession.rs",
        "self.hand_over(term, to, reason).await",
        "tracing::debug!(to, \"this leader stays\")",
    ),
    mutant(
        "failed dial of the data connection ignored",
        "transport/connection.rs",
        "self.data_dials.has_failed(&self.link)",
        "false",
    ),
    // The two bugs above also disable this second way to step down. Otherwise it would hide them: the leader would
    // still step down a few seconds later, because its followers make no progress.
    mutant("leader that nobody can dial stays", "leader/succession.rs", STEP_DOWN, ""),
    mutant("failed dial of the data connection ignored", "leader/succession.rs", STEP_DOWN, ""),
    mutant("joiner with a full disk promoted", "leader/membership.rs", "report.room > Some(Room::Enough)", "false"),
    // Faults that never heal.
    mutant("leader that cannot commit stays", "leader/succession.rs", STEP_DOWN, ""),
    mutant(
        "ready whenever reads are confirmed",
        "health/monitor.rs",
        "self.judge_contact(&mut backlog)",
        "Contact::Held",
    ),
    mutant("ready while the Raft thread hangs", "health/watchdog.rs", "health.publish(Contact::Hung)", ""),
    mutant(
        "unready voter counted as a spare",
        "replica/status.rs",
        "unready_voters(metrics, peers, &report)",
        "Vec::new()",
    ),
    mutant(
        "late read index dropped",
        "request/read.rs",
        "peers.read_index(leader, followed_term, ROUND_TIMEOUT).await",
        "peers.read_index(leader, followed_term, Duration::from_millis(500)).await",
    ),
    mutant("write resent while it is under way", "apply/requests.rs", "!open.is_under_way", "true"),
    mutant("reverted replica votes", "repair/log_guard.rs", "self.is_reverted.swap(true, Ordering::Relaxed)", "true"),
    // Apply.
    mutant(
        "clock in apply",
        "apply/state_machine.rs",
        APPLY_INPUT,
        "crate::switch::clock_in_apply(codec::input(&entry)?)",
    ),
    mutant(
        "hash order in apply",
        "apply/state_machine.rs",
        APPLY_INPUT,
        "crate::switch::any_order_in_apply(codec::input(&entry)?)",
    ),
    mutant(
        "id made in apply",
        "apply/state_machine.rs",
        APPLY_INPUT,
        "crate::switch::random_id_in_apply(codec::input(&entry)?)",
    ),
    // Entries are stamped with the leader's raw wall clock, which may jump.
    mutant("lease expired by a wall clock", "state/clock.rs", "state.lead(now, wall)", "return (wall, wall)"),
    mutant(
        "request sent again with another id",
        "apply/requests.rs",
        SENT_TXN,
        "crate::switch::under_another_id(&open.txn, open.sends)",
    ),
    mutant(
        "transaction applied after its expiry",
        "apply/requests.rs",
        SENT_TXN,
        "crate::switch::without_expiry(&open.txn)",
    ),
    mutant(
        "outcome forgotten before it was answered",
        "apply/requests.rs",
        "table.open.keys().next().copied().unwrap_or(table.next)",
        "table.next",
    ),
    // Watches.
    mutant("history removed within its window", "state/history.rs", "now_ms >= oldest.at_ms + millis(length)", "true"),
    mutant(
        "bookmark ahead of an undelivered event",
        "state/hub.rs",
        "if quiet { self.position.max(ring.head) } else { self.position }",
        "self.position.max(ring.head)",
    ),
    // A watch that lags continues at the newest revision.
    mutant(
        "events dropped for a slow reader",
        "state/hub.rs",
        "self.read_history()?",
        "self.position = self.hub.ring.lock().head;
         None",
    ),
    mutant(
        "duplicate on resume",
        "state/hub.rs",
        "EventStream { hub: Arc::clone(self), slot, filter, position: from, start_checked: false, pause: None }",
        "let position = Revision::new(from.get().saturating_sub(1));
         EventStream { hub: Arc::clone(self), slot, filter, position, start_checked: false, pause: None }",
    ),
    mutant(
        "one transaction split in two deliveries",
        "state/hub.rs",
        "Ok(RingRead::Found(Batch { events, upto }))",
        "events.truncate(1);
         self.position = events[0].revision;
         Ok(RingRead::Found(Batch { events, upto: self.position }))",
    ),
    // Watches are not moved past the revisions that a snapshot skips.
    mutant(
        "gap on the replica that installed a snapshot",
        "apply/state_machine.rs",
        "listeners.hub.reset(revision)",
        "",
    ),
];

const APPLY_INPUT: &str = "codec::input(&entry)?";
const STEP_DOWN: &str = "self.step_down(term, obstacle).await";
const SENT_TXN: &str = "Arc::clone(&open.txn)";
