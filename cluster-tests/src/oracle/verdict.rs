//! [`Verdict`]: the result of the oracle, which checks what clients saw for consistency. It has the violations, grouped
//! by the [`Promise`] that they break, and [`Counts`] of how much was checked, since a verdict over too little proves
//! nothing.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

use super::replay::Replay;
use crate::history::{End, Freshness, History, Line, OperationId, Outcome, Request, Revision};

/// The largest number of violations that are kept for each check. Further ones are only counted.
const REPORTED_MAX: usize = 20;

/// The guarantees that quiltd gives. `docs/operate/chaos.md` lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Promise {
    /// Acknowledged writes are linearizable; a compare-and-set has one winner.
    G1,
    /// Reads and refusals are never older than what was acknowledged before. A list is of one revision.
    G2,
    /// No acknowledged write is lost.
    G3,
    /// A watch is complete, ordered, atomic and without duplicates.
    G4,
    /// A watch resumes on any replica. It gets a 410 only for revisions that are older than the retained history.
    G5,
    /// A join token with k uses admits at most k nodes.
    G6,
    /// A pod is bound once, nodes are never overcommitted, and subnets never overlap.
    G7,
    /// Controllers never act on stale reads.
    G8,
    /// A restore keeps all data and never goes back to an older revision.
    G9,
    /// No request fails during an upgrade.
    G10,
    /// Membership changes are safe.
    G11,
    /// An operator can recover from a lost quorum.
    G12,
    /// Corruption is detected, never served.
    G13,
    /// A replica with a full disk steps aside and returns, and a majority with room serves.
    G14,
    /// Clocks never break safety.
    G15,
    /// A leader with a slow disk hands over leadership.
    G16,
    /// One-way network partitions do no harm.
    G17,
    /// Hostile clients cannot exhaust the control plane.
    G19,
    /// After faults end, everything works again and all replicas become equal.
    G20,
    /// A request takes effect once. It is answered with 503 only if it has had no effect and will have none.
    G21,
    /// A replica reports itself as ready and healthy if and only if it serves.
    G22,
    /// No Pod is evicted because of a fault of the control plane.
    G23,
}

impl Promise {
    /// Returns what is promised, short enough for a line of a verdict.
    #[must_use]
    pub fn meaning(self) -> &'static str {
        match self {
            Self::G1 => "acknowledged writes are linearizable",
            Self::G2 => "no read is stale, on any replica",
            Self::G3 => "no acknowledged write is lost",
            Self::G4 => "a watch loses, repeats and reorders nothing",
            Self::G5 => "a watch resumes on any replica",
            Self::G6 => "a token admits no more nodes than it has uses",
            Self::G7 => "a Pod is bound once, and no node is overfull",
            Self::G8 => "controllers never act on stale reads",
            Self::G9 => "a restore keeps all data, and revisions never go back",
            Self::G10 => "no retried request fails during an upgrade",
            Self::G11 => "a change of the members can always be completed",
            Self::G12 => "an operator can recover from a lost majority",
            Self::G13 => "changed bytes are detected and never served",
            Self::G14 => "a majority with room serves",
            Self::G15 => "wrong clocks break nothing",
            Self::G16 => "slow disks break nothing",
            Self::G17 => "one-way network cuts break nothing",
            Self::G19 => "a greedy tenant cannot exhaust the control plane",
            Self::G20 => "a majority serves, and all replicas recover",
            Self::G21 => "a request takes effect exactly once",
            Self::G22 => "readiness and the status agree with what clients get",
            Self::G23 => "no fault of the control plane evicts a Pod",
        }
    }
}

impl Display for Promise {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// One case in which a promise was broken, with the requests, the watch, the replica and the revision involved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    pub promise: Promise,
    /// The name of the check that found the violation.
    pub check: String,
    /// A sentence with the requests, replicas and revisions.
    pub explanation: String,
    pub operations: Vec<OperationId>,
    pub stream: Option<u32>,
    pub replica: Option<u16>,
    pub revision: Option<Revision>,
}

