//! The addresses of this host's replica: those that other hosts use, and the loopback address that the host itself can
//! use whatever its network does.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use quilt_host::config::Settings;
use quilt_host::identity::owner::Owner;
use quilt_host::{machine, output};

use super::draft::Draft;
use crate::client::parse_listen;
use crate::setup_token::ip_of;

fn listener(settings: &Settings, key: &str) -> anyhow::Result<SocketAddr> {
    Ok(parse_listen(settings.value(key).unwrap_or_default())?)
}

fn url(ip: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(ip, port)).trim_end_matches(":443").to_owned()
}

/// Returns the URL at which other hosts reach the replica's API.
pub(super) fn own_url(settings: &Settings) -> anyhow::Result<String> {
    let listen = listener(settings, "listen")?;
    let advertised = listener(settings, "advertise").ok().map(|address| address.ip());
    let advertised = advertised.filter(|ip| !machine::is_foreign(*ip));

    let ip = machine::specified(listen.ip()).or(advertised).or_else(machine::outgoing);
    Ok(url(ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), listen.port()))
}

/// Returns the URL at which this host reaches the replica's API: by loopback, unless it listens on one address only.
pub(super) fn local_url(settings: &Settings) -> anyhow::Result<String> {
    let listen = listener(settings, "listen")?;
    let loopback: IpAddr = if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    Ok(url(machine::specified(listen.ip()).unwrap_or(loopback), listen.port()))
}

/// Returns the `HOST:PORT` at which other replicas reach the replica.
pub(super) fn peer_address(settings: &Settings, owner: Option<&Owner>) -> anyhow::Result<String> {
    let known = owner.and_then(stored_peer_address).or_else(|| settings.value("peer-advertise"));
    let listen = listener(settings, "peer-listen")?;
    Ok(known.map_or_else(|| machine::peer_address(listen), str::to_owned))
}

/// Returns the peer address with which a replica has joined, or that `quiltd init` has given it.
pub(super) fn stored_peer_address(owner: &Owner) -> Option<&str> {
    let initial = || owner.initial_cluster.iter().find(|(id, _)| *id == owner.replica).map(|(_, address)| address);
    owner.joined.as_ref().map(|joined| &joined.address).or_else(initial).map(String::as_str)
}

/// Appends `url` to a list of URLs that lacks it. The first URL of a list goes into kubeconfigs for other machines, and
/// the route to it gives a node its address, so a loopback address must not be the first.
pub(super) fn append(urls: &mut Vec<String>, url: String) {
    if !urls.contains(&url) {
        urls.push(url);
    }
}

/// Replaces the former addresses of a control plane's only replica by `own`. Names and loopback addresses stay.
pub(super) fn replace_former(urls: &mut Vec<String>, own: String) {
    let is_former = |url: &String| ip_of(url).is_some_and(|ip| !ip.is_loopback());
    if urls.first() != Some(&own) && urls.iter().any(is_former) {
        urls.retain(|url| !is_former(url) && *url != own);
        urls.insert(0, own);
    }
}

/// Makes the replica advertise the node's `--node-ip`, to clients and to other replicas. A listener on one address
/// decides by itself, and so does an advertised address that did not come from the former `--node-ip`.
pub(super) fn follow_node_ip(replica: &mut Draft, node: &Draft) -> anyhow::Result<()> {
    let parse = |text: &str| text.parse::<IpAddr>().ok();
    let Some(ip) = node.settings.value("address").and_then(parse) else { return Ok(()) };
    let former = node.stored_value("address").and_then(parse);

    for (listen, advertise) in [("listen", "advertise"), ("peer-listen", "peer-advertise")] {
        let address = listener(&replica.settings, listen)?;
        let from_former = former.map(|ip| SocketAddr::new(ip, address.port()).to_string());
        let is_chosen = replica.settings.value(advertise).is_some_and(|it| Some(it) != from_former.as_deref());
        if is_chosen || machine::specified(address.ip()).is_some() {
            continue;
        }

        if ip.is_ipv6() && address.is_ipv4() {
            output::note(&format!("warning: the replica does not use {ip}, because --{listen} is for IPv4 only"));
            continue;
        }
        replica.set(advertise, vec![SocketAddr::new(ip, address.port()).to_string()])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_address_replaces_former_ones_but_no_name() {
        let [old, new, name, local] =
            ["10.0.0.1", "10.0.0.9", "api.example.org", "127.0.0.1"].map(|host| format!("https://{host}:6443"));

        for (before, after) in [
            (vec![&old, &name, &local], vec![&new, &name, &local]),
            (vec![&old, &local, &new], vec![&new, &local]),
            (vec![&new, &old], vec![&new, &old]),
            (vec![&name, &local], vec![&name, &local]),
        ] {
            let mut urls: Vec<String> = before.into_iter().cloned().collect();
            replace_former(&mut urls, new.clone());
            assert_eq!(urls.iter().collect::<Vec<_>>(), after);
        }
    }
}
