//! What the tests of all crates share: seeded random numbers, values to compare, and pages that are generated from the code.
#![forbid(unsafe_code)]

mod debug;
pub mod page;
mod rng;

pub use debug::sort_debug;
pub use rng::Rng;