impl Violation {
    pub fn new(promise: Promise, check: &str, explanation: impl Into<String>) -> Self {
        let explanation = explanation.into();
        let check = check.to_owned();
        Self { promise, check, explanation, operations: Vec::new(), stream: None, replica: None, revision: None }
    }

    /// Adds a request that is involved.
    #[must_use]
    pub fn of(mut self, operation: OperationId) -> Self {
        self.operations.push(operation);
        self
    }

    /// Adds several requests that are involved.
    #[must_use]
    pub fn of_all(mut self, operations: impl IntoIterator<Item = OperationId>) -> Self {
        self.operations.extend(operations);
        self
    }

    /// Sets the watch that is involved.
    #[must_use]
    pub fn on(mut self, stream: u32) -> Self {
        self.stream = Some(stream);
        self
    }

    /// Sets the replica that is involved.
    #[must_use]
    pub fn through(mut self, replica: u16) -> Self {
        self.replica = Some(replica);
        self
    }

    /// Sets the revision at which the violation happened.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.revision = Some(revision);
        self
    }
}

impl Display for Violation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.promise, self.check, self.explanation)
    }
}

/// How much was checked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub operations: u64,
    pub acknowledged: u64,
    /// Acknowledged writes.
    pub writes: u64,
    /// Refused requests, keyed by HTTP status.
    pub refused: BTreeMap<u16, u64>,
    /// Writes without a clear answer.
    pub unknown: u64,
    /// Writes without a clear answer that took effect.
    pub unknown_happened: u64,
    /// Linearizable reads.
    pub reads: u64,
    /// Lists and pages.
    pub lists: u64,
    /// The objects in those lists and pages.
    pub items: u64,
    pub streams: u64,
    pub connections: u64,
    pub events: u64,
    pub bookmarks: u64,
    /// Lists and watches that got 410 because their revision was too old.
    pub expired: u64,
    /// Connections of watches that were refused for another reason, or broke.
    pub broken: u64,
    /// Changes that the oracle has reconstructed from watches.
    pub changes: u64,
    /// Revisions at which the invariants of Pods, Nodes and Deployments were checked.
    pub invariants: u64,
    /// Pods that were bound to a node.
    #[serde(default)]
    pub bindings: u64,
    /// Known transactions that watches were compared with.
    #[serde(default)]
    pub transactions: u64,
    /// Attempts to register a node with a join token.
    pub joins: u64,
    /// Attempts to join with a short-lived token that was over a second old and had certainly not expired.
    #[serde(default)]
    pub lent: u64,
    /// Attempts to join with a token that had certainly expired.
    #[serde(default)]
    pub outlived: u64,
    /// The cases that could not be checked, keyed by reason.
    pub unjudged: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub violations: BTreeMap<Promise, Vec<Violation>>,
    /// The number of violations that each check found, including those that are only counted.
    pub found: BTreeMap<String, u64>,
    pub counts: Counts,
}

impl Verdict {
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations.is_empty()
    }

    /// Adds the verdict over another part of the same run.
    pub fn merge(&mut self, other: Self) {
        for (promise, violations) in other.violations {
            self.violations.entry(promise).or_default().extend(violations);
        }
        for (check, count) in other.found {
            *self.found.entry(check).or_default() += count;
        }
        self.counts.merge(&other.counts);
    }
}

