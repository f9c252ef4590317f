//! Generates the code for the Container Runtime Interface and for device plugins, without needing `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let clients = protox::compile(["cri.proto", "containerd.proto"], ["proto"])?;
    tonic_prost_build::configure().build_server(false).compile_fds(clients)?;
    Ok(tonic_prost_build::configure().compile_fds(protox::compile(["device_plugin.proto"], ["proto"])?)?)
}
