//! Compiles the clients the benchmark speaks with: the operator's key-value service and etcd's, and the sides of a
//! device plugin and a CSI driver. No `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto/proto/kv.proto");
    println!("cargo:rerun-if-changed=proto");
    for (file, directory) in [("kv.proto", "../proto/proto"), ("etcd.proto", "proto")] {
        let files = protox::compile([file], [directory])?;
        tonic_prost_build::configure().bytes(".").build_server(false).compile_fds(files)?;
    }
    println!("cargo:rerun-if-changed=../src/agent/proto");
    let storage = protox::compile(["csi.proto", "plugin_registration.proto"], ["../src/agent/proto"])?;
    tonic_prost_build::configure().build_client(false).btree_map(".").compile_fds(storage)?;
    Ok(tonic_prost_build::configure().compile_fds(protox::compile(["device_plugin.proto"], ["../src/agent/proto"])?)?)
}
