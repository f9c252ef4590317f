//! [`SCENARIOS`]: all chaos scenarios as data. A scenario is a list of phases. In each phase faults begin one after the
//! other, are in force together for a while, and end. The seed determines the times and the affected replicas.
//!
//! A *promise* is a guarantee that quiltd documents, which a scenario checks. `G1`, `G2` and so on are the numbers of
//! the promises in `docs/operate/chaos.md`.

use std::ops::Range;

use crate::fault::{
    Blocked, Calls, Clock, DiskFault, Fault, Files, Greed, LinkFault, LinkSet, MembershipChange, Order, Others,
    Partition, SUPPORTED_BYTES_PER_SECOND, Steps, Tail, Target, When,
};
use crate::oracle::Promise::{
    self, G1, G2, G3, G4, G5, G6, G7, G10, G11, G13, G14, G15, G16, G17, G19, G20, G21, G22, G23,
};
use Work::{Both, Objects, Quilt, Rollout};

/// The load that clients generate during a scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// `ConfigMaps`: compare-and-set, patches, lists, watches.
    Objects,
    /// Requests to quiltd's own REST API, the Quilt API: workloads with idempotency keys, and join tokens (with which
    /// nodes register) that are used too often or after their expiry.
    Quilt,
    /// [`Work::Objects`] and [`Work::Quilt`] at half the rate each.
    Both,
    /// A Deployment that is updated all the time, on two nodes, and [`Work::Objects`] at half the rate.
    Rollout,
    /// All kinds of load at once, on two nodes.
    All,
}

/// Faults that are in force together.
#[derive(Debug, Clone)]
pub struct Phase {
    /// The faults, in the order in which they begin.
    pub faults: &'static [Fault],
    /// How long the faults are in force. The time is drawn from this range.
    pub hold_ms: Range<u64>,
    /// The pause after the faults have ended.
    pub calm_ms: Range<u64>,
}

impl Phase {
    /// Whether the faults outlast every timeout, so that no request succeeds by waiting for their end.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        self.hold_ms == LASTING_MS
    }

    /// Whether an operator has to recover the control plane from a lost quorum after this phase, which begins a new
    /// epoch.
    #[must_use]
    pub fn starts_epoch(&self) -> bool {
        self.faults.iter().any(|fault| fault.starts_epoch())
    }
}

#[derive(Debug, Clone)]
pub struct Scenario {
    /// The name on the command line.
    pub name: &'static str,
    /// What the scenario shows, in a sentence.
    pub shows: &'static str,
    pub work: Work,
    pub phases: &'static [Phase],
    /// The promises that are checked in addition to [`ALWAYS`].
    pub promises: &'static [Promise],
    /// More arguments for `quiltd server`.
    pub arguments: &'static [&'static str],
    /// The number of replicas, if the command line does not decide it.
    pub replicas: Option<u16>,
}

/// The promises that every kind of load checks.
pub const ALWAYS: &[Promise] = &[G1, G2, G3, G4, G5, G20, G21, G22, G23];

impl Scenario {
    /// Returns all promises that the scenario checks.
    #[must_use]
    pub fn judged(&self) -> Vec<Promise> {
        let mut all: Vec<Promise> = ALWAYS.iter().chain(self.promises).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns the kinds of the scenario's faults, or `none`.
    #[must_use]
    pub fn kinds(&self) -> Vec<&'static str> {
        let mut kinds: Vec<&str> = self.faults().map(|fault| fault.kind()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        if kinds.is_empty() { vec!["none"] } else { kinds }
    }

    /// Whether the scenario needs the fault shim, the library that injects disk and clock faults.
    #[must_use]
    pub fn needs_shim(&self) -> bool {
        self.faults().any(Fault::needs_shim)
    }

    /// Whether the scenario needs the previous build of quiltd, from which upgrades start.
    #[must_use]
    pub fn needs_previous(&self) -> bool {
        self.faults().any(Fault::needs_previous)
    }

    /// Whether the short-lived join tokens of the load expire before the scenario ends.
    #[must_use]
    pub fn outlives_tokens(&self) -> bool {
        let lasts: u64 = self.phases.iter().map(|phase| phase.hold_ms.start).sum();
        self.work == Quilt && lasts >= TOKENS_END_MS
    }

    pub(super) fn faults(&self) -> impl Iterator<Item = Fault> {
        self.phases.iter().flat_map(|phase| phase.faults).copied()
    }
}

/// Returns the scenario with this name.
#[must_use]
pub fn named(name: &str) -> Option<&'static Scenario> {
    SCENARIOS.iter().find(|scenario| scenario.name == name)
}

