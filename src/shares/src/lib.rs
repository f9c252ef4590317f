//! `quilt-shares`: divides the memory, threads and streams of a replica fairly among its tenants. The reasons for the
//! design are in `docs/decisions/0080-pools-and-the-gate.md`.
//!
//! Read [`Size`] first, which explains how a [`Pool`] is divided, and then [`allowance`], which bounds the work of one
//! request. The crate needs no async runtime and starts no thread, so every layer can use it.
#![forbid(unsafe_code)]

pub mod allowance;
mod holder;
mod pool;
mod spec;

pub use self::holder::Holder;
pub use self::pool::{Claim, Full, Pool, PoolUsage, Pools, Precedence, Shortage};
pub use self::spec::{PoolSpec, Size, Unit};
