//! No code: only the dependencies of this crate matter. See its `Cargo.toml`.
#![forbid(unsafe_code)]
