//! The *keeper* is the parent process of a container, which stores the container's exit code. This file builds it as a
//! separate program, for the tests of this crate. In production it is a hidden command of `quiltd`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    quilt_agent::keeper::run(std::env::args_os().skip(1))
}
