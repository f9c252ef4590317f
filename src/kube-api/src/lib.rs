//! `quilt-kube-api`: the Kubernetes API over HTTP, and all that it shares with the Quilt API, this project's own REST
//! API.
//!
//! The crate knows nothing of openraft, RocksDB, controllers or the scheduler: it only uses `quilt_raft::Replica`.
//!
//! Each layer imports only those after it: `server`, [`history`], [`leader`], [`kubernetes`], [`mod@write`],
//! [`outbound`], [`control_plane`], [`access`], [`store`], [`gate`], [`http`].
//!
//! To learn the crate, follow a request: `server` accepts it, [`gate`] limits its memory and CPU time, [`access`]
//! authenticates and authorizes it, and [`kubernetes`] routes it to a verb. [`mod@write`] plans a change, and [`store`]
//! commits it. The other layers can be read when needed.
//!
//! Each verb has one implementation for all kinds. With few exceptions, what is special about a kind is data in
//! `quilt-objects` or an entry in [`write::lifecycle`], not a branch in a verb.
#![forbid(unsafe_code)]

pub mod access;
pub mod control_plane;
pub mod gate;
pub mod history;
pub mod http;
pub mod kubernetes;
pub mod leader;
pub mod outbound;
mod server;
pub mod store;
pub mod write;

// The items from which a server is assembled.
pub use self::access::authn::der::{client_signing_request, pem};
pub use self::access::identity::{Identity, IdentityKind, PeerCertificate, Scope};
pub use self::access::leaf::AcceptedLeaf;
pub use self::access::{audit, authn, identity, limits, settings};
pub use self::http::compress::accepts_gzip;
pub use self::http::connection::{ClientConnection, ReceivedAt};
pub use self::http::request_body::{BodyError, BodyLimits};
pub use self::http::{negotiate, route};
pub use self::kubernetes::context::{Api, ApiOptions};
pub use self::kubernetes::{SUBRESOURCES, serves};
pub use self::server::{Abandoned, HEADER_BYTES_MAX, Mount, Server};
pub use self::store::seal::RootKey;
pub use self::store::{directory, seal};
pub use self::write::ServingCa;
pub use self::write::api_only;
pub use self::write::bootstrap;
pub use crate::outbound::webhook::WebhookAllow;

/// The *pools* of this crate: resources that tenants share, such as memory or threads. The manual's table of pools is
/// generated from this list.
pub const POOLS: &[quilt_shares::PoolSpec] = &[
    gate::pools::REQUESTS,
    http::request_body::BODIES,
    limits::SEATS,
    gate::pools::MEMORY,
    gate::pools::WORKERS,
    gate::pools::QUICK_WORKERS,
    gate::pools::PAUSED,
    gate::pools::RESPONSES,
    gate::pools::WATCH_STATE,
    kubernetes::WATCH_EVENTS,
    store::candidates::LIST_CACHE,
    kubernetes::documents::DOCUMENTS,
    kubernetes::streaming::STREAMS,
    kubernetes::context::RESTORES,
    kubernetes::PROXIED,
    write::admission::reviews::REVIEWS,
    outbound::pools::WEBHOOK_CALLS,
    outbound::pools::API_PROBES,
    outbound::pools::QUICK_SCRAPES,
    outbound::pools::SLOW_SCRAPES,
    outbound::pools::NAME_LOOKUPS,
    outbound::pools::TUNNEL_STREAMS,
    authn::logins::CONSOLE_LOGINS,
];
