//! What `quiltd setup` checks before it changes a host.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use quilt_host::config::Settings;
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_raft::{DISK_RESERVE_BYTES, disk_reserve};

use super::service::run;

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

/// A new replica needs the reserve. One that has data already must be able to start, to let objects be deleted.
pub(super) fn check_disk(data_dir: &Path, is_new: bool) -> anyhow::Result<()> {
    let Some(disk) = data_dir.ancestors().find_map(|path| rustix::fs::statvfs(path).ok()) else { return Ok(()) };
    let [free, total] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    let (found, reserve) =
        (format!("{} has {} MiB free", data_dir.display(), free >> 20), disk_reserve(total, DISK_RESERVE_BYTES));
    if is_new && free < reserve {
        let error =
            Failure::Refused(format!("{found}, and a replica accepts no new objects below {} MiB", reserve >> 20));
        return Err(hinted(error, "make room, or choose another --data-dir; a replica should begin with 10 GiB"));
    }
    if free < DISK_BYTES_MIN {
        output::note(&format!("warning: {found}; a replica should begin with 10 GiB"));
    }
    Ok(())
}

pub(super) fn check_time_server() {
    if run("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).is_ok_and(|it| it.trim() == "no") {
        output::note("warning: the clock of this host follows no time server; run timedatectl set-ntp true");
    }
}
