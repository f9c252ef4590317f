//! What `quiltd setup` checks before it changes a host.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use super::service::run;
use crate::config::Settings;
use crate::exit::{Failure, hinted};
use crate::output;

/// With less, the log and the reserve leave little room for objects.
const DISK_BYTES_MIN: u64 = 2 << 30;

/// Checks all addresses that the settings listen on.
pub(super) fn check_ports(settings: &Settings) -> anyhow::Result<()> {
    let mut keys = settings.all.iter().map(|setting| setting.key()).filter(|key| key.ends_with("listen"));
    keys.try_for_each(|key| settings.value(key).map_or(Ok(()), |address| check_port(key, address.parse()?)))
}

pub(super) fn check_port(key: &str, address: SocketAddr) -> anyhow::Result<()> {
    TcpListener::bind(address).map(drop).map_err(|error| {
        let hint = format!("choose another --{key}, or see what has the port: ss -ltnp sport = {}", address.port());
        hinted(Failure::Refused(format!("cannot listen on {address}: {error}")), hint)
    })
}

pub(super) fn check_disk(data_dir: &Path) {
    let Some(disk) = data_dir.ancestors().find_map(|path| rustix::fs::statvfs(path).ok()) else { return };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if free < DISK_BYTES_MIN {
        let (path, mib) = (data_dir.display(), free >> 20);
        output::note(&format!("warning: {path} has {mib} MiB free; a replica should begin with 10 GiB"));
    }
}

pub(super) fn check_time_server() {
    if run("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).is_ok_and(|it| it.trim() == "no") {
        output::note("warning: the clock of this host follows no time server; run timedatectl set-ntp true");
    }
}
