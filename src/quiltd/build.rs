//! Compiles the definition of the key-value API, without `protoc`, and keeps the names of functions of release builds.

use std::env;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    keep_function_names();
    println!("cargo:rerun-if-changed=../../proto/proto/kv.proto");
    let files = protox::compile(["../../proto/proto/kv.proto"], ["../../proto/proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_client(false)
        .codec_path("crate::kv::codec::SmallCodec")
        .compile_fds(files)?;
    Ok(())
}

/// Release builds have no symbols. Their addresses in profiles and backtraces can be looked up in this map.
fn keep_function_names() {
    if env::var_os("PROFILE").is_some_and(|profile| profile == "release")
        && let Some(directory) = env::var_os("OUT_DIR")
    {
        println!("cargo:rustc-link-arg-bins=-Wl,-Map={}/quiltd.map", directory.display());
    }
}
