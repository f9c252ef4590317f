//! Watches of the key-value API: the events of the replica, filtered by a prefix and translated.

use std::pin::Pin;

use futures::Stream;
use futures::future::BoxFuture;
use quilt_proto::{EventKind, KeyPrefix, Revision};
use quilt_raft::{Batch, EventStream, Replica, WatchError};
use tonic::Status;

use super::keyspace;
use super::service::item;
use super::wire::watch_request::What;
use super::wire::{Event, KeyValue, WatchReply, event};

pub(super) type Replies = Pin<Box<dyn Stream<Item = Result<WatchReply, Status>> + Send>>;

struct Watch {
    events: EventStream,
    /// The prefix by which events are filtered. The event stream itself can only filter by complete parts of a stored
    /// key, such as its resource or its whole name.
    prefix: Option<String>,
    state: WatchPhase,
    contact_lost: BoxFuture<'static, ()>,
}

enum WatchPhase {
    /// The first reply, without events, is still to be sent.
    Opening,
    Open,
    Ended,
}

/// Watches changes after revision `after`.
pub(super) fn open(replica: &Replica, what: Option<What>, after: Revision) -> Result<Replies, Status> {
    let (range, prefix) = match what {
        Some(What::Key(key)) => (KeyPrefix::exact(&keyspace::key(&key)?), None),
        Some(What::Prefix(prefix)) => (keyspace::all(), Some(prefix).filter(|prefix| !prefix.is_empty())),
        None => return Err(Status::invalid_argument("key or prefix is required")),
    };

    let contact_lost = Box::pin(replica.contact_lost());
    let watch = Watch { events: replica.watch(range, after), prefix, state: WatchPhase::Opening, contact_lost };
    Ok(Box::pin(futures::stream::unfold(watch, |mut watch| async move {
        let reply = watch.next().await?;
        Some((reply, watch))
    })))
}

impl Watch {
    async fn next(&mut self) -> Option<Result<WatchReply, Status>> {
        match self.state {
            WatchPhase::Ended => return None,
            WatchPhase::Opening => {
                self.state = WatchPhase::Open;
                return Some(Ok(WatchReply { events: Vec::new(), revision: self.events.position().get() }));
            }
            WatchPhase::Open => {}
        }

        loop {
            let next = tokio::select! {
                next = self.events.next() => next.map_err(|error| watch_error(&error)),
                () = &mut self.contact_lost => Err(Status::unavailable("this replica has no contact with a majority")),
            };
            match next {
                Ok(batch) => {
                    let reply = self.reply(&batch);
                    if !reply.events.is_empty() {
                        return Some(Ok(reply));
                    }
                }
                Err(error) => {
                    self.state = WatchPhase::Ended;
                    return Some(Err(error));
                }
            }
        }
    }

    fn reply(&self, batch: &Batch) -> WatchReply {
        let wanted = batch.events.iter().filter(|event| {
            self.prefix.as_ref().is_none_or(|prefix| keyspace::name(&event.key).starts_with(prefix.as_str()))
        });
        WatchReply { events: wanted.map(|event| translate(event)).collect(), revision: batch.upto.get() }
    }
}

fn translate(event: &quilt_proto::Event) -> Event {
    let (kind, item) = match (&event.kind, &event.record) {
        (EventKind::Create | EventKind::Update, Some(record)) => (event::Kind::Put, item(&event.key, record)),
        _ => {
            let key = keyspace::name(&event.key).to_owned();
            (event::Kind::Delete, KeyValue { key, mod_revision: event.revision.get(), ..KeyValue::default() })
        }
    };
    Event { kind: kind.into(), item: Some(item) }
}

fn watch_error(error: &WatchError) -> Status {
    match error {
        WatchError::Compacted { .. } => Status::out_of_range(error.to_string()),
        WatchError::Storage(_) => Status::internal(error.to_string()),
        WatchError::Dropped | WatchError::Stopped => Status::unavailable(error.to_string()),
    }
}
