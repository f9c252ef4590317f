//! Runs a test of the `cri` runtime on a test host: a set of Linux namespaces with its own containerd. The test binary
//! starts itself again on that host. `cluster-tests/src/hosts/` describes test hosts. They need root.

use std::convert::Infallible;
use std::env::{current_exe, var_os};
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use http::{Request, Response};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::sha256;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster-tests/src/hosts/bin");
/// The environment variable that is set for the test binary on the test host.
const INSIDE: &str = "QUILTD_TEST_IS_ON_HOST";
const BUSYBOX: &str = "/usr/bin/busybox";
const MEDIA_TYPE: &str = "application/vnd.oci.image";
/// The IP address of the test host.
pub(super) const ADDRESS: &str = "192.168.0.1";

/// Returns whether this process runs on the test host.
pub(super) fn is_inside() -> bool {
    var_os(INSIDE).is_some()
}

/// Boots a test host, runs the test `MODULE::cri` on it, and removes the host.
pub(super) fn run(module: &str) {
    assert!(rustix::process::geteuid().is_root(), "this test runs containers in namespaces of its own: it needs root");
    let root = var_os("QUILTD_NODE_PROGRAMS");
    let root = root.expect("this test needs containerd: set QUILTD_NODE_PROGRAMS to what `cargo xtask nodes` prints");

    let script = |name: &str| {
        let mut command = Command::new("bash");
        command.arg(Path::new(SCRIPTS).join(name));
        command
    };

    let mut boot = script("boot-host");
    // Pass this test binary to the script, which installs it on the test host under the name `quiltd`.
    boot.arg("node-a").arg(root).arg(current_exe().expect("a path"));
    // The script gets its own process group, so that a signal to the test's group does not keep it from cleaning up.
    let mut host = boot.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn().expect("bash");
    let mut pid = String::new();
    BufReader::new(host.stdout.take().expect("piped")).read_line(&mut pid).expect("a line");

    let (_crate, module) = module.split_once("::").expect("a path");
    let commands = format!(
        "ip link add eth0 up type veth peer name switch; ip link set switch up
        ip address add {ADDRESS}/24 dev eth0; ip route add default via 192.168.0.254
        echo nameserver 192.168.0.254 > /etc/resolv.conf
        {INSIDE}=1 quiltd --exact {module}::cri --ignored --nocapture 2>&1 || find /var/lib/agent -name containerd.log -exec tail -n 30 {{}} +"
    );
    let ran = script("enter-host").args([pid.trim(), "bash", "-ec", &commands]).output();

    // `wait` first closes the standard input of the script, which then removes the host.
    let removed = host.wait().expect("it has run");

    assert!(!pid.is_empty(), "a test host does not boot: it needs namespaces, overlayfs and writable cgroups");
    let ran = ran.expect("bash");
    let output = String::from_utf8_lossy(&ran.stdout);
    let errors = String::from_utf8_lossy(&ran.stderr);
    assert!(output.contains("test result: ok. 1 passed"), "{output}{errors}");
    assert!(!output.contains(" panicked at "), "{output}");
    assert!(removed.success(), "the host was not removed");
}

/// Adapts the specification of a Pod, so that its containers see what processes of the host would see: the usual
/// programs, and the test's directory. Unless the Pod says otherwise, the containers share a PID namespace, so that
/// none of them is process 1, which ignores signals.
pub(super) fn adapt(spec: &mut Value, image: &str, directory: &Path) {
    spec["volumes"] = json!([{"name": "test", "hostPath": {"path": directory}}]);
    if spec["shareProcessNamespace"].is_null() {
        spec["shareProcessNamespace"] = json!(true);
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            container["image"] = json!(image);
            container["imagePullPolicy"] = json!("IfNotPresent");
            container["volumeMounts"] = json!([{"name": "test", "mountPath": directory}]);
        }
    }
}

/// Starts a registry that serves an image with the host's busybox, and returns the image's name.
pub(super) async fn serve_image() -> String {
    let describe = |kind: &str, blob: &Bytes| json!({"mediaType": format!("{MEDIA_TYPE}.{kind}"), "digest": digest(blob), "size": blob.len()});
    let layer = build_layer();
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config = json!({"architecture": architecture, "os": "linux", "config": {"Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [digest(&layer)]}});
    let config = Bytes::from(config.to_string());

    let manifest = json!({"schemaVersion": 2, "mediaType": format!("{MEDIA_TYPE}.manifest.v1+json"),
        "config": describe("config.v1+json", &config), "layers": [describe("layer.v1.tar", &layer)]});
    let manifest = Bytes::from(manifest.to_string());

    let blobs = [config, layer].map(|blob| (digest(&blob), blob));
    let service = service_fn(move |request: Request<Incoming>| {
        // Every request that does not name a blob gets the manifest.
        let found = blobs.iter().find(|(digest, _)| request.uri().path().ends_with(digest));
        let body = found.map_or(&manifest, |(_, blob)| blob).clone();

        let response = Response::builder().header("content-type", format!("{MEDIA_TYPE}.manifest.v1+json"));
        let response = response.body(Full::new(body));
        async { Ok::<_, Infallible>(response.expect("valid")) }
    });

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    format!("{address}/busybox:1")
}

fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", sha256(blob))
}

/// Returns a tar archive with busybox in `bin`, and a link for each of its programs.
fn build_layer() -> Bytes {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::copy(BUSYBOX, directory.path().join("busybox")).expect("the host has busybox");

    let programs = Command::new(BUSYBOX).arg("--list").output().expect("runs").stdout;
    for program in String::from_utf8_lossy(&programs).lines().filter(|program| *program != "busybox") {
        std::os::unix::fs::symlink("busybox", directory.path().join(program)).expect("a link");
    }

    let mut archive = tar::Builder::new(Vec::new());
    archive.follow_symlinks(false);
    archive.append_dir_all("bin", directory.path()).expect("in memory");
    archive.into_inner().expect("in memory").into()
}
