//! Compiles the definition of the key-value API, without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // rustc only notices changes of the files that were embedded before.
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
