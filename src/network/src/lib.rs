//! `quilt-network`: the network of a node's Pods: routes, Services, policies and DNS.
//!
//! ```text
//! control plane ──► stored ──┬─► rules (pure) ──► nft          Services, masquerading, policies
//! Pods of the node ──►       ├─► host ──────────► netlink      links, routes to other nodes
//!                            ├─► wireguard                     encryption between nodes
//!                            ├─► reachability                  probes of the other nodes
//!                            ├─► health                        health checks of load balancers
//!                            └─► dns
//! ```
//!
//! The *agent*, quiltd's replacement for the kubelet, uses this crate. [`Node`] is its handle to the one task that
//! changes the host. The kernel carries the traffic of Pods and Services, so that traffic flows even while no agent
//! runs. The exception is WireGuard on a kernel that has none.
//!
//! Read `layout` (the node's fixed addresses) and `stored` (the input) first, then `node`, and then what it drives:
//! `rules`, `host`, `wireguard`, `reachability`, `dns` and `health`.
#![forbid(unsafe_code)]

pub mod dns;
mod health;
mod host;
mod layout;
mod node;
mod reachability;
mod rules;
mod stored;
mod wireguard;

pub use host::firewall::check as check_firewall;
pub use host::netlink::collect_dump;
pub use host::routes::list_routes_into;
pub use host::{Missing, check_host, find_program, is_program, remove_all, search_path};
pub use layout::{Layout, Settings};
pub use node::Node;
pub use stored::{HostPort, Stored};
