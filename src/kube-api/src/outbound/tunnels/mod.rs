//! The tunnels that agents have opened to the replicas, through which a replica reaches nodes that it cannot dial.
//!
//! ```text
//! replica 1 ── relay connection ──► replica 2 ◄── tunnel ── agent
//! ```
//!
//! A node has one tunnel, to any replica, and nothing stores to which. A replica that needs a stream asks all others at
//! once. Each waits a moment for the tunnel, so a request succeeds while the agent connects anew.
//!
//! - `keeper`: takes a new tunnel, and keeps it while it is of use.
//! - `relay`: the protocol between two replicas.

mod keeper;
mod relay;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quilt_raft::Replica;
use quilt_shares::{Holder, Pool};
use quilt_streams::tunnel::{Stream, Tunnel};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

pub use self::keeper::TunnelOwner;
use super::connect::Transport;
use super::pools::TUNNEL_STREAMS;

/// How long a replica waits for a tunnel that it does not have. An agent whose replica has ended needs less.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often it looks for the tunnel meanwhile.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a replica tries only its own tunnel to a node. The agent may have left that tunnel without closing it.
const OWN_HEAD_START: Duration = Duration::from_millis(250);

/// The node at the end of a tunnel, as its token has proved.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct NodeId {
    pub(super) cluster: String,
    pub(super) uid: String,
}

/// Why there is no stream to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoStream {
    #[error("its agent has no tunnel to a replica")]
    NoTunnel,
    #[error("its tenant has too many open connections to nodes: close some")]
    TooMany,
}

/// An open tunnel.
struct Entry {
    tunnel: Tunnel,
    /// The tenant that its streams count against. Each stream has a clone, so the count of references shows their number.
    holder: Arc<Holder>,
    /// Dropping this ends the tunnel.
    _listed: oneshot::Sender<()>,
}

/// The tunnels that end at this replica.
pub(crate) struct Tunnels {
    open: Mutex<HashMap<NodeId, Entry>>,
    streams: Arc<Pool>,
}

impl Tunnels {
    /// Creates the table, and lets the other replicas use its tunnels.
    pub(super) fn serve(replica: &Replica) -> Arc<Self> {
        let tunnels = Arc::new(Self { open: Mutex::default(), streams: replica.pools().open(TUNNEL_STREAMS) });

        if let Ok(runtime) = Handle::try_current() {
            let served = Arc::clone(&tunnels);
            replica.serve_relays(runtime, move |peer| relay::serve(Arc::clone(&served), peer));
        }
        tunnels
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let count = i64::try_from(self.open.lock().len()).unwrap_or(i64::MAX);
        registry.register("quiltd_tunnels", "Tunnels of agents that end at this replica", ConstGauge::new(count));
    }

    pub(super) fn ends_here(&self, node: &NodeId) -> bool {
        self.open.lock().contains_key(node)
    }

    /// Opens a stream to a node, through whichever replica has its tunnel. The caller limits the time.
    pub(super) async fn open_stream(&self, replica: &Replica, node: &NodeId) -> Result<Box<dyn Transport>, NoStream> {
        let mut attempts = FuturesUnordered::new();
        attempts.push(self.open_here(node).map_ok(into_transport).boxed());

        let head_start = self.ends_here(node).then_some(OWN_HEAD_START);
        for peer in replica.list_peers() {
            let attempt = async move {
                if let Some(head_start) = head_start {
                    sleep(head_start).await;
                }
                relay::request(replica, peer, node).await
            };
            attempts.push(attempt.map_ok(into_transport).boxed());
        }

        while let Some(attempt) = attempts.next().await {
            if !matches!(attempt, Err(NoStream::NoTunnel)) {
                return attempt;
            }
        }
        Err(NoStream::NoTunnel)
    }

    /// Opens a stream in a tunnel that ends at this replica, or that arrives soon.
    async fn open_here(&self, node: &NodeId) -> Result<Stream, NoStream> {
        let until = Instant::now() + ARRIVAL_TIMEOUT;

        while Instant::now() < until {
            let found = self.open.lock().get(node).map(|entry| (entry.tunnel.clone(), Arc::clone(&entry.holder)));
            if let Some((tunnel, holder)) = found {
                let claim = self.streams.try_take(&holder, 1).map_err(|_| NoStream::TooMany)?;
                match tunnel.open((claim, holder)).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => tracing::debug!(node = node.uid, %error, "a tunnel takes no stream"),
                }
            }
            sleep(ARRIVAL_INTERVAL).await;
        }

        Err(NoStream::NoTunnel)
    }
}

fn into_transport(stream: impl Transport) -> Box<dyn Transport> {
    Box::new(stream)
}
