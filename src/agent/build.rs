//! Generates the client of the Container Runtime Interface, without needing `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["cri.proto"], ["proto"])?;
    Ok(tonic_prost_build::configure().build_server(false).compile_fds(files)?)
}
