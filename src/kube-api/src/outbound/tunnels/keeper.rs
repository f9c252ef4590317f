//! Takes the tunnel of an authenticated node, and keeps it until it ends, is replaced, or is of no more use.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::Response;
use http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use quilt_raft::{ReadError, Replica};
use quilt_shares::Holder;
use quilt_streams::tunnel::{PROTOCOL, Tunnel};
use quilt_streams::websocket;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{Entry, NodeId, Tunnels};
use crate::access::authn::{Digest, token};
use crate::http::problem::Problem;
use crate::outbound::Outbound;
use crate::store::NODES;

/// How long the node may take to receive the response that upgrades its connection.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a tunnel's node is looked up. New streams need the Node anyway, so this only frees the connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The same interval on a replica that has no contact to a majority.
const CUT_OFF_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const UPGRADE_HINT: &str = "a reverse proxy must use HTTP/1.1, and pass on the headers Connection and Upgrade";

/// A node that asks for a tunnel, and the token that has authenticated it.
#[derive(Debug)]
pub struct TunnelOwner {
    pub cluster: String,
    pub name: String,
    pub uid: String,
    pub token: Digest,
}

impl TunnelOwner {
    /// Whether the node and its token still exist.
    fn exists(&self, replica: &Replica) -> Result<bool, ReadError> {
        let view = replica.own_view();
        let has_token = token::node_token(&view, &self.cluster, &self.token)?.is_some();
        let node = NODES.get(&view, &self.cluster, "", &self.name)?;
        Ok(has_token && node.is_some_and(|node| node.uid() == self.uid))
    }
}

impl Outbound {
    /// Answers a node's request for a tunnel. After the response, a task keeps the tunnel.
    pub(crate) fn accept_tunnel(&self, owner: TunnelOwner, parts: &Parts) -> Result<Response<Body>, Problem> {
        let upgrade = parts.extensions.get::<OnUpgrade>().filter(|_| websocket::is_requested(&parts.headers));
        let answer = websocket::handshake(&parts.method, &parts.headers, &[PROTOCOL]).ok();
        let Some((upgrade, answer)) = upgrade.cloned().zip(answer) else {
            let message = format!("a tunnel is a WebSocket with the subprotocol {PROTOCOL}, and this request is none");
            return Err(Problem::bad_request(message).hint(UPGRADE_HINT));
        };

        let replica = self.store.replica.clone();
        if !replica.has_contact() {
            return Err(Problem::unavailable("this replica has no contact to the others, and cannot relay for them"));
        }

        let holder = Arc::new(replica.find_holder(&owner.cluster));
        tokio::spawn(keep(Arc::clone(&self.tunnels), replica, owner, holder, upgrade));
        Ok(answer.map(Body::new))
    }
}

async fn keep(tunnels: Arc<Tunnels>, replica: Replica, owner: TunnelOwner, holder: Arc<Holder>, upgrade: OnUpgrade) {
    let Ok(Ok(connection)) = timeout(UPGRADE_TIMEOUT, upgrade).await else { return };
    let (tunnel, carry) = Tunnel::accept(TokioIo::new(connection));

    // A node has at most one tunnel to a replica: the new one replaces the old one.
    let node = NodeId { cluster: owner.cluster.clone(), uid: owner.uid.clone() };
    let (listed, replaced) = oneshot::channel();
    tunnels.open.lock().insert(node.clone(), Entry { tunnel, holder: Arc::clone(&holder), _listed: listed });

    tokio::select! {
        ended = carry => tracing::debug!(cluster = owner.cluster, node = owner.name, ?ended, "a tunnel has ended"),
        _replaced = replaced => {}
        () = wait_until_useless(&replica, &owner, &holder) => {}
    }

    let mut open = tunnels.open.lock();
    if open.get(&node).is_some_and(|entry| Arc::ptr_eq(&entry.holder, &holder)) {
        open.remove(&node);
    }
}

/// Completes when the node was removed. Also completes when the replica is cut off from the others and the tunnel has no
/// streams, so that the agent opens one to a replica that can relay.
async fn wait_until_useless(replica: &Replica, owner: &TunnelOwner, holder: &Arc<Holder>) {
    /// The references of the tunnel's task and of its entry.
    const REFERENCES_WITHOUT_STREAMS: usize = 2;

    loop {
        if timeout(CHECK_INTERVAL, replica.contact_lost()).await.is_ok() {
            sleep(CUT_OFF_CHECK_INTERVAL).await;
        }

        let is_idle = Arc::strong_count(holder) <= REFERENCES_WITHOUT_STREAMS;
        let is_removed = matches!(owner.exists(replica), Ok(false) | Err(ReadError::Dropped));
        if is_removed || is_idle && !replica.has_contact() {
            return;
        }
    }
}
