//! The *pause* image: its only process holds the namespaces of a pod.
//!
//! CRI cannot import images, so the agent builds this image in memory and serves it as a registry on the loopback
//! interface. containerd pulls it by its digest, and pulls it again if it was removed.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use http::{Response, StatusCode, header};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use crate::error::AgentError;
use crate::runtime::cri::images::oci::{Image, Layer};

/// The host name of the registry, which never resolves in DNS. containerd finds the loopback address and the port in
/// the registry's `hosts.toml`. The port changes with each start of the agent.
pub(crate) const REGISTRY: &str = "quilt.invalid";
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

const IS_ARM: bool = cfg!(target_arch = "aarch64");

/// The machine code of the pause program. It ignores SIGCHLD, so that the kernel reaps the orphans of a shared PID
/// namespace. It exits at SIGINT or SIGTERM: process 1 does not get these signals by default, and a host that shuts
/// down would wait for it.
pub(super) const CODE: &[&[u8]] = if cfg!(target_arch = "x86_64") {
    &[
        b"\x6a\x00\x6a\x00\x6a\x00\x6a\x01", // push a sigaction with SIG_IGN
        b"\x48\x89\xe6",                     // mov rsi, rsp
        b"\xbf\x11\x00\x00\x00",             // mov edi, SIGCHLD
        b"\x31\xd2",                         // xor edx, edx
        b"\x41\xba\x08\x00\x00\x00",         // mov r10d, 8
        b"\xb8\x0d\x00\x00\x00\x0f\x05",     // rt_sigaction
        b"\x68\x02\x40\x00\x00\x48\x89\xe6", // push the set of SIGINT and SIGTERM; mov rsi, rsp
        b"\x31\xff",                         // xor edi, edi: SIG_BLOCK
        b"\xb8\x0e\x00\x00\x00\x0f\x05",     // rt_sigprocmask
        b"\x48\x89\xe7\x31\xf6",             // mov rdi, rsp; xor esi, esi
        b"\xb8\x80\x00\x00\x00\x0f\x05",     // rt_sigtimedwait, without a timeout
        b"\x85\xc0\x78\xf5",                 // again if it was interrupted
        b"\x31\xff",                         // xor edi, edi
        b"\xb8\x3c\x00\x00\x00\x0f\x05",     // exit
    ]
} else if IS_ARM {
    &[
        b"\x20\x00\x80\xd2",                 // mov x0, SIG_IGN
        b"\xff\x7f\xbf\xa9\xe0\x7f\xbf\xa9", // push a sigaction with it
        b"\xe1\x03\x00\x91",                 // mov x1, sp
        b"\x20\x02\x80\xd2",                 // mov x0, SIGCHLD
        b"\x02\x00\x80\xd2",                 // mov x2, 0
        b"\x03\x01\x80\xd2",                 // mov x3, 8
        b"\xc8\x10\x80\xd2\x01\x00\x00\xd4", // rt_sigaction
        b"\x40\x00\x88\xd2\xe0\x03\x00\xf9", // store the set of SIGINT and SIGTERM at sp
        b"\x00\x00\x80\xd2",                 // mov x0, SIG_BLOCK
        b"\xe8\x10\x80\xd2\x01\x00\x00\xd4", // rt_sigprocmask
        b"\x01\x00\x80\xd2\xe0\x03\x00\x91", // mov x1, 0; mov x0, sp
        b"\x28\x11\x80\xd2\x01\x00\x00\xd4", // rt_sigtimedwait, without a timeout
        b"\xa0\xff\xff\xb7",                 // to mov x0, sp if it was interrupted
        b"\x00\x00\x80\xd2",                 // mov x0, 0
        b"\xa8\x0b\x80\xd2\x01\x00\x00\xd4", // exit
    ]
} else {
    &[]
};

static IMAGE: LazyLock<Image> = LazyLock::new(|| {
    let mut layer = Layer::new();
    let config = json!({"Entrypoint": ["/pause"], "User": "65535:65535"});
    let added = layer.add_file("pause", 0o755, &program());
    added.and_then(|()| Image::new(layer, &config)).expect("it is written to memory")
});

/// Builds the pause program as a static ELF file with one segment.
fn program() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;

    let code = CODE.concat();
    let size = HEADERS + code.len() as u64;
    let machine = if IS_ARM { 183 } else { 62 };

    // The fields of the ELF header and of the program header, each as a value and its size in bytes.
    let file = [(2, 2), (machine, 2), (1, 4), (BASE + HEADERS, 8), (64, 8), (0, 8), (0, 4), (64, 2), (56, 2), (1, 8)];
    let segment = [(1, 4), (5, 4), (0, 8), (BASE, 8), (BASE, 8), (size, 8), (size, 8), (0x1_0000, 8)];

    let fields = file.into_iter().chain(segment).flat_map(|(value, size)| value.to_le_bytes().into_iter().take(size));
    b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".iter().copied().chain(fields).chain(code).collect()
}

pub(super) fn name() -> String {
    format!("{REGISTRY}/pause@{}", IMAGE.manifest.digest)
}

/// Opens the registry. Returns its address, and the future that serves it.
pub(super) async fn bind() -> Result<(SocketAddr, impl Future<Output = ()>), AgentError> {
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let failed = |source| AgentError::Listen { address: any_port, source };
    let listener = TcpListener::bind(any_port).await.map_err(failed)?;
    Ok((listener.local_addr().map_err(failed)?, serve(listener)))
}

async fn serve(listener: TcpListener) {
    loop {
        let Ok((stream, _client)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        let service = service_fn(|request| std::future::ready(Ok::<_, Infallible>(respond(request.uri().path()))));
        tokio::spawn(timeout(
            CONNECTION_TIMEOUT,
            http1::Builder::new().serve_connection(TokioIo::new(stream), service),
        ));
    }
}

/// Answers a request for a manifest or a blob. The path of either ends with its digest.
fn respond(path: &str) -> Response<Full<&'static [u8]>> {
    let response = match LazyLock::force(&IMAGE).blobs().into_iter().find(|blob| path.ends_with(&blob.digest)) {
        Some(blob) => Response::builder()
            .header(header::CONTENT_TYPE, blob.media_type)
            .header(header::CONTENT_LENGTH, blob.content.len())
            .body(Full::new(blob.content.as_slice())),
        None => Response::builder().status(StatusCode::NOT_FOUND).body(Full::default()),
    };
    response.expect("the headers are valid")
}
