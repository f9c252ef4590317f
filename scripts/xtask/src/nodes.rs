//! Builds the root file system of the *test hosts*, the simulated machines on which tests run agents and kubelets.
//!
//! It is a small Debian with containerd and nginx, and the node programs of Kubernetes from conda-forge. The file
//! system is kept in the cache. Building it needs no root, and installs nothing on the system.

use std::path::PathBuf;

use anyhow::{Context, Result};
use quilt_build::cache;

use crate::{conda, debian};

/// The environment variable with the root of that file system.
pub(crate) const VARIABLE: &str = "QUILTD_NODE_PROGRAMS";

/// The Debian packages of the hosts. Their versions are not pinned, since Debian's archive keeps only the latest fix of
/// each.
const DEBIAN: &str = "base-files bash busybox-static containerd containernetworking-plugins coreutils curl dash \
    diffutils findutils grep gzip iproute2 jq libc-bin libstdc++6 mount nftables nginx openssl pebble procps prometheus \
    promtool restic rsyslog rsyslog-kubernetes runc sed tar tinyproxy-bin util-linux";

const CONDA: [&str; 6] = [
    "kubernetes-node==1.34.3",
    "kubernetes-client==1.34.3",
    "coredns==1.8.4",
    "seaweedfs==4.18",
    "kubernetes-helm==4.2.0",
    "traefik==3.7.1",
];

/// The programs that the hosts get from the packages in [`CONDA`].
const CONDA_PROGRAMS: [&str; 8] = ["kubelet", "kube-proxy", "kubeadm", "kubectl", "coredns", "weed", "helm", "traefik"];

/// Builds the file system unless the cache has it, and returns its root.
pub(crate) fn ensure() -> Result<PathBuf> {
    ensure_system("nodes", debian::RELEASE, "postgresql-17")
}

/// Builds the file system from a Debian `release` with `more` packages, unless the cache's `entry` has it. Returns its
/// root.
pub(crate) fn ensure_system(entry: &str, release: &str, more: &str) -> Result<PathBuf> {
    let dir = cache::dir()?.join(entry);
    let root = dir.join("root");
    let installed = dir.join("installed");
    let wanted = format!("{release} {DEBIAN} {more}{CONDA:?} {CONDA_PROGRAMS:?}");

    let _lock = cache::lock(entry)?;
    if std::fs::read_to_string(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(root);
    }

    eprintln!("   Installing the programs of test hosts into {}: about a minute, only once", dir.display());
    let packages: Vec<&str> = DEBIAN.split_whitespace().chain(more.split_whitespace()).collect();
    debian::fetch_system(release, &packages, &dir)?;

    let work = dir.join("conda");
    conda::install(&work, &CONDA)?;
    for name in ["mnt", "usr/local/bin"] {
        std::fs::create_dir_all(root.join(name)).with_context(|| format!("cannot create {name} in the hosts"))?;
    }
    for name in CONDA_PROGRAMS {
        std::fs::copy(work.join("prefix/bin").join(name), root.join("usr/local/bin").join(name))
            .with_context(|| format!("cannot copy {name} from its package"))?;
    }
    std::fs::remove_dir_all(&work).with_context(|| format!("cannot remove {}", work.display()))?;

    std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(root)
}
