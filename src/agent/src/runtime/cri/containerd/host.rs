//! Checks that the host has the programs, privileges and cgroups that containerd needs.

use std::path::Path;

use quilt_network::{Missing, find_program, is_program};
use rustix::fs::Access;
use rustix::thread::CapabilitySet;

use super::pause;

/// The directories of the CNI plugins: on Debian, in the plugins' own releases, and on Fedora, SUSE and Alpine.
const CNI_DIRECTORIES: [&str; 3] = ["/usr/lib/cni", "/opt/cni/bin", "/usr/libexec/cni"];
const CNI_PLUGINS: [&str; 3] = ["ptp", "host-local", "loopback"];
const CGROUPS: &str = "/sys/fs/cgroup";

/// Lists what the host lacks to run the agent's own containerd.
pub(crate) fn check_host() -> Vec<Missing> {
    let mut missing = Vec::from_iter(check_privileges());
    let mut lacks = |what: String, packages: &'static [&'static str]| {
        missing.push(Missing { what, cure: format!("install the package {}", packages.join(" ")), packages });
    };

    if let Some(name) = ["containerd", "containerd-shim-runc-v2"].into_iter().find(|name| find_program(name).is_none())
    {
        lacks(format!("{name} is not installed"), &["containerd"]);
    }
    if find_program("runc").is_none() {
        lacks("runc is not installed".to_owned(), &["runc"]);
    }
    if cni_directory().is_none() {
        let plugins = CNI_PLUGINS.join(", ");
        let directories = CNI_DIRECTORIES.join(", ");
        lacks(format!("the CNI plugins {plugins} are in none of {directories}"), &["containernetworking-plugins"]);
    }

    missing
}

fn check_privileges() -> Option<Missing> {
    let cgroups = Path::new(CGROUPS);
    let hierarchy = if has_cgroup_v2() { cgroups.to_owned() } else { cgroups.join("memory") };
    let read = |name| std::fs::read_to_string(cgroups.join(name)).unwrap_or_default();

    let (what, cure) = if pause::CODE.is_empty() {
        ("containers run only on x86-64 and arm64", "use --runtime process")
    } else if !rustix::process::geteuid().is_root() {
        ("containers need root", "run it with sudo")
    } else if !has_capability(CapabilitySet::SYS_ADMIN) {
        ("containers need the capability CAP_SYS_ADMIN", "run it on a host, or in a privileged container")
    } else if !hierarchy.exists() || (has_cgroup_v2() && !read("cgroup.controllers").contains("memory")) {
        ("/sys/fs/cgroup has no memory controller", "mount the cgroups, and boot with cgroup_enable=memory")
    } else if rustix::fs::access(&hierarchy, Access::WRITE_OK).is_err() {
        ("/sys/fs/cgroup is read-only", "run it on a host, or in a privileged container")
    } else if !read("cgroup.type").is_empty() && !read("cgroup.procs").is_empty() {
        // Only the machine's real root cgroup has no `cgroup.type`, and only it may have both processes and controllers
        // for its children. So this is the root cgroup of a container, whose processes have to move out of it.
        (
            "the root cgroup of this container has processes, so it cannot limit those of pods",
            "move them: mkdir /sys/fs/cgroup/init; xargs -n 1 < /sys/fs/cgroup/cgroup.procs > /sys/fs/cgroup/init/cgroup.procs",
        )
    } else {
        return None;
    };

    Some(Missing { what: what.to_owned(), cure: cure.to_owned(), packages: &[] })
}

pub(super) fn cni_directory() -> Option<&'static str> {
    let has_plugins = |directory: &&str| CNI_PLUGINS.iter().all(|name| is_program(&Path::new(directory).join(name)));
    CNI_DIRECTORIES.into_iter().find(has_plugins)
}

fn has_capability(capability: CapabilitySet) -> bool {
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(capability))
}

/// Whether the agent may protect a process from the OOM killer. That needs `CAP_SYS_RESOURCE`, which has no such effect
/// in a user namespace.
pub(super) fn may_lower_oom_score() -> bool {
    has_capability(CapabilitySet::SYS_RESOURCE) && !is_in_user_namespace()
}

pub(super) fn is_in_user_namespace() -> bool {
    std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.contains("4294967295"))
}

fn has_cgroup_v2() -> bool {
    Path::new(CGROUPS).join("cgroup.controllers").exists()
}

pub(super) fn runs_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Whether cgroups must be managed through systemd. With cgroup v2, systemd takes controllers away from cgroups that it
/// does not know.
pub(super) fn uses_systemd() -> bool {
    runs_systemd() && has_cgroup_v2()
}
