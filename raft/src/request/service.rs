//! [`Services`]: named request handlers that keep their state in the leader's memory. Any replica accepts a request,
//! but only the current leader answers it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::type_config::TypeConfigExt;
use parking_lot::RwLock;

use crate::base::error::AskError;
use crate::base::host::watch;
use crate::base::peer::ask_reply;
use crate::base::types::TypeConfig;
use crate::election::leadership::Leadership;
use crate::request::destination::{Destination, unless_changed};
use crate::transport::Peers;

/// Answers one request of a service.
pub type Handler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// Maximum size of a request or answer: the limit of a peer message, less room for framing.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Pause before the leader is asked again, unless another one is elected sooner.
const RETRY_AFTER: Duration = Duration::from_millis(25);

pub(crate) struct Services {
    id: u64,
    handlers: RwLock<HashMap<&'static str, Handler>>,
    leadership: watch::Receiver<Leadership>,
    destination: watch::Receiver<Destination>,
    peers: Arc<Peers>,
}

/// Result of asking the local services.
pub(crate) enum Served {
    Body(Bytes),
    Failed(String),
    NotLeader,
    Unknown,
}

impl Services {
    pub(crate) fn new(
        id: u64,
        leadership: watch::Receiver<Leadership>,
        destination: watch::Receiver<Destination>,
        peers: Arc<Peers>,
    ) -> Self {
        Self { id, handlers: RwLock::default(), leadership, destination, peers }
    }

    pub(crate) fn register(&self, service: &'static str, handler: Handler) {
        self.handlers.write().insert(service, handler);
    }

    /// Removes all handlers, to break reference cycles: most handlers hold the replica.
    pub(crate) fn clear(&self) {
        let ended = std::mem::take(&mut *self.handlers.write());
        // The handlers are dropped outside the lock, since dropping a handler may also drop everything that only it
        // still refers to.
        drop(ended);
    }

    /// Answers a request here, if this replica leads both before and after the handler runs.
    pub(crate) async fn serve(&self, service: &str, body: Bytes) -> Served {
        let held = self.leadership.borrow().held();
        if held.is_none() {
            return Served::NotLeader;
        }

        let handler = self.handlers.read().get(service).cloned();
        let Some(handler) = handler else { return Served::Unknown };
        let result = handler(body).await;

        // Discard the answer if the leadership has ended meanwhile. `ADMIN_SERVICE` is exempt: a change to the control
        // plane is valid even if it ended this leadership, as a leadership transfer does.
        if self.leadership.borrow().held() != held && service != ADMIN_SERVICE {
            return Served::NotLeader;
        }

        match result {
            Ok(body) => Served::Body(body),
            Err(text) => Served::Failed(text),
        }
    }

    /// Asks the leader, and retries until a leader answers or the deadline has passed.
    pub(crate) async fn ask(&self, service: &str, body: Bytes, deadline: Duration) -> Result<Bytes, AskError> {
        if body.len() > MESSAGE_BYTES_MAX {
            return Err(AskError::TooLarge { bytes: body.len(), limit: MESSAGE_BYTES_MAX });
        }

        let leader = self.destination.borrow().leader;
        let deadline = leader.map_or(deadline, |leader| self.peers.link(leader).extend_timeout(deadline));
        let asking = async {
            let mut destination = self.destination.clone();
            loop {
                let leader = destination.borrow_and_update().leader;
                let served = match leader {
                    Some(leader) if leader == self.id => self.serve(service, body.clone()).await,
                    Some(leader) => self.ask_peer(leader, service, body.clone(), deadline).await,
                    None => Served::NotLeader,
                };
                match served {
                    Served::Body(body) => return Ok(body),
                    Served::Failed(text) => return Err(AskError::Failed(text)),
                    Served::Unknown => return Err(AskError::Unknown(service.to_owned())),
                    Served::NotLeader => {
                        unless_changed(&mut destination, TypeConfig::sleep(RETRY_AFTER)).await;
                    }
                }
            }
        };

        TypeConfig::timeout(deadline, asking).await.unwrap_or(Err(AskError::NoLeader))
    }

    async fn ask_peer(&self, leader: u64, service: &str, body: Bytes, deadline: Duration) -> Served {
        match self.peers.ask(leader, service, body, deadline).await {
            Ok(ask_reply::Result::Body(body)) => Served::Body(body),
            Ok(ask_reply::Result::Failed(text)) => Served::Failed(text),
            Ok(ask_reply::Result::UnknownService(_)) => Served::Unknown,
            Ok(ask_reply::Result::NotLeader(_)) => Served::NotLeader,
            Err(error) => {
                tracing::debug!(%error, leader, service, "asking the leader failed");
                Served::NotLeader
            }
        }
    }
}

/// Name of the leader's service for changes to the control plane itself.
pub(crate) const ADMIN_SERVICE: &str = "internal/admin";
