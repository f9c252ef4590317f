//! `quilt-test-support`: what the tests of all crates share. `rng` has seeded random numbers, `debug` compares values
//! by their `Debug` output, `page` checks documentation that is generated from the code, and `cpu_time` measures the
//! work of a thread.
#![forbid(unsafe_code)]

mod cpu_time;
mod debug;
pub mod page;
mod rng;

pub use cpu_time::measure_cpu_time;
pub use debug::sort_debug;
pub use rng::Rng;
