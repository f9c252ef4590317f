//! Cooperates with systemd, so that the agent can stop its pods in order before the host shuts down.

use std::io;
use std::path::Path;

use procfs::{FromRead, ProcessCGroups};
use quilt_durable as durable;
use tokio::process::Command;

/// The drop-in directories that systemd reads for each container of containerd and of CRI-O.
const DROP_INS: [&str; 2] = ["/run/systemd/system/cri-containerd-.scope.d", "/run/systemd/system/crio-.scope.d"];

/// Whether the agent was stopped because the host shuts down.
pub(crate) async fn is_host_stopping() -> bool {
    let state = Command::new("systemctl").arg("is-system-running").output().await;
    state.is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
}

/// Orders the shutdown of the containers that start from now on. systemd stops them only after the agent's own unit,
/// and before D-Bus, without which runc hangs.
pub(crate) fn order_containers() -> io::Result<()> {
    let cgroups = ProcessCGroups::from_file("/proc/self/cgroup").map(|cgroups| cgroups.0).unwrap_or_default();
    let mut names = cgroups.iter().flat_map(|cgroup| cgroup.pathname.split('/'));
    let unit = names.rfind(|name| name.ends_with(".service"));
    let unit = unit.ok_or_else(|| io::Error::other("the agent is no service of systemd"))?;

    let drop_in = format!("[Unit]\nBefore={unit}\nAfter=dbus.service\n");
    for directory in DROP_INS.map(Path::new) {
        std::fs::create_dir_all(directory)?;
        durable::replace_unsynced(&directory.join(format!("{unit}.conf")), drop_in.as_bytes())?;
    }

    Ok(())
}
