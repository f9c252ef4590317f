//! `quilt-test-support`: what the tests of all crates share. `rng` has seeded random numbers, `debug` compares values
//! by their `Debug` output, and `page` checks documentation that is generated from the code.
#![forbid(unsafe_code)]

mod debug;
pub mod page;
mod rng;

pub use debug::sort_debug;
pub use rng::Rng;
