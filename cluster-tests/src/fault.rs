//! Faults that can be injected into a running control plane, with one file for each kind. A [`Fault`] describes one.
//! Once begun it is [`Active`], and when it ends it returns a [`Proof`] of whether it took effect, since a run whose
//! fault did not happen proves nothing. Such a run is *void*: it neither passes nor fails.
//!
//! Faults act on processes, connections, files and clocks. They do not look at the clients' requests and answers. A
//! *promise* is a guarantee that quiltd documents. An operator begins a new *epoch* by recovering the control plane
//! after a lost quorum, which may lose writes.

pub mod shim;

mod absence;
mod backup;
mod clock;
mod cut;
mod disk;
mod firewall;
mod greed;
mod hang;
mod kill;
mod large;
mod members;
mod obligation;
mod pause;
mod probe;
mod quorum;
mod restart;
mod revert;
mod rot;
mod service;
mod sick;
mod trouble;
mod upgrade;
mod void;

use std::fmt::{self, Display, Formatter};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

pub use cut::Partition;
pub(crate) use cut::find_largest_majorities;
pub use disk::DiskFault;
pub use firewall::Blocked;
pub use greed::Greed;
pub use hang::Calls;
pub(crate) use large::{LOST_WRITE_TIMEOUT, draw_text};
pub use members::MembershipChange;
pub(crate) use obligation::Obligation;
pub use obligation::{Blame, Failure};
pub use restart::Order;
pub use revert::Others;
pub use rot::{Files, When};
pub use service::Service;
pub use shim::{Clock, Tail};
pub use trouble::{LinkFault, LinkSet, SUPPORTED_BYTES_PER_SECOND};
pub use upgrade::Steps;
pub use void::{Cause, Void};

use crate::cluster::Cluster;
use crate::oracle::{Promise, Violation};
use crate::process::ProcessState;

/// The longest that an operator should have to wait for anything, even on a busy host.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for a graceful stop of a replica.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The time within which a majority must accept a write under a fault.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
/// The time within which a majority must accept a write if the leader first has to notice the fault and hand over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits for a running leader and returns its id. It is a failure of the product if none appears.
async fn leader(cluster: &Cluster) -> Result<u16> {
    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G20, "somebody leads")?;
    obligation
        .until(|| async {
            let leader = cluster.presumed_leader().await?;
            ensure!(cluster.running().contains(&leader), "replica {leader} is named and does not run");
            Ok(leader)
        })
        .await
}

/// Waits until these replicas are ready. It is a failure of the product if they do not become so.
async fn serving(cluster: &Cluster, ids: &[u16]) -> Result<()> {
    let obligation = Obligation::start(cluster, TIMEOUT, Promise::G20, "a replica that was started serves")?;
    obligation
        .until(|| async {
            for id in ids {
                cluster.check_ready(*id).await?;
            }
            Ok(())
        })
        .await
}

/// Stops a replica gracefully. It is a failure of the product if the replica does not stop, and it is then killed.
async fn stop(cluster: &mut Cluster, id: u16) -> Result<ExitStatus> {
    let obligation = Obligation::start(cluster, STOP_TIMEOUT, Promise::G20, "a replica that is asked to stop does so")?;
    let stopped = obligation.finish(cluster.stop(id, Obligation::longest(STOP_TIMEOUT))).await;
    if stopped.is_err() && cluster.process(id)?.state() != ProcessState::Absent {
        cluster.kill(id).await?;
    }
    stopped.with_context(|| format!("replica {id}"))
}

/// Sends SIGKILL. It is a failure of the product if one of the replicas has already exited by itself.
async fn kill(cluster: &mut Cluster, ids: &[u16]) -> Result<()> {
    for id in ids {
        if let Some(ended) = cluster.process_mut(*id)?.ended()? {
            let explanation = format!("replica {id} ended by itself: {}: {}", ended.status, ended.last_words);
            return Err(Failure::new(Promise::G20, "no replica stops by itself", explanation).into());
        }
    }

    cluster.kill_all(ids).await
}

/// Returns all replicas except `ids` if they are a majority, and otherwise none.
fn without(cluster: &Cluster, ids: &[u16]) -> Vec<u16> {
    let all = cluster.ids();
    let others: Vec<u16> = all.iter().copied().filter(|id| !ids.contains(id)).collect();
    if others.len() > all.len() / 2 { others } else { Vec::new() }
}

