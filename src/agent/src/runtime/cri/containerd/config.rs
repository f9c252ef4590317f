//! Generates the configuration files of the agent's own containerd and of the CNI plugins.

use std::ffi::CString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use quilt_durable as durable;
use ring::digest::{SHA256, digest};
use rustix::mount::{MountFlags, UnmountFlags};
use serde_json::json;
use tracing::warn;

use super::{Paths, find_program, host, pause, quoted};

pub(super) const NETWORK: &str = "quilt";

/// The environment variables that containerd reads only at its start.
const VARIABLES: [&str; 8] =
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The properties of the host that containerd's configuration depends on.
#[derive(Debug)]
pub(super) struct HostFacts {
    snapshotter: &'static str,
    /// A hash of the size and modification time of containerd's program file, of the agent's network namespace, and of
    /// the values of [`VARIABLES`]. The hash is written into the configuration, so that containerd is restarted when
    /// one of them changes.
    environment: String,
}

impl HostFacts {
    pub(super) fn detect(paths: &Paths) -> Self {
        let snapshotter = match mount_overlay(&paths.data.join("probe")) {
            Ok(()) => "overlayfs",
            Err(error) => {
                warn!(
                    %error,
                    "the file system of the data directory cannot hold overlays, so each container gets a copy of its \
                     image: a --data-dir on ext4 or XFS starts them faster and needs less space"
                );
                "native"
            }
        };

        let program = find_program("containerd").and_then(|path| path.metadata().ok());
        let environment = format!(
            "{:?}",
            (
                program.map(|file| (file.len(), file.mtime())),
                std::fs::read_link("/proc/self/ns/net").ok(),
                VARIABLES.map(std::env::var_os)
            )
        );
        Self { snapshotter, environment: hex::encode(&digest(&SHA256, environment.as_bytes()).as_ref()[..8]) }
    }
}

/// Tries to mount an overlay in a new directory, and removes it.
fn mount_overlay(directory: &Path) -> std::io::Result<()> {
    let merged = directory.join("merged");
    let remove = || {
        let _not_mounted = rustix::mount::unmount(&merged, UnmountFlags::DETACH);
        durable::remove_dir(directory)
    };

    remove()?;
    for name in ["lower", "upper", "work", "merged"] {
        durable::private_directory(&directory.join(name))?;
    }

    let options = CString::new(format!("lowerdir={0}/lower,upperdir={0}/upper,workdir={0}/work", directory.display()))?;
    let mounted = rustix::mount::mount("overlay", &merged, "overlay", MountFlags::empty(), options.as_c_str());
    // A test write is needed, because on some file systems the kernel mounts the overlay read-only.
    let written = mounted.map_err(std::io::Error::from).and_then(|()| std::fs::write(merged.join("file"), ""));
    remove().and(written)
}

/// Whether the agent runs its own containerd, and that containerd uses the snapshotter `overlayfs`.
pub(crate) fn uses_overlays(paths: &Paths) -> bool {
    paths.socket_link().read_link().is_ok_and(|socket| socket == paths.socket())
        && std::fs::read_to_string(paths.config()).is_ok_and(|config| config.contains(r#"snapshotter = "overlayfs""#))
}

/// Returns containerd's `config.toml`. It is in version 2 of the format, which containerd 2 converts. One file suits
/// all releases of containerd, because each ignores the plugins that it does not have.
pub(super) fn containerd(paths: &Paths, facts: &HostFacts) -> String {
    let HostFacts { snapshotter, environment } = facts;
    let may_lower_oom_score = host::may_lower_oom_score();
    let uses_systemd = host::uses_systemd();
    let cni_directory = host::cni_directory().unwrap_or_default();

    let describe = |(name, program): (&str, Option<PathBuf>)| {
        let table = format!(r#"plugins."io.containerd.grpc.v1.cri".containerd.runtimes.{name}"#);
        let root = quoted(paths.runc());
        let program = program.map(|path| format!("BinaryName = {}\n", quoted(path))).unwrap_or_default();
        format!(
            "[{table}]\nruntime_type = \"io.containerd.runc.v2\"\n\n\
             [{table}.options]\nRoot = {root}\nSystemdCgroup = {uses_systemd}\n{program}\n"
        )
    };

    // Offer NVIDIA's wrapper of runc as a runtime, if it is installed. NVIDIA's device plugin only names the GPUs of a
    // container, and this wrapper adds them to the container.
    let nvidia = find_program("nvidia-container-runtime").map(|program| ("nvidia", Some(program)));
    let runtimes: String = [("runc", None)].into_iter().chain(nvidia).map(describe).collect();

    format!(
        r#"# quiltd agent replaces this file at its start. Environment: {environment}
version = 2
root = {root}
state = {state}
oom_score = {oom_score}
# These write to /opt, and load a kernel module.
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]

[grpc]
address = {socket}

[debug]
level = "warn"

# Its socket has the same path in every containerd.
[plugins."io.containerd.nri.v1.nri"]
disable = true

[plugins."io.containerd.cri.v1.images"]
use_local_image_pull = true

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = {restrict}
netns_mounts_under_state_dir = true
enable_unprivileged_ports = true
enable_unprivileged_icmp = {icmp}
disable_apparmor = {no_apparmor}
enable_cdi = true

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{cni_directory}"
conf_dir = {cni}

[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "{snapshotter}"

{runtimes}[plugins."io.containerd.grpc.v1.cri".registry]
config_path = {hosts}
"#,
        root = quoted(paths.root()),
        state = quoted(paths.state()),
        oom_score = if may_lower_oom_score { -999 } else { 0 },
        socket = quoted(paths.socket()),
        pause = pause::name(),
        restrict = !may_lower_oom_score,
        icmp = !host::is_in_user_namespace(),
        no_apparmor = find_program("apparmor_parser").is_none(),
        cni = quoted(paths.cni()),
        hosts = quoted(paths.registries()),
    )
}

/// Returns the CNI configuration: a routed veth pair for each pod, with an address of the node's subnet. It has
/// `cniVersion` 0.4.0, because releases of the CNI plugins before 1.0 know no later version of the CNI specification.
pub(super) fn cni(paths: &Paths, subnet: Ipv4Net, mtu: u32) -> String {
    let addresses = json!({
        "type": "host-local",
        "subnet": subnet.trunc().to_string(),
        "dataDir": paths.ipam().to_string_lossy(),
        "routes": [{"dst": "0.0.0.0/0"}],
    });
    let plugins = json!([{"type": "ptp", "mtu": mtu, "ipam": addresses}]);
    format!("{:#}\n", json!({"cniVersion": "0.4.0", "name": NETWORK, "plugins": plugins}))
}
