//! Tests of a replica as other crates use it: alone in memory, and as a whole control plane on disk, over real loopback
//! connections with TLS. They are one binary, because each binary links RocksDB and openraft again.
#![allow(clippy::disallowed_methods)]

#[path = "../../src/transport/authority.rs"]
mod authority;
mod cluster;
mod damage;
mod feature_level;
mod full_disk;
mod harness;
mod identity;
mod interrupted_snapshot;
mod membership;
mod memory;
mod pending_view;
mod reverted;
mod slow_disk;
mod throttled_log;
mod traffic;
mod watches;

// The module `authority` expects these in its parent module.
use quilt_raft::{PeerIdentity, peer_name};
