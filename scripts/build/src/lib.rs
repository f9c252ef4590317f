//! Provides the RocksDB library to the build script of `quilt-storage` and to `xtask`, so that plain cargo and the
//! scripts link the same library. Begin with [`rocksdb`].
#![forbid(unsafe_code)]
#![allow(clippy::print_stderr, reason = "steps that take minutes report their progress")]

pub mod cache;
pub mod command;
pub mod memory;
pub mod package;
pub mod rocksdb;
pub mod target;
