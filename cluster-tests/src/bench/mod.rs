//! The benchmarks.
//!
//! The basic one measures quiltd's key-value store side by side with etcd, as clients see both: three processes each,
//! on one host and one disk, with TLS everywhere and the same load from the same client code.
//!
//! Absolute times depend on the host, so the results are ratios and counts. A *slice* is a few seconds of load on one
//! *side*: quiltd, or the *peer* that it is compared with. A slice of each side, one right after the other, make a
//! *pair* ([`pairs`]), and a *row* of the result sums up one quantity over all pairs. The disk's sync time is measured
//! before each slice ([`probe`]). A pair of slices that write is discarded if its two sync times differ too much, and
//! the result says how many were. The load comes from a separate process ([`load`]) that also measures the servers'
//! resource usage ([`usage`]).
//!
//! [`run`] is the benchmark of the store. [`api`], [`quilt`], [`schedule`], [`upstream`], [`node`], [`tunnel`] and
//! [`churn`] are the other benchmarks.

pub mod api;
pub mod case;
pub mod churn;
pub mod client;
pub mod counts;
pub mod etcd;
pub mod fanout;
pub mod gap;
pub mod histogram;
pub mod load;
pub mod node;
pub mod objects;
pub mod options;
pub mod pairs;
pub mod probe;
pub mod quilt;
pub mod report;
pub mod run;
pub mod schedule;
pub mod servers;
pub mod slices;
pub mod soak;
pub mod syncs;
pub mod tunnel;
pub mod upstream;
pub mod usage;

#[allow(
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::nursery,
    unused_qualifications,
    elided_lifetimes_in_paths
)]
pub mod wire {
    /// The key-value service of quiltd.
    pub mod quilt {
        tonic::include_proto!("quilt.kv.v1");
    }
    /// The part of etcd's API that is used.
    pub mod etcd {
        tonic::include_proto!("etcdserverpb");
    }
}