impl Counts {
    fn merge(&mut self, other: &Self) {
        let Self { refused, unjudged, .. } = other;
        for (code, count) in refused {
            *self.refused.entry(*code).or_default() += count;
        }
        for (why, count) in unjudged {
            *self.unjudged.entry(why.clone()).or_default() += count;
        }

        let sums: [(&mut u64, u64); 21] = [
            (&mut self.operations, other.operations),
            (&mut self.acknowledged, other.acknowledged),
            (&mut self.writes, other.writes),
            (&mut self.unknown, other.unknown),
            (&mut self.unknown_happened, other.unknown_happened),
            (&mut self.reads, other.reads),
            (&mut self.lists, other.lists),
            (&mut self.items, other.items),
            (&mut self.streams, other.streams),
            (&mut self.connections, other.connections),
            (&mut self.events, other.events),
            (&mut self.bookmarks, other.bookmarks),
            (&mut self.expired, other.expired),
            (&mut self.broken, other.broken),
            (&mut self.changes, other.changes),
            (&mut self.invariants, other.invariants),
            (&mut self.bindings, other.bindings),
            (&mut self.transactions, other.transactions),
            (&mut self.joins, other.joins),
            (&mut self.lent, other.lent),
            (&mut self.outlived, other.outlived),
        ];
        for (sum, more) in sums {
            *sum += more;
        }
    }
}

impl Display for Verdict {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Counts { operations, acknowledged, unknown, lists, streams, events, bookmarks, changes, .. } = &self.counts;
        writeln!(
            f,
            "{operations} requests ({acknowledged} acknowledged, {unknown} of unknown outcome), {lists} lists, \
             {streams} watches with {events} events and {bookmarks} bookmarks over {changes} changes"
        )?;
        for (check, count) in &self.found {
            writeln!(f, "{count} violations found by {check}")?;
        }
        for violation in self.violations.values().flatten() {
            writeln!(f, "{violation}")?;
        }
        Ok(())
    }
}

/// Collects violations and counts while the checks run.
#[derive(Debug, Default)]
pub struct Findings {
    violations: BTreeMap<Promise, Vec<Violation>>,
    found: BTreeMap<String, u64>,
    counts: Counts,
}

impl Findings {
    pub fn add(&mut self, violation: Violation) {
        let found = self.found.entry(violation.check.clone()).or_default();
        *found += 1;
        if usize::try_from(*found).is_ok_and(|found| found <= REPORTED_MAX) {
            self.violations.entry(violation.promise).or_default().push(violation);
        }
    }

    pub fn counts(&mut self) -> &mut Counts {
        &mut self.counts
    }

    pub fn unjudged(&mut self, why: &str) {
        *self.counts.unjudged.entry(why.to_owned()).or_default() += 1;
    }

    /// Counts the requests and the watches of the history, and completes the verdict.
    pub(super) fn verdict(mut self, history: &History, replay: &Replay) -> Verdict {
        let counts = &mut self.counts;
        for operation in &history.operations {
            counts.operations += 1;
            let writes = operation.request.writes();
            match &operation.outcome {
                Outcome::Refused { code, .. } => {
                    *counts.refused.entry(*code).or_default() += 1;
                    counts.expired += u64::from(*code == 410);
                }
                Outcome::Unknown { .. } => counts.unknown += u64::from(writes),
                Outcome::Object(_) | Outcome::Done { .. } | Outcome::Items { .. } => {
                    counts.acknowledged += 1;
                    counts.writes += u64::from(writes);
                    let latest = matches!(
                        operation.request,
                        Request::Get { freshness: Freshness::Latest, .. }
                            | Request::List { freshness: Freshness::Latest, .. }
                    );
                    counts.reads += u64::from(latest);
                }
            }
        }

        for stream in &history.streams {
            counts.streams += 1;
            for connection in &stream.connections {
                counts.connections += 1;
                match &connection.end {
                    End::Refused { code: 410, .. } => counts.expired += 1,
                    End::Refused { .. } | End::Broken(_) => counts.broken += 1,
                    End::Closed | End::Left => {}
                }
                for frame in &connection.frames {
                    match frame.line {
                        Line::Event { .. } => counts.events += 1,
                        Line::Bookmark { .. } => counts.bookmarks += 1,
                        Line::Error { code, .. } => counts.expired += u64::from(code == 410),
                    }
                }
            }
        }

        counts.changes = replay.changes();
        counts.transactions = replay.transactions().len() as u64;
        Verdict { violations: self.violations, found: self.found, counts: self.counts }
    }
}
