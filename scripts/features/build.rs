//! A build script that does nothing. This crate exists to unify the features of the dependencies that it lists, and
//! without a build script, cargo would ignore its build dependencies.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