const fn phase(faults: &'static [Fault], hold_ms: Range<u64>) -> Phase {
    Phase { faults, hold_ms, calm_ms: 500..1_000 }
}

const fn scenario(
    name: &'static str,
    shows: &'static str,
    work: Work,
    phases: &'static [Phase],
    promises: &'static [Promise],
) -> Scenario {
    Scenario { name, shows, work, phases, promises, arguments: &[], replicas: None }
}

const fn with_five_replicas(mut base: Scenario) -> Scenario {
    base.replicas = Some(5);
    base
}

/// The time after which a join token that is valid for one minute has expired, even if a fault has changed the clocks.
const TOKENS_END_MS: u64 = 74_000;

/// The duration of an outage. It is longer than a replica may take to report that it cannot serve. It is also longer
/// than the seven seconds without a heartbeat after which Pods are evicted in a separate tenant's cluster, where every
/// run checks that no fault evicts a Pod.
const OUTAGE_MS: Range<u64> = 10_000..11_000;

/// The duration of a firewall fault, which is longer than a leader may take to hand its leadership over to another
/// replica.
const FIREWALL_MS: Range<u64> = 6_000..6_500;

/// The duration of a lasting fault, which is longer than every timeout of a replica. The longest timeout is for a
/// stalled disk: a replica waits 30 s, and then takes up to 8 s to stop.
const LASTING_MS: Range<u64> = 40_000..41_000;

/// The longest round trip that quiltd supports.
const FAR: Fault = Fault::Links(LinkSet::Peers, LinkFault::Delay { ms: 150, jitter_ms: 0 });
/// The least bandwidth that quiltd supports.
const NARROW: Fault = Fault::Links(LinkSet::Peers, LinkFault::Narrow { bytes_per_second: SUPPORTED_BYTES_PER_SECOND });
/// A wrong MTU on the leader's links, which drops large packets. Handshakes, heartbeats and small writes still pass.
const WRONG_MTU: Fault = Fault::Links(LinkSet::PeersOf(Target::Leader), LinkFault::PacketsUpTo(4_000));
const LARGE_WRITE: Fault = Fault::LargeWrite(Target::Follower, 900_000);

/// One day in seconds.
const DAY: i64 = 86_400;

/// A test of the harness itself, which is not in [`SCENARIOS`]: disks acknowledge syncs that they do not do, and then
/// the power is cut. Acknowledged writes are lost, and the harness must report that.
pub const LYING_DISK: Scenario = scenario(
    "lying-disk",
    "The harness detects lost writes.",
    Objects,
    &[Phase {
        faults: &[Fault::Disk(Target::All, DiskFault::LyingSync), Fault::PowerCut(Target::All, Tail::Dropped)],
        hold_ms: 100..300,
        calm_ms: 500..1_000,
    }],
    &[],
);