/// The replicas that a fault affects. They are chosen when the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Leader,
    Follower,
    Any,
    /// The leader and enough random followers to form a majority.
    Majority,
    All,
}

impl Target {
    /// Chooses among the running replicas.
    pub async fn choose(self, cluster: &Cluster, rng: &mut Rng) -> Result<Vec<u16>> {
        let running = cluster.running();
        ensure!(!running.is_empty(), "no replica runs");
        if self == Self::All {
            return Ok(running);
        }
        if self == Self::Any {
            return Ok(vec![*rng.one(&running)]);
        }

        let leader = leader(cluster).await?;
        let mut others: Vec<u16> = running.into_iter().filter(|id| *id != leader).collect();
        match self {
            Self::Leader => Ok(vec![leader]),
            Self::Follower => {
                ensure!(!others.is_empty(), "no follower runs");
                Ok(vec![*rng.one(&others)])
            }
            _majority => {
                let wanted = cluster.ids().len() / 2 + 1;
                let mut chosen = vec![leader];
                while chosen.len() < wanted && !others.is_empty() {
                    chosen.push(others.swap_remove(rng.index(others.len())));
                }
                Ok(chosen)
            }
        }
    }

    /// Chooses a replica, for the targets that stand for a single one.
    async fn one(self, cluster: &Cluster, rng: &mut Rng) -> Result<u16> {
        self.choose(cluster, rng).await?.first().copied().context("one was chosen")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, and a restart at the end.
    Kill(Target),
    /// SIGKILL and the loss of everything that was not synced, and a restart at the end.
    PowerCut(Target, Tail),
    /// SIGSTOP, and SIGCONT at the end.
    Pause(Target),
    /// Replicas are restarted: some or each in turn after a graceful stop, or all at once after SIGKILL.
    Restart(Order),
    /// Messages between replicas do not arrive.
    Cut(Partition),
    /// Connections between replicas cannot be opened in one direction.
    Firewall(Blocked),
    /// Messages are late, slow or corrupted, or their connections end.
    Links(LinkSet, LinkFault),
    /// A disk fails, fills up or is slow.
    Disk(Target, DiskFault),
    /// Calls to a disk do not return.
    Hang(Target, Calls),
    /// A follower starts from an earlier copy of its data directory.
    Revert(Others),
    /// A client writes an object of this many bytes through a replica.
    LargeWrite(Target, usize),
    /// Bytes of files change (bit rot).
    Rot(Target, Files, When),
    /// Every sync of the leader takes this many milliseconds longer, so that it must hand over leadership.
    SickLeader(u64),
    /// Replicas are upgraded from the previous build, or downgraded again.
    Upgrade(Steps),
    /// A clock jumps, drifts or stands still.
    Clock(Target, Clock),
    /// The membership of the control plane changes.
    Members(MembershipChange),
    /// A follower is down until the others have purged the log that it needs.
    Absence,
    /// Backups are taken one after the other. Each is a snapshot of the state.
    Backups,
    /// A tenant asks for a million large Pods.
    Greedy(Greed),
}

impl Display for Target {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "the leader",
            Self::Follower => "a follower",
            Self::Any => "a replica",
            Self::Majority => "a majority",
            Self::All => "all replicas",
        })
    }
}

impl Display for Fault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(target) => write!(f, "kill {target}"),
            Self::PowerCut(target, Tail::Dropped) => write!(f, "power cut of {target}"),
            Self::PowerCut(target, Tail::Torn) => write!(f, "power cut of {target} with torn writes"),
            Self::Pause(target) => write!(f, "pause {target}"),
            Self::Restart(order) => write!(f, "{order}"),
            Self::Cut(way) => write!(f, "{way}"),
            Self::Firewall(blocked) => write!(f, "{blocked}"),
            Self::Links(over, trouble) => write!(f, "{trouble} {over}"),
            Self::Disk(target, trouble) => write!(f, "{trouble} of {target}"),
            Self::Hang(target, calls) => write!(f, "{calls} of {target}"),
            Self::Revert(others) => write!(f, "reverted directory of a follower {others}"),
            Self::LargeWrite(target, bytes) => write!(f, "a write of {} kB through {target}", bytes / 1_000),
            Self::Rot(target, files, When::Stopped) => write!(f, "{files} of {target}"),
            Self::Rot(target, files, When::Running) => write!(f, "{files} of {target} while it runs"),
            Self::SickLeader(ms) => write!(f, "sick disk of the leader, syncs of {ms} ms"),
            Self::Upgrade(steps) => write!(f, "{steps}"),
            Self::Clock(target, Clock::Jump(seconds)) => write!(f, "clock of {target} jumps by {seconds} s"),
            Self::Clock(target, Clock::Drift(percent)) => write!(f, "clocks of {target} drift by {percent} %"),
            Self::Clock(target, Clock::Frozen) => write!(f, "clock of {target} stands still"),
            Self::Members(change) => write!(f, "{change}"),
            Self::Absence => f.write_str("a follower away until the log is cut"),
            Self::Backups => f.write_str("backups one after the other"),
            Self::Greedy(greed) => write!(f, "{greed}"),
        }
    }
}

