//! The watch check `SlowReader`: by the end of a run, every watch must have reached the revision `Stream::awaited`,
//! even if its client reads slowly or its replica was down for a while.
//!
//! The test sets that revision from its last lists, and gives the watches time to catch up. If the client was not a
//! slow reader, the violation is reported under the name `Silent`.

use super::Observed;
use crate::history::{Reader, Stream};
use crate::oracle::{Findings, Promise, Violation};

pub(super) fn check(stream: &Stream, connections: &[Observed<'_>], findings: &mut Findings) {
    let Some(awaited) = stream.awaited else { return };
    let reached = connections.iter().map(|observed| observed.upto).max().unwrap_or(0);
    if reached >= awaited {
        return;
    }

    let last = connections.last();
    let through = last.map_or(0, |observed| observed.connection.replica);
    let check = if stream.reader == Reader::Slow { "SlowReader" } else { "Silent" };
    let last_connection = match last {
        Some(observed) => format!("{}, ended {:?}", observed.describe(), observed.connection.end),
        None => "none".to_owned(),
    };
    let explanation = format!(
        "watch {} ({:?}) came to revision {reached} and, given time, not to {awaited}; its last connection is {last_connection}",
        stream.id, stream.reader,
    );
    findings.add(Violation::new(Promise::G4, check, explanation).on(stream.id).through(through).at(awaited));
}