#[rustfmt::skip]
pub const SCENARIOS: &[Scenario] = &[
    scenario("calm", "Without any fault everything works: what fails here fails everywhere.", Objects,
        &[phase(&[], 1_500..2_000)], &[]),
    scenario("kill-leader", "Another replica leads at once, and no acknowledged write is lost.", Objects,
        &[phase(&[Fault::Kill(Target::Leader)], 500..1_500), phase(&[Fault::Kill(Target::Leader)], 100..500)], &[]),
    scenario("kill-follower", "Clients of the other replicas notice nothing.", Objects,
        &[phase(&[Fault::Kill(Target::Follower)], 500..1_500), phase(&[Fault::Kill(Target::Follower)], 100..500)], &[]),
    scenario("kill-majority", "The remaining replicas answer nothing stale, and everything works when the others are back.", Objects,
        &[phase(&[Fault::Kill(Target::Majority)], 800..1_500)], &[]),
    scenario("kill-all", "All processes die at the same moment, and every acknowledged write is there again.", Objects,
        &[phase(&[Fault::Kill(Target::All)], 200..500), phase(&[Fault::Kill(Target::All)], 100..300)], &[]),
    scenario("kill-leader-quilt", "A request with an idempotency key takes effect once, and a token admits no more than it should, while leaders are killed.", Quilt,
        &[phase(&[Fault::Kill(Target::Leader)], 500..1_500), phase(&[Fault::Kill(Target::Leader)], 100..500)], &[G6]),
    scenario("kill-leader-rollout", "Controllers and scheduler of the next leader continue the work of the last one.", Rollout,
        &[phase(&[Fault::Kill(Target::Leader)], 500..1_500), phase(&[Fault::Kill(Target::Leader)], 500..1_000)], &[G7]),
    scenario("power-cut-all", "All replicas lose power at once, and everything that was not synced.", Objects,
        &[phase(&[Fault::PowerCut(Target::All, Tail::Dropped)], 100..300), phase(&[Fault::PowerCut(Target::All, Tail::Dropped)], 100..300)], &[]),
    scenario("power-cut-torn", "The power cut leaves torn writes, and the complete ones before them are kept.", Objects,
        &[phase(&[Fault::PowerCut(Target::All, Tail::Torn)], 100..300), phase(&[Fault::PowerCut(Target::All, Tail::Torn)], 100..300)], &[]),
    scenario("power-cut-leader", "The leader loses power, and the part of its log that was not synced.", Objects,
        &[phase(&[Fault::PowerCut(Target::Leader, Tail::Dropped)], 300..800), phase(&[Fault::PowerCut(Target::Leader, Tail::Torn)], 300..800)], &[]),
    scenario("power-cut-quilt", "Tokens and idempotency keys survive a power cut.", Quilt,
        &[phase(&[Fault::PowerCut(Target::Majority, Tail::Dropped)], 200..500)], &[G6]),
    scenario("pause-leader", "A leader that was paused does not act as leader afterwards.", Objects,
        &[phase(&[Fault::Pause(Target::Leader)], 1_000..1_500), phase(&[Fault::Pause(Target::Leader)], 400..800)], &[]),
    scenario("pause-follower", "A follower that was paused returns nothing stale.", Objects,
        &[phase(&[Fault::Pause(Target::Follower)], 1_000..2_000)], &[]),
    scenario("pause-majority", "A single remaining replica acknowledges nothing.", Objects,
        &[phase(&[Fault::Pause(Target::Majority)], 1_000..2_000)], &[]),
    scenario("pause-leader-rollout", "A scheduler that was paused binds no Pod a second time.", Rollout,
        &[phase(&[Fault::Pause(Target::Leader)], 1_000..1_500), phase(&[Fault::Pause(Target::Leader)], 500..1_000)], &[G7]),
    scenario("restart-leader", "The leader is stopped and started again.", Objects,
        &[phase(&[Fault::Restart(Order::Stop(Target::Leader))], 300..800)], &[]),
    scenario("restart-rolling", "Every replica is restarted in turn, and watches resume without a new list.", Objects,
        &[phase(&[Fault::Restart(Order::Rolling)], 100..300)], &[]),
    scenario("restart-all", "All replicas are stopped and started again, and the history for watches is on disk.", Objects,
        &[phase(&[Fault::Restart(Order::Stop(Target::All))], 100..300)], &[]),
    scenario("cut-leader", "An isolated leader acknowledges nothing and returns nothing stale.", Objects,
        &[phase(&[Fault::Cut(Partition::Around(Target::Leader))], 1_500..2_500)], &[G17]),
    scenario("cut-follower", "An isolated follower does not raise the term of the others.", Objects,
        &[phase(&[Fault::Cut(Partition::Around(Target::Follower))], 1_500..2_500)], &[G17]),
    scenario("cut-to-leader", "A leader that can send but receives nothing steps down.", Objects,
        &[phase(&[Fault::Cut(Partition::To(Target::Leader))], 1_500..2_500)], &[G17]),
    scenario("cut-from-leader", "A leader that receives but cannot send is replaced.", Objects,
        &[phase(&[Fault::Cut(Partition::From(Target::Leader))], 1_500..2_500)], &[G17]),
    scenario("cut-bridge", "Two replicas cannot reach each other, the third one reaches both, and there is a leader.", Objects,
        &[phase(&[Fault::Cut(Partition::Bridge)], 1_500..2_500)], &[G17]),
    scenario("cut-masks", "Random one-way partitions, one after the other.", Objects,
        &[phase(&[Fault::Cut(Partition::Mask)], 700..1_200), phase(&[Fault::Cut(Partition::Mask)], 700..1_200), phase(&[Fault::Cut(Partition::Mask)], 700..1_200)], &[G17]),
    scenario("cut-leader-rollout", "Controllers of an isolated leader change nothing.", Rollout,
        &[phase(&[Fault::Cut(Partition::Around(Target::Leader))], 1_500..2_500)], &[G7, G17]),
    scenario("address-changed", "A leader that the others can no longer dial gives way.", Objects,
        &[phase(&[Fault::Firewall(Blocked::Address)], FIREWALL_MS)], &[G17]),
    scenario("firewall-inbound", "So does one that they can read through, but cannot send their writes to.", Objects,
        &[phase(&[Fault::Firewall(Blocked::Inbound)], FIREWALL_MS)], &[G17]),
    scenario("firewall-outbound", "So does one that can send heartbeats, but not its log.", Objects,
        &[phase(&[Fault::Firewall(Blocked::Outbound)], FIREWALL_MS)], &[G17]),
    scenario("outage-of-one", "A leader that stays cut off says so, and the nodes that know only its address keep their Pods.", Objects,
        &[phase(&[Fault::Cut(Partition::Around(Target::Leader))], OUTAGE_MS)], &[G17]),
    scenario("outage-of-majority", "The last replica says that it cannot serve, and no Pod is evicted when the others are back.", Objects,
        &[phase(&[Fault::Kill(Target::Majority)], OUTAGE_MS)], &[]),
    scenario("links-slow", "High latency costs throughput, not safety.", Objects,
        &[phase(&[Fault::Links(LinkSet::Peers, LinkFault::Delay { ms: 10, jitter_ms: 30 })], 2_000..3_000)], &[]),
    scenario("links-narrow", "Low bandwidth costs throughput, not safety.", Objects,
        &[phase(&[Fault::Links(LinkSet::Peers, LinkFault::Narrow { bytes_per_second: 60_000 })], 2_000..3_000)], &[]),
    scenario("links-reset", "Connections between replicas are reset repeatedly.", Objects,
        &[phase(&[Fault::Links(LinkSet::Peers, LinkFault::Resets)], 2_000..3_000)], &[]),
    scenario("links-half-closed", "One direction of connections between replicas is closed.", Objects,
        &[phase(&[Fault::Links(LinkSet::Peers, LinkFault::HalfCloses)], 1_500..2_500)], &[]),
    scenario("links-corrupt", "Corrupted bytes between replicas are rejected, and no replica is removed for them.", Objects,
        &[phase(&[Fault::Links(LinkSet::Peers, LinkFault::Corruption)], 2_000..3_000)], &[G13]),
    scenario("links-of-leader", "Only the leader's links are bad.", Objects,
        &[phase(&[Fault::Links(LinkSet::PeersOf(Target::Leader), LinkFault::Delay { ms: 80, jitter_ms: 120 })], 2_000..3_000)], &[]),
    scenario("clients-reset", "Clients lose their connections in the middle of requests, which take effect once or not at all.", Objects,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::Resets)], 2_000..3_000)], &[]),
    scenario("clients-reset-quilt", "The same with requests that are sent again with their idempotency key.", Quilt,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::Resets)], 2_000..3_000)], &[G6]),
    scenario("clients-half-closed", "One direction of clients' connections is closed while responses and events are in flight.", Objects,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::HalfCloses)], 1_500..2_500)], &[]),
    scenario("clients-stalled", "Responses and events are held back and arrive late.", Objects,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::Stall)], 1_000..2_000)], &[]),
    scenario("clients-narrow", "Watches of slow readers lose nothing.", Objects,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::Narrow { bytes_per_second: 30_000 })], 2_000..3_000)], &[]),
    scenario("clients-corrupt", "Corrupted bytes between clients and replicas are rejected.", Objects,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::Corruption)], 2_000..3_000)], &[G13]),
    scenario("sync-fails-on-leader", "A sync fails: the leader stops, and the data that was not synced is lost.", Objects,
        &[phase(&[Fault::Disk(Target::Leader, DiskFault::FailedSync(20))], 800..1_200)], &[]),
    scenario("sync-fails-on-follower", "A sync fails: the follower stops and recovers from its log.", Objects,
        &[phase(&[Fault::Disk(Target::Follower, DiskFault::FailedSync(20))], 800..1_200)], &[]),
    scenario("disk-full", "A replica's disk is full, and has space again later.", Objects,
        &[phase(&[Fault::Disk(Target::Any, DiskFault::Full(20_000))], 1_000..2_000)], &[]),
    scenario("disk-slow-leader", "Writes continue while every sync of the leader is slow.", Objects,
        &[phase(&[Fault::Disk(Target::Leader, DiskFault::SlowSync(50))], 2_000..3_000)], &[G16]),
    scenario("disk-stalls-leader", "A stalled disk of the leader delays others only as long as it stalls.", Objects,
        &[phase(&[Fault::Disk(Target::Leader, DiskFault::SlowSync(2_000))], 4_000..5_000)], &[G16]),
    scenario("disk-sick-leader", "A leader with a slow disk hands over leadership once, and clients of the others notice nothing.", Objects,
        &[phase(&[Fault::SickLeader(1_000)], 12_000..15_000)], &[G16]),
    scenario("disk-slow-follower", "A follower with a slow disk delays nobody.", Objects,
        &[phase(&[Fault::Disk(Target::Follower, DiskFault::SlowSync(500))], 2_000..3_000)], &[G16]),
    scenario("clock-jumps", "The leader's clock jumps a day ahead, then a replica's a day back, and tokens expire on time.", Both,
        &[phase(&[Fault::Clock(Target::Leader, Clock::Jump(DAY))], 1_000..1_500), phase(&[Fault::Clock(Target::Any, Clock::Jump(-DAY))], 1_000..1_500)], &[G15]),
    scenario("clock-drifts", "The leader's clocks run 10 % too fast, then a replica's too slow.", Both,
        &[phase(&[Fault::Clock(Target::Leader, Clock::Drift(10))], 1_000..1_500), phase(&[Fault::Clock(Target::Any, Clock::Drift(-10))], 1_000..1_500)], &[G15]),
    scenario("clock-frozen", "The leader's clock stops while tokens are used.", Quilt,
        &[phase(&[Fault::Clock(Target::Leader, Clock::Frozen)], 1_500..2_500)], &[G6, G15]),
    scenario("clock-expiry", "The leader's clock stops for longer than tokens are valid, and no expired token admits anyone.", Quilt,
        &[phase(&[Fault::Clock(Target::Leader, Clock::Frozen)], TOKENS_END_MS..TOKENS_END_MS + 2_000)], &[G6, G15]),
    scenario("rot-in-state", "A byte changes in every table of a follower's state: it is detected and never served.", Objects,
        &[phase(&[Fault::Rot(Target::Follower, Files::State, When::Stopped)], 1_500..2_500)], &[G13]),
    scenario("rot-in-log", "A byte changes in every file of a follower's log: it is detected and repaired, and no acknowledged write is lost.", Objects,
        &[phase(&[Fault::Rot(Target::Follower, Files::Log, When::Stopped)], 1_500..2_500)], &[G13]),
    scenario("rot-in-logs", "Bytes change in the logs of all replicas, in every file of one and in a table of the others: each repairs its own.", Objects,
        &[phase(&[Fault::Rot(Target::All, Files::Logs, When::Stopped)], 1_500..2_500)], &[G13]),
    scenario("rot-in-logs-of-two", "The ends of too many logs are lost at once: no replica serves, and an operator continues with the intact one.", Objects,
        &[phase(&[Fault::Rot(Target::Majority, Files::Log, When::Stopped)], 1_500..2_500)], &[G13]),
    scenario("rot-in-states", "Bytes change in different places of a majority's states: they are repaired from intact copies.", Objects,
        &[phase(&[Fault::Rot(Target::Majority, Files::State, When::Stopped)], 1_500..2_500)], &[G13]),
    scenario("rot-while-it-runs", "Bytes of a running replica's state change: they are never served, and are repaired.", Objects,
        &[phase(&[Fault::Rot(Target::Any, Files::State, When::Running)], 2_000..4_000)], &[G13]),
    scenario("rot-everywhere", "Bytes change in different places of all running replicas' states: none is ever served.", Objects,
        &[phase(&[Fault::Rot(Target::All, Files::State, When::Running)], 2_000..4_000)], &[G13]),
    scenario("upgrade-rolling", "Every replica in turn is upgraded from the previous build: no request fails that is sent twice.", Objects,
        &[phase(&[Fault::Upgrade(Steps::Rolling)], 500..1_000)], &[G10]),
    scenario("upgrade-kill", "The same, and the leader is killed in the middle.", Objects,
        &[phase(&[Fault::Upgrade(Steps::Killed)], 500..1_000)], &[G10]),
    scenario("upgrade-rollback", "Half an upgrade is reverted: the previous build continues with what the new one wrote.", Objects,
        &[phase(&[Fault::Upgrade(Steps::Rollback)], 2_000..3_000)], &[G10]),
    scenario("upgrade-rollout", "Controllers and scheduler of both builds lead in turn.", Rollout,
        &[phase(&[Fault::Upgrade(Steps::Rolling)], 500..1_000)], &[G7, G10]),
    scenario("members-transfer", "Leadership is transferred repeatedly under load.", Objects,
        &[phase(&[Fault::Members(MembershipChange::Transfer)], 300..600)], &[G11]),
    scenario("members-replaced", "A dead replica is removed and a new one joins.", Objects,
        &[phase(&[Fault::Members(MembershipChange::Replace)], 300..600)], &[G11]),
    scenario("members-grow", "A replica joins and is removed again.", Objects,
        &[phase(&[Fault::Members(MembershipChange::GrowAndShrink)], 300..600)], &[G11]),
    scenario("members-join-full", "A replica with a full disk gets no vote, and stops no write.", Objects,
        &[phase(&[Fault::Members(MembershipChange::JoinFull)], 2_500..3_000)], &[G11]),
    scenario("members-join-slow", "Neither does one with a slow disk.", Objects,
        &[phase(&[Fault::Members(MembershipChange::JoinSlow)], 2_500..3_000)], &[G11]),
    scenario("members-demoted", "A replica loses its vote and gets it back.", Objects,
        &[phase(&[Fault::Members(MembershipChange::DemoteAndPromote)], 500..1_000)], &[G11]),
    scenario("members-abandoned", "The leader is killed in the middle of a membership change, which is completed afterwards.", Objects,
        &[phase(&[Fault::Members(MembershipChange::Abandon)], 500..1_000)], &[G11]),
    Scenario {
        name: "absence",
        shows: "A follower is down until the others have purged the log it needs: it gets a snapshot, and its watches lose nothing.",
        work: Objects,
        phases: &[phase(&[Fault::Absence], 1_000..2_000)],
        promises: &[],
        arguments: &["--log-keep=64KiB"],
        replicas: None,
    },
    Scenario {
        name: "greedy-tenant",
        shows: "A tenant asks for a million large Pods, and its budget stops it. Replicas stay within their memory and disk, and a quiet tenant's p99 within 3 times.",
        work: Objects,
        phases: &[phase(&[Fault::Greedy(Greed { budget_mib: Some(256), disk_mib: 1_024, judges_speed: true })], 30_000..31_000)],
        promises: &[G19],
        arguments: &["--memory-limit=512MiB"],
        replicas: None,
    },
    Scenario {
        name: "greedy-unlimited",
        shows: "The same without a budget: the leader's memory stops it.",
        work: Objects,
        phases: &[phase(&[Fault::Greedy(Greed { budget_mib: None, disk_mib: 1_024, judges_speed: true })], 30_000..31_000)],
        promises: &[G19],
        arguments: &["--memory-limit=320MiB"],
        replicas: None,
    },
    scenario("backups", "Backups are taken one after the other while everything changes.", Objects,
        &[phase(&[Fault::Backups], 2_000..3_000)], &[]),
    scenario("pause-and-kill", "The leader is paused, another replica is killed, and both come back.", Objects,
        &[phase(&[Fault::Pause(Target::Leader), Fault::Kill(Target::Any)], 500..1_000)], &[G17]),
    scenario("cut-and-jump", "The leader is isolated while its clock jumps.", Both,
        &[phase(&[Fault::Clock(Target::Leader, Clock::Jump(DAY)), Fault::Cut(Partition::Around(Target::Leader))], 1_000..2_000)], &[G15, G17]),
    scenario("slow-and-power-cut", "All replicas lose power while links and syncs are slow.", Objects,
        &[phase(&[
            Fault::Links(LinkSet::Peers, LinkFault::Delay { ms: 5, jitter_ms: 30 }),
            Fault::Disk(Target::Leader, DiskFault::SlowSync(30)),
            Fault::PowerCut(Target::All, Tail::Torn),
        ], 300..600)], &[]),
    scenario("rolling-under-loss", "Every replica is restarted in turn while clients' connections are reset.", Objects,
        &[phase(&[Fault::Links(LinkSet::Clients, LinkFault::Resets), Fault::Restart(Order::Rolling)], 100..300)], &[]),
    scenario("lasting-slow-leader", "Every replica serves while the leader's links stay slow.", Objects,
        &[phase(&[Fault::Links(LinkSet::PeersOf(Target::Leader), LinkFault::Delay { ms: 80, jitter_ms: 120 })], LASTING_MS)], &[]),
    scenario("lasting-far", "Every replica serves at the longest supported round trip.", Objects,
        &[phase(&[FAR], LASTING_MS)], &[]),
    scenario("lasting-far-restart", "Replicas that start so far apart elect a leader.", Objects,
        &[phase(&[FAR, Fault::Restart(Order::Together)], LASTING_MS)], &[]),
    scenario("lasting-far-failover", "They also replace a leader that dies.", Objects,
        &[phase(&[FAR, Fault::Kill(Target::Leader)], LASTING_MS)], &[]),
    with_five_replicas(scenario("lasting-far-five", "Five replicas start, elect, serve and fail over at that round trip.", Objects,
        &[phase(&[FAR, Fault::Restart(Order::Together), Fault::Kill(Target::Leader)], LASTING_MS)], &[])),
    scenario("lasting-narrow", "At the least supported bandwidth, a follower forwards a large write once, and it is acknowledged.", Objects,
        &[phase(&[NARROW, LARGE_WRITE], LASTING_MS)], &[]),
    scenario("lasting-narrow-failover", "Replicas start, elect, serve and fail over at that bandwidth.", Objects,
        &[phase(&[NARROW, Fault::Restart(Order::Together), LARGE_WRITE, Fault::Kill(Target::Leader)], LASTING_MS)], &[]),
    with_five_replicas(scenario("lasting-narrow-five", "So do five replicas.", Objects,
        &[phase(&[NARROW, Fault::Restart(Order::Together), LARGE_WRITE, Fault::Kill(Target::Leader)], LASTING_MS)], &[])),
    scenario("lasting-mtu", "A leader whose heartbeats arrive, but whose entries do not, gives way.", Objects,
        &[phase(&[WRONG_MTU, Fault::LargeWrite(Target::Leader, 9_000)], LASTING_MS)], &[]),
    scenario("lasting-mtu-forwarded", "A write that cannot reach the leader does not hold up the other requests of its follower.", Objects,
        &[phase(&[WRONG_MTU, Fault::LargeWrite(Target::Follower, 9_000)], LASTING_MS)], &[]),
    scenario("lasting-hung-reads", "A leader that cannot read its disk either serves, or says that it cannot.", Objects,
        &[phase(&[Fault::Hang(Target::Leader, Calls::Reads)], LASTING_MS)], &[G16]),
    scenario("lasting-hung-disk", "A leader whose disk answers nothing is replaced, is not ready, and stops.", Objects,
        &[phase(&[Fault::Hang(Target::Leader, Calls::ReadsAndSyncs)], LASTING_MS)], &[G16]),
    scenario("lasting-stalled-leader", "The same holds if only the flushes of its state hang, until RocksDB takes no more writes.", Objects,
        &[phase(&[Fault::Hang(Target::Leader, Calls::Flushes)], LASTING_MS)], &[G16]),
    scenario("lasting-stalled-follower", "A follower with such a stall does not count among the failures tolerated, and stops.", Objects,
        &[phase(&[Fault::Hang(Target::Follower, Calls::Flushes)], LASTING_MS)], &[G16]),
    scenario("lasting-full-follower", "A follower with a full disk steps aside and returns by itself, and the others take all writes.", Objects,
        &[phase(&[Fault::Disk(Target::Follower, DiskFault::NoReserve)], LASTING_MS)], &[G14]),
    scenario("lasting-reverted", "A follower that returns to a snapshot of its disk is repaired without an operator.", Objects,
        &[phase(&[Fault::Revert(Others::Running)], LASTING_MS)], &[]),
    scenario("lasting-reverted-vote", "Until then it does not vote, so no leader is elected that lacks acknowledged writes.", Objects,
        &[phase(&[Fault::Revert(Others::TakingTurns)], LASTING_MS)], &[]),
];
