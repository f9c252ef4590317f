//! [`Recorder`]: collects a [`History`], the record of all that clients saw, from the many tasks that send requests and
//! read watches.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use super::{
    Collection, Connection, End, Epoch, Frame, History, Line, Micros, Operation, OperationId, Outcome, Reader, Request,
    Revision, Selector, Start, Stream, Transaction,
};

/// Records one history. Clones write to the same history.
#[derive(Debug, Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    began: Instant,
    /// The id of the next operation.
    next: AtomicU64,
    history: Mutex<History>,
    /// Unfinished operations, with the outcome that they get if the run ends first.
    open: Mutex<std::collections::BTreeMap<OperationId, Operation>>,
}

/// An unfinished request. Dropping it records an unknown outcome.
#[derive(Debug)]
pub struct Pending {
    shared: Arc<Shared>,
    id: OperationId,
}

/// Records the connections and the lines of one watch.
#[derive(Debug, Clone)]
pub struct Recording {
    shared: Arc<Shared>,
    /// An index into [`History::streams`].
    stream: usize,
}

impl Recorder {
    /// Starts an empty history.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let history = History { seed, ..History::default() };
        Self {
            shared: Arc::new(Shared {
                began: Instant::now(),
                next: AtomicU64::new(0),
                history: Mutex::new(history),
                open: Mutex::default(),
            }),
        }
    }

    /// Adds a collection and returns its index.
    #[must_use]
    pub fn collection(&self, collection: Collection) -> u16 {
        let mut history = self.shared.history();
        history.collections.push(collection);
        u16::try_from(history.collections.len() - 1).expect("a run has a handful of collections")
    }

    /// Records the start of a request. Must be called before the request is sent.
    #[must_use]
    pub fn invoke(&self, client: u16, replica: u16, request: Request) -> Pending {
        let id = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let invoked = self.shared.now();
        let outcome = Outcome::Unknown { why: "the run ended before an answer".into() };
        let operation = Operation { id, client, replica, invoked, returned: invoked, request, outcome };

        self.shared.open().insert(id, operation);
        Pending { shared: Arc::clone(&self.shared), id }
    }

    /// Adds a watch to the history. Must be called before the watch is opened.
    #[must_use]
    pub fn stream(&self, collection: u16, selector: Option<Selector>, reader: Reader) -> Recording {
        let mut history = self.shared.history();
        let id = u32::try_from(history.streams.len()).expect("a run has some hundred watches");
        history.streams.push(Stream { id, collection, selector, reader, connections: Vec::new(), awaited: None });
        Recording { shared: Arc::clone(&self.shared), stream: id as usize }
    }

    /// Records that these changes were one transaction.
    pub fn transaction(&self, operation: OperationId, revisions: Vec<Revision>) {
        self.shared.history().transactions.push(Transaction { operation: Some(operation), revisions });
    }

    /// Records that an operator has recovered the control plane with a possible loss of writes (a new epoch), no
    /// earlier than `begun`.
    pub fn epoch(&self, begun: Instant, revision: Revision) {
        let begun = begun.saturating_duration_since(self.shared.began);
        let begun = u64::try_from(begun.as_micros()).unwrap_or(u64::MAX);
        self.shared.history().epochs.push(Epoch { begun, revision });
    }

    /// Adds the remark `what` to the history. It replaces an earlier remark on the topic `about`.
    pub fn note(&self, about: &str, what: String) {
        self.shared.history().notes.insert(about.to_owned(), what);
    }

    #[must_use]
    pub fn now(&self) -> Micros {
        self.shared.now()
    }

    /// Returns the number of requests that have begun.
    #[must_use]
    pub fn begun(&self) -> u64 {
        self.shared.next.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that have begun and not ended.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.shared.open().len()
    }

    /// Returns a copy of the history so far, with an unknown outcome for the unfinished requests.
    #[must_use]
    pub fn snapshot(&self) -> History {
        let open = self.shared.open().clone();
        let mut history = self.shared.history().clone();
        let now = self.shared.now();

        // A request that has ended between the two copies is in both. The sort is stable, so its real outcome is kept.
        history.operations.extend(open.into_values().map(|operation| Operation { returned: now, ..operation }));
        history.operations.sort_by_key(|operation| operation.id);
        history.operations.dedup_by_key(|operation| operation.id);
        history
    }

    /// Ends the history. Unfinished requests get an unknown outcome. Nothing may be recorded afterwards.
    #[must_use]
    pub fn finish(&self) -> History {
        let now = self.shared.now();
        let open = std::mem::take(&mut *self.shared.open());
        let mut history = std::mem::take(&mut *self.shared.history());

        history.operations.extend(open.into_values().map(|operation| Operation { returned: now, ..operation }));
        history.operations.sort_by_key(|operation| operation.id);
        history
    }
}

impl Shared {
    fn now(&self) -> Micros {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) -> std::sync::MutexGuard<'_, std::collections::BTreeMap<OperationId, Operation>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pending {
    /// Returns the operation's index in the history.
    #[must_use]
    pub fn id(&self) -> OperationId {
        self.id
    }

    /// Records the outcome of the request.
    pub fn returned(self, outcome: Outcome) -> OperationId {
        self.end(outcome);
        self.id
    }

    /// Moves the operation into the history. Only the first call has an effect.
    fn end(&self, outcome: Outcome) {
        let returned = self.shared.now();
        let operation = self.shared.open().remove(&self.id);
        if let Some(operation) = operation {
            self.shared.history().operations.push(Operation { returned, outcome, ..operation });
        }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.end(Outcome::Unknown { why: "the client gave up".into() });
    }
}

impl Recording {
    /// Records the start of a connection. Must be called before the connection is made.
    pub fn connect(&self, replica: u16, start: Start) {
        let opened = self.shared.now();
        self.update_stream(|stream| {
            let connection =
                Connection { replica, opened, start, frames: Vec::new(), end: End::Left, ended: Micros::MAX };
            stream.connections.push(connection);
        });
    }

    /// Records a line that the present connection has delivered.
    pub fn line(&self, line: Line) {
        let at = self.shared.now();
        self.update_stream(|stream| {
            if let Some(connection) = stream.connections.last_mut() {
                connection.frames.push(Frame { at, line });
            }
        });
    }

    /// Records how the present connection has ended.
    pub fn end(&self, end: End) {
        let now = self.shared.now();
        self.update_stream(|stream| {
            if let Some(connection) = stream.connections.last_mut() {
                connection.end = end;
                connection.ended = now;
            }
        });
    }

    /// Records that the client closes the connection, if it has not ended before.
    pub fn leave(&self) {
        let now = self.shared.now();
        self.update_stream(|stream| {
            if let Some(connection) = stream.connections.last_mut().filter(|last| last.ended == Micros::MAX) {
                connection.ended = now;
            }
        });
    }

    /// Sets the revision that the watch must reach before the end of the run.
    pub fn awaits(&self, revision: Revision) {
        self.update_stream(|stream| stream.awaited = Some(revision));
    }

    fn update_stream(&self, change: impl FnOnce(&mut Stream)) {
        // Once the history is finished, the stream is gone and the change is dropped.
        if let Some(stream) = self.shared.history().streams.get_mut(self.stream) {
            change(stream);
        }
    }
}