/// What a fault reports when it has ended.
#[derive(Debug, Clone, Default)]
pub struct Proof {
    /// Evidence that the fault took effect.
    pub took: Vec<String>,
    /// Evidence that is missing, which makes the run void.
    pub missing: Vec<String>,
    /// Other reasons why the run proves nothing.
    pub void: Vec<Void>,
    /// The promises that the product broke under this fault.
    pub broken: Vec<Violation>,
    /// The epoch that an operator had to begin because of the fault.
    pub new_epoch: Option<NewEpoch>,
}

/// A new epoch. Clients that watch from a revision of an older epoch must list again.
#[derive(Debug, Clone, Copy)]
pub struct NewEpoch {
    pub begun: Instant,
    pub revision: u64,
}

impl Proof {
    fn took(what: impl Into<String>) -> Self {
        Self { took: vec![what.into()], ..Self::default() }
    }

    fn missing(why: impl Into<String>) -> Self {
        Self { missing: vec![why.into()], ..Self::default() }
    }

    /// Returns a proof that the fault took effect if `count` is not zero. `what` says what was counted.
    fn counted(count: u64, what: &str) -> Self {
        if count > 0 { Self::took(format!("{count} {what}")) } else { Self::missing(format!("no {what}")) }
    }

    /// Adds a violation of a promise.
    fn broken(mut self, promise: Promise, check: &str, explanation: impl Into<String>) -> Self {
        self.broken.push(Violation::new(promise, check, explanation));
        self
    }
}

/// A fault that is in force.
#[derive(Debug)]
pub enum Active {
    Kill(kill::Kill),
    Pause(pause::Pause),
    Restart(restart::Restart),
    Cut(cut::Cut),
    Firewall(firewall::Firewall),
    Links(trouble::Links),
    Disk(disk::Disk),
    Hang(hang::Hang),
    Revert(revert::Revert),
    LargeWrite(large::LargeWrite),
    Rot(rot::Rot),
    Sick(sick::Sick),
    Upgrade(upgrade::Upgrade),
    Clock(clock::WrongClock),
    Members(members::Members),
    Absence(absence::Absence),
    Backups(backup::Backups),
    Greedy(Box<greed::Greedy>),
}

impl Fault {
    /// Injects the fault. An error is either a problem of the harness or a [`Failure`] of the product.
    pub async fn begin(self, cluster: &mut Cluster, rng: &mut Rng) -> Result<Active> {
        Ok(match self {
            Self::Kill(target) => Active::Kill(kill::Kill::begin(cluster, rng, target, None).await?),
            Self::PowerCut(target, tail) => Active::Kill(kill::Kill::begin(cluster, rng, target, Some(tail)).await?),
            Self::Pause(target) => Active::Pause(pause::Pause::begin(cluster, rng, target).await?),
            Self::Restart(order) => Active::Restart(restart::Restart::begin(cluster, rng, order).await?),
            Self::Cut(way) => Active::Cut(cut::Cut::begin(cluster, rng, way).await?),
            Self::Firewall(blocked) => Active::Firewall(firewall::Firewall::begin(cluster, rng, blocked).await?),
            Self::Links(over, trouble) => Active::Links(trouble::Links::begin(cluster, rng, over, trouble).await?),
            Self::Disk(target, trouble) => Active::Disk(disk::Disk::begin(cluster, rng, target, trouble).await?),
            Self::Hang(target, calls) => Active::Hang(hang::Hang::begin(cluster, rng, target, calls).await?),
            Self::Revert(others) => Active::Revert(revert::Revert::begin(cluster, rng, others).await?),
            Self::LargeWrite(target, bytes) => {
                Active::LargeWrite(large::LargeWrite::begin(cluster, rng, target, bytes).await?)
            }
            Self::Rot(target, files, when) => Active::Rot(rot::Rot::begin(cluster, rng, target, files, when).await?),
            Self::SickLeader(ms) => Active::Sick(sick::Sick::begin(cluster, rng, ms).await?),
            Self::Upgrade(steps) => Active::Upgrade(upgrade::Upgrade::begin(cluster, rng, steps).await?),
            Self::Clock(target, clock) => Active::Clock(clock::WrongClock::begin(cluster, rng, target, clock).await?),
            Self::Members(change) => Active::Members(members::Members::begin(cluster, rng, change).await?),
            Self::Absence => Active::Absence(absence::Absence::begin(cluster, rng).await?),
            Self::Backups => Active::Backups(backup::Backups::begin(cluster)),
            Self::Greedy(greed) => Active::Greedy(Box::new(greed::Greedy::begin(cluster, rng, greed).await?)),
        })
    }

