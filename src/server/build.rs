//! Compiles the definition of the key-value API, without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Rebuild when anything in `console`, whose files the crate embeds, changes. By itself, rustc notices only changes
    // of files that it has embedded before, and no new files.
    println!("cargo:rerun-if-changed=console");
    println!("cargo:rerun-if-changed=../../proto/proto/kv.proto");
    let files = protox::compile(["../../proto/proto/kv.proto"], ["../../proto/proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_client(false)
        .codec_path("crate::kv::codec::SmallCodec")
        .compile_fds(files)?;
    Ok(())
}
