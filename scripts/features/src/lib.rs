//! This crate has no code. Its `Cargo.toml` names every external crate of the workspace, so that cargo builds each of
//! them with only one set of features for all tests.
#![forbid(unsafe_code)]