    /// Whether the fault needs the shim, the library that intercepts a replica's disk and clock calls.
    #[must_use]
    pub fn needs_shim(self) -> bool {
        use MembershipChange::{JoinFull, JoinSlow};

        matches!(self, Self::PowerCut(..) | Self::Disk(..) | Self::Hang(..) | Self::Clock(..) | Self::SickLeader(_))
            || matches!(self, Self::Members(JoinFull | JoinSlow))
    }

    /// Whether the fault needs the previous build of `quiltd`.
    #[must_use]
    pub fn needs_previous(self) -> bool {
        matches!(self, Self::Upgrade(_))
    }

    /// Whether the fault may replace a replica with a new one.
    #[must_use]
    pub fn may_replace(self) -> bool {
        use MembershipChange::{GrowAndShrink, JoinFull, JoinSlow, Replace};

        matches!(self, Self::Members(Replace | GrowAndShrink | JoinFull | JoinSlow))
    }

    /// Whether an operator has to begin a new epoch after the fault.
    #[must_use]
    pub fn starts_epoch(self) -> bool {
        matches!(self, Self::Rot(Target::Majority | Target::All, Files::Log, _))
    }

    /// Returns the promise that the unaffected replicas must keep under this fault, and the time within which they must
    /// accept a write.
    #[must_use]
    pub fn to_serve(self) -> (Promise, Duration) {
        match self {
            Self::Cut(_) | Self::Pause(_) => (Promise::G17, RESUME_TIMEOUT),
            Self::Firewall(_) => (Promise::G17, HANDOVER_TIMEOUT),
            Self::Disk(_, DiskFault::SlowSync(_)) => (Promise::G16, HANDOVER_TIMEOUT),
            Self::Disk(_, DiskFault::NoReserve) => (Promise::G14, RESUME_TIMEOUT),
            Self::Links(LinkSet::PeersOf(_), _) => (Promise::G17, HANDOVER_TIMEOUT),
            _ => (Promise::G20, RESUME_TIMEOUT),
        }
    }

    /// Returns the fault's category, for tables and reports.
    #[must_use]
    pub fn kind(self) -> &'static str {
        match self {
            Self::Kill(_) => "kill",
            Self::PowerCut(..) => "power cut",
            Self::Pause(_) => "pause",
            Self::Restart(_) => "restart",
            Self::Cut(_) | Self::Firewall(_) => "cut",
            Self::Links(LinkSet::Clients, _) => "client links",
            Self::Links(..) | Self::LargeWrite(..) => "peer links",
            Self::Disk(..) | Self::Hang(..) | Self::Revert(_) | Self::SickLeader(_) => "disk",
            Self::Upgrade(_) => "upgrade",
            Self::Rot(..) => "rot",
            Self::Clock(..) => "clock",
            Self::Members(_) => "membership",
            Self::Absence => "absence",
            Self::Backups => "backups",
            Self::Greedy(_) => "tenant",
        }
    }
}

impl Active {
    /// Whether a replica may end by itself while this fault is in force.
    #[must_use]
    pub fn may_end(&self, id: u16) -> bool {
        match self {
            Self::Disk(disk) => disk.may_end(id),
            Self::Hang(hang) => hang.id == id,
            Self::Rot(rot) => rot.is_about(id),
            _ => false,
        }
    }

