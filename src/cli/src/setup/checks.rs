//! What `quiltd setup` checks before it changes a host.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use quilt_host::config::Settings;
use quilt_host::exit::{Failure, hinted};
use quilt_host::identity::first_start::Ranges;
use quilt_host::output;
use quilt_raft::{DISK_RESERVE_BYTES, disk_reserve};

use super::service::run;
use crate::client::{block_on, parse_listen};

/// With less, the log and the reserve leave little room for objects.
const DISK_BYTES_MIN: u64 = 2 << 30;

/// Checks all addresses that the settings listen on.
pub(super) fn check_ports(settings: &Settings) -> anyhow::Result<()> {
    let mut keys = settings.all.iter().map(|setting| setting.key()).filter(|key| key.ends_with("listen"));
    keys.try_for_each(|key| settings.value(key).map_or(Ok(()), |address| check_port(key, parse_listen(address)?)))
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

pub(super) fn check_time_server() {
    if run("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).is_ok_and(|it| it.trim() == "no") {
        output::note("warning: the clock of this host follows no time server; run timedatectl set-ntp true");
    }
}

/// Compares the ranges of a new control plane with the routes of this host. A replica works with any range, so only one
/// that the user has chosen is refused.
pub(super) fn check_ranges(ranges: Ranges) -> anyhow::Result<()> {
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

/// Finds what would keep the agent of a new node with containers from starting. `other_range` says how to get another range.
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
