//! `quilt-raft` on a modelled host, with planted bugs that the simulation must catch (docs/decisions/0022).
//!
//! The build script copies the sources of `raft/` and plants the bugs of [`MUTANTS`] in the copy. At run time at most
//! one of them is switched on. Edit the originals: a compiler error in `out/raft/…` is one in `raft/src/…`, at the same
//! line.
#![forbid(unsafe_code)]
#![allow(clippy::if_same_then_else, reason = "several mutants may make the same change")]

mod mutants;
mod switch;

pub use mutants::{MUTANTS, Mutant};
pub use switch::switch_on;

include!(concat!(env!("OUT_DIR"), "/raft/lib.rs"));