    /// Whether this fault excuses a running replica from serving. A link that is only slow is no excuse.
    pub(crate) fn impairs(&self, cluster: &Cluster, id: u16) -> bool {
        match self {
            Self::Firewall(firewall) => firewall.id == id,
            Self::Links(links) => links.impaired.contains(&id),
            Self::Disk(disk) => disk.ids.contains(&id),
            Self::Hang(hang) => hang.id == id,
            Self::Revert(revert) => revert.id == id,
            Self::Rot(rot) => rot.is_about(id),
            Self::Sick(sick) => sick.id == id,
            Self::Members(members) => !members.unaffected(cluster).contains(&id),
            _ => false,
        }
    }

    /// Returns the links between replicas on which nothing arrives, each as the ids of sender and receiver.
    pub(crate) fn list_cuts(&self) -> Vec<(u16, u16)> {
        if let Self::Cut(cut) = self { cut.list_cuts() } else { Vec::new() }
    }

    /// Returns the time at which the fault took effect, for the faults that `begin` has to prepare first.
    pub(crate) fn in_effect_since(&self) -> Option<Instant> {
        match self {
            Self::Hang(hang) => Some(hang.since),
            Self::Revert(revert) => Some(revert.since),
            _ => None,
        }
    }

    /// Returns the replicas that must accept a write within the time of [`Fault::to_serve`] while this is the only
    /// fault. Empty if they are no majority.
    #[must_use]
    pub fn unaffected(&self, cluster: &Cluster) -> Vec<u16> {
        match self {
            Self::Kill(kill) => kill.unaffected(cluster),
            Self::Pause(pause) => pause.unaffected(cluster),
            Self::Cut(cut) => cut.unaffected(cluster),
            Self::Firewall(firewall) => without(cluster, &[firewall.id]),
            Self::Disk(disk) => without(cluster, &disk.ids),
            Self::Members(members) => members.unaffected(cluster),
            Self::Links(links) => links.unaffected.clone(),
            Self::Restart(_) | Self::Rot(_) | Self::Clock(_) | Self::Absence(_) | Self::Backups(_) => {
                let is_away = |id: &u16| self.may_end(*id) || !cluster.running().contains(id);
                without(cluster, &cluster.ids().into_iter().filter(is_away).collect::<Vec<_>>())
            }
            // The other replicas need longer than `to_serve` allows to notice these faults. So name none here, and
            // leave it to the check that a majority serves under any fault, which has a longer time limit.
            Self::Hang(_) | Self::Revert(_) | Self::LargeWrite(_) => Vec::new(),
            // Name none, since these faults have their own client that writes meanwhile, and their own stricter limits.
            Self::Sick(_) | Self::Upgrade(_) | Self::Greedy(_) => Vec::new(),
        }
    }

    /// Returns the replicas that may still exit because of this fault after it is over.
    #[must_use]
    pub fn may_still_end(&self) -> Vec<u16> {
        match self {
            Self::Disk(disk) => disk.may_still_end(),
            Self::Hang(hang) => vec![hang.id],
            _ => Vec::new(),
        }
    }

    /// Removes the fault, and reports whether it took effect. An error is either a problem of the harness or a
    /// [`Failure`] of the product.
    pub async fn end(self, cluster: &mut Cluster) -> Result<Proof> {
        match self {
            Self::Kill(kill) => kill.end(cluster),
            Self::Pause(pause) => pause.end(cluster),
            Self::Restart(restart) => restart.end(cluster),
            Self::Cut(cut) => Ok(cut.end(cluster).await),
            Self::Firewall(firewall) => Ok(firewall.end()),
            Self::Links(links) => Ok(links.end()),
            Self::Disk(disk) => disk.end(cluster).await,
            Self::Hang(hang) => hang.end(cluster).await,
            Self::Revert(revert) => revert.end(cluster).await,
            Self::LargeWrite(write) => Ok(write.proof),
            Self::Rot(rot) => rot.end(cluster).await,
            Self::Sick(sick) => sick.end(cluster).await,
            Self::Upgrade(upgrade) => upgrade.end(cluster).await,
            Self::Clock(clock) => clock.end(cluster),
            Self::Members(members) => members.end(cluster).await,
            Self::Absence(absence) => absence.end(cluster).await,
            Self::Backups(backups) => backups.end(cluster).await,
            Self::Greedy(greedy) => greedy.end(cluster).await,
        }
    }
}
