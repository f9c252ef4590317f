//! The cache that every replica keeps of a cluster: a few fields of each object that controllers act on, and indexes
//! over them.
//!
//! - `object.rs` has the cached form of one object, and `definition.rs` that of a `CustomResourceDefinition`.
//! - `cluster.rs` holds the objects of one cluster, and finds them by key, owner, node, label and kind.
//! - `label_index.rs` is its index of Pods by label.
//! - `tally.rs` keeps counts over many Pods up to date, so that a reconcile does not visit each Pod.
//! - `failures.rs` remembers failed Pods beyond their deletion, for back-offs.
//! - `markers.rs` names the finalizers, conditions and annotations that the cache has to recognize.

mod cluster;
pub mod definition;
pub(crate) mod failures;
mod label_index;
pub(crate) mod markers;
pub mod object;
pub(crate) mod tally;

pub use self::cluster::{Change, Cluster, Unresolvable};
