//! [`Live`]: passes the output of a container to attached clients as it is written.
//!
//! Each client gets all of the output. So the container waits for the slowest client, as with other runtimes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::logs::write::Stream;

/// How many reads of the output may be waiting for clients.
const UNSENT_READS_MAX: usize = 32;

/// A permit for the data of one read. It is released when every client has received that data.
pub(super) type Room = Option<Arc<OwnedSemaphorePermit>>;
/// A client's queue of output. The permits of its parts limit its length.
pub(super) type LiveOutput = mpsc::UnboundedReceiver<OutputPart>;

#[derive(Debug, Clone)]
pub(super) struct OutputPart {
    pub(super) stream: Stream,
    pub(super) bytes: Bytes,
    _room: Room,
}

#[derive(Debug)]
pub(super) struct Live {
    /// The queue of each client. `None` after the end of the output.
    clients: Mutex<Option<Vec<mpsc::UnboundedSender<OutputPart>>>>,
    room: Arc<Semaphore>,
}

impl Live {
    pub(super) fn new() -> Self {
        Self { clients: Mutex::new(Some(Vec::new())), room: Arc::new(Semaphore::new(UNSENT_READS_MAX)) }
    }

    /// Adds a client, which gets the output from now on.
    pub(super) fn subscribe(&self) -> LiveOutput {
        let (sender, receiver) = mpsc::unbounded_channel();
        if let Some(clients) = &mut *self.clients() {
            clients.retain(|client| !client.is_closed());
            clients.push(sender);
        }
        receiver
    }

    /// Returns the permit for the next read. Waits while clients are too far behind.
    pub(super) async fn reserve(&self) -> Room {
        Arc::clone(&self.room).acquire_owned().await.ok().map(Arc::new)
    }

    pub(super) fn send(&self, stream: Stream, bytes: &[u8], room: &Room) {
        if let Some(clients) = self.clients().as_mut().filter(|clients| !clients.is_empty()) {
            let part = OutputPart { stream, bytes: Bytes::copy_from_slice(bytes), _room: room.clone() };
            clients.retain(|client| client.send(part.clone()).is_ok());
        }
    }

    pub(super) fn end(&self) {
        *self.clients() = None;
    }

    fn clients(&self) -> MutexGuard<'_, Option<Vec<mpsc::UnboundedSender<OutputPart>>>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
