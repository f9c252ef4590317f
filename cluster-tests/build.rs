//! Generates the gRPC code of the benchmarks and tests. No `protoc` is needed.
//!
//! The benchmarks get clients for the key-value services of quiltd and etcd. The tests get the servers of a CSI driver,
//! and both the clients and the servers of the device plugin API.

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
