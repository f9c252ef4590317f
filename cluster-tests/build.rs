//! Compiles the clients the benchmark speaks with: the operator's key-value service and etcd's, and the side of a
//! device plugin. No `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto/proto/kv.proto");
    println!("cargo:rerun-if-changed=proto");
    for (file, directory) in [("kv.proto", "../proto/proto"), ("etcd.proto", "proto")] {
        let files = protox::compile([file], [directory])?;
        tonic_prost_build::configure().bytes(".").build_server(false).compile_fds(files)?;
    }
    println!("cargo:rerun-if-changed=../src/agent/proto/device_plugin.proto");
    Ok(tonic_prost_build::configure().compile_fds(protox::compile(["device_plugin.proto"], ["../src/agent/proto"])?)?)
}
