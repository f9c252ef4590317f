//! `quilt-api`: the Kubernetes API and the Quilt API over HTTP, with authentication, authorization and limits.
//!
//! Each verb has one implementation for all kinds. What is special about a kind is data in `quilt-objects` or an entry
//! in `lifecycle`, never a branch in a verb. This crate knows nothing of openraft, RocksDB, controllers or the
//! scheduler: it only uses `quilt_raft::Replica`.
#![forbid(unsafe_code)]

mod access;
mod admission;
mod anonymous;
pub mod audit;
pub mod authn;
mod authz;
mod body;
pub mod bootstrap;
mod certificates;
mod cidr;
mod cluster_kinds;
mod commit;
mod compress;
pub mod context;
mod conversion;
mod descriptions;
pub mod directory;
mod documents;
pub mod endpoints;
mod field_manager;
mod followed_body;
mod health;
pub mod identity;
mod in_use;
mod index;
pub mod joining;
mod kubelet;
mod kubernetes;
mod leaf;
mod lifecycle;
pub mod limits;
mod metadata;
mod metrics_api;
pub mod negotiate;
mod node_lease;
mod object_write;
mod offload;
mod permission;
mod pod_location;
mod problem;
mod query;
pub mod quilt;
mod records;
mod refused_headers;
mod render;
mod request;
mod request_body;
mod reserved;
pub mod roster;
pub mod route;
pub mod seal;
mod selection;
pub mod server;
pub mod settings;
mod store;
mod streaming;
mod subnets;
mod subresources;
mod uids;
mod verbs;
mod webhook;

pub use certificates::{client_signing_request, pem};
pub use context::{Api, ApiOptions, RootKey, ServingCa};
pub use identity::{Identity, IdentityKind, PeerCertificate, Scope};
pub use kubernetes::{SUBRESOURCES, serves};
pub use leaf::AcceptedLeaf;
pub use request_body::{BodyError, BodyLimits};
pub use server::{Abandoned, HEADER_BYTES_MAX, Server};
pub use webhook::WebhookAllow;
