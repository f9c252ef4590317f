//! The checks that `quiltd setup` makes before it changes a host: ports, disk space, the clock, and address ranges.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use quilt_host::config::Settings;
use quilt_host::exit::{Failure, hinted};
use quilt_host::identity::first_start::Ranges;
use quilt_host::output;
use quilt_raft::{DISK_RESERVE_BYTES, disk_reserve};

use crate::client::{block_on, parse_listen};
use crate::server::ranges::warn_of_small_range;
use crate::system::run;

/// The free space below which setup warns: the Raft log and the *reserve*, the space that a replica keeps free, would
/// leave little room for objects.
const DISK_BYTES_MIN: u64 = 2 << 30;

/// Checks all addresses that the settings listen on.
pub(super) fn check_ports(settings: &Settings) -> anyhow::Result<()> {
    let keys = settings.all.iter().map(|setting| setting.key()).filter(|key| key.ends_with("listen"));
    for key in keys {
        if let Some(address) = settings.value(key) {
            check_port(key, parse_listen(address)?)?;
        }
    }
    Ok(())
}

pub(super) fn check_port(key: &str, address: SocketAddr) -> anyhow::Result<()> {
    TcpListener::bind(address).map(drop).map_err(|error| {
        let hint = if error.kind() == std::io::ErrorKind::AddrNotAvailable {
            format!("give --{key} an address that ip address shows on this host")
        } else {
            format!("choose another --{key}, or see what has the port: ss -ltnp sport = {}", address.port())
        };
        hinted(Failure::Refused(format!("cannot listen on {address}: {error}")), hint)
    })
}

/// Checks that the directory of manifests exists, if the settings name one.
pub(super) fn check_add_on_directory(settings: &Settings) -> anyhow::Result<()> {
    let Some(directory) = settings.value("addon-dir") else { return Ok(()) };
    std::fs::read_dir(directory).map(drop).map_err(|error| {
        let hint = format!("name a directory that exists, or create it: mkdir -p {directory}");
        hinted(Failure::Refused(format!("cannot read --addon-dir {directory}: {error}")), hint)
    })
}

/// Checks the free space for `data_dir`. A new replica is refused if the disk lacks the reserve that replicas keep
/// free. A replica with data only gets a warning, since it must be able to start so that objects can be deleted.
pub(super) fn check_disk(data_dir: &Path, is_new: bool) -> anyhow::Result<()> {
    let Some(disk) = data_dir.ancestors().find_map(|path| rustix::fs::statvfs(path).ok()) else { return Ok(()) };
    let [free, total] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    let found = format!("{} has {} MiB free", data_dir.display(), free >> 20);

    let reserve = disk_reserve(total, DISK_RESERVE_BYTES);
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

/// Warns if the clock of this host is not synchronized by NTP.
pub(super) fn check_time_server() {
    if run("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).is_ok_and(|it| it.trim() == "no") {
        output::note("warning: the clock of this host follows no time server; run timedatectl set-ntp true");
    }
}

/// Checks whether the Pod and Service ranges of a new control plane contain a route of this host.
///
/// If a range that the user has chosen contains one, it is refused. A default range only gets a warning, because the
/// replica itself works with any range.
pub(super) fn check_ranges(ranges: Ranges) -> anyhow::Result<()> {
    warn_of_small_range(ranges);
    for ((flag, range), given) in ranges.or_defaults().into_iter().zip([ranges.pods, ranges.services]) {
        let routes = block_on(async { Ok(quilt_agent::list_routes_into(range.to_string().parse()?).await) })?;
        let Some((route, _)) = routes.first() else { continue };

        let found = format!("{flag} {range} contains this host's route to {route}");
        if given.is_some() {
            return Err(hinted(Failure::Refused(found), format!("choose another {flag}, or remove that route")));
        }
        output::note(&format!("warning: the default {found}; the range cannot be changed after the first start"));
    }
    Ok(())
}

/// Checks that no route or firewall keeps a new node with containers from using the Pod range. `other_range` is the
/// hint on how to get another range.
pub(super) fn check_pod_network(range: &str, other_range: &str) -> anyhow::Result<()> {
    let range = range.parse()?;
    block_on(async {
        if let Some((route, _)) =
            quilt_agent::list_routes_into(range).await.iter().find(|(_, may_be_node)| !may_be_node)
        {
            let error = Failure::Refused(format!("the range of Pods, {range}, contains this host's route to {route}"));
            return Err(hinted(error, format!("remove that route or link, or {other_range}")));
        }

        quilt_agent::check_firewall(range).await.map_err(|missing| hinted(Failure::Refused(missing.what), missing.cure))
    })
}
