//! Generates the code for the Container Runtime Interface, device plugins and CSI drivers, without needing `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");

    let clients = protox::compile(["cri.proto", "containerd.proto"], ["proto"])?;
    tonic_prost_build::configure().build_server(false).compile_fds(clients)?;

    let storage = protox::compile(["csi.proto", "plugin_registration.proto"], ["proto"])?;
    tonic_prost_build::configure().build_server(false).btree_map(".").compile_fds(storage)?;

    Ok(tonic_prost_build::configure().compile_fds(protox::compile(["device_plugin.proto"], ["proto"])?)?)
}
