//! [`Live`]: the output of a container as it is written, for attached clients.
//!
//! Each client gets all of it. So the container waits for the slowest one, as with other runtimes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::logs::write::Stream;

/// Reads of the output that may wait for clients.
const UNSENT_READS_MAX: usize = 32;

/// Room for the parts of one read, until every client has got them.
pub(super) type Room = Option<Arc<OwnedSemaphorePermit>>;
/// Limited by the room of its parts.
pub(super) type LiveOutput = mpsc::UnboundedReceiver<OutputPart>;

#[derive(Debug, Clone)]
pub(super) struct OutputPart {
    pub(super) stream: Stream,
    pub(super) bytes: Bytes,
    _room: Room,
}

#[derive(Debug)]
pub(super) struct Live {
    /// `None` after the end of the output.
    clients: Mutex<Option<Vec<mpsc::UnboundedSender<OutputPart>>>>,
    room: Arc<Semaphore>,
}

impl Live {
    pub(super) fn new() -> Self {
        Self { clients: Mutex::new(Some(Vec::new())), room: Arc::new(Semaphore::new(UNSENT_READS_MAX)) }
    }

    /// The output from now on.
    pub(super) fn subscribe(&self) -> LiveOutput {
        let (sender, receiver) = mpsc::unbounded_channel();
        if let Some(clients) = &mut *self.clients() {
            clients.retain(|client| !client.is_closed());
            clients.push(sender);
        }
        receiver
    }

    /// Waits for clients that are behind.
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
