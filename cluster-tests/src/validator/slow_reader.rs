//! The watch check `SlowReader`: a slow reader, or one whose replica was away, gets every event in the end or an error.
//! It never waits forever.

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
