//! `quilt-test-support`: what the tests of all crates share. `rng` has seeded random numbers, `debug` compares values
//! by their `Debug` output, `page` checks documentation that is generated from the code, `cpu_time` measures the
//! work of a thread, and `written` finds the end of a file's records.
#![forbid(unsafe_code)]

mod cpu_time;
mod debug;
pub mod page;
mod rng;
mod written;

pub use cpu_time::measure_cpu_time;
pub use debug::sort_debug;
pub use rng::Rng;
pub use written::measure_written_bytes;
