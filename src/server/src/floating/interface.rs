//! [`Interface`] finds the network interface of this host whose network contains the floating address (a virtual IP),
//! and adds and removes the address through netlink.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::FutureExt;
use ipnet::Ipv4Net;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::LinkAddr;
use quilt_network::collect_dump;
use rtnetlink::Handle;
use rtnetlink::packet_route::address::{AddressAttribute, AddressCacheInfo, AddressMessage};
use rustix::thread::{CapabilitySet, capabilities};
use tokio_util::task::AbortOnDropHandle;

use super::arp::Arp;

/// The kernel removes the address after this time unless it is renewed, so a dead or hanging process loses it.
pub(super) const LIFETIME: Duration = Duration::from_secs(LIFETIME_SECS as u64);
const LIFETIME_SECS: u32 = 2;
/// The floating address is added as a /32, so that it adds no route, and does not become the source of the host's own
/// connections.
const PREFIX_LENGTH: u8 = 32;

/// The address has another use, so no replica may take it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct InUse(pub(super) String);

pub(super) struct Interface {
    ip: Ipv4Addr,
    link: Link,
    netlink: Handle,
    _connection: AbortOnDropHandle<()>,
    arp: Arp,
}

#[derive(PartialEq)]
struct Link {
    index: u32,
    name: String,
    address: LinkAddr,
}

impl Interface {
    /// Opens the interface for `ip`. An error says why this host cannot hold the address.
    pub(super) async fn open(ip: Ipv4Addr) -> anyhow::Result<Self> {
        let (connection, netlink, _) = rtnetlink::new_connection().context("cannot open a netlink socket")?;
        // If the connection fails, its requests report the error.
        let connection = AbortOnDropHandle::new(tokio::spawn(connection.map(drop)));
        let link = find_link(ip).await?;

        ensure!(
            capabilities(None)?.effective.contains(CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW),
            "it needs CAP_NET_ADMIN and CAP_NET_RAW; on its host, run quiltd setup server --allow-vip"
        );

        let arp = Arp::open(link.address).context("cannot open a socket of the family AF_PACKET")?;
        Ok(Self { ip, link, netlink, _connection: connection, arp })
    }

    pub(super) fn name(&self) -> &str {
        &self.link.name
    }

    /// Fails if the interface is no longer as it was opened.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        ensure!(find_link(self.ip).await? == self.link, "the interface {} has changed", self.name());
        Ok(())
    }

    /// Asks the network whether another host has the address.
    pub(super) async fn probe(&self) -> anyhow::Result<Option<InUse>> {
        let other = self.arp.probe(self.ip).await.with_context(|| format!("cannot use ARP on {}", self.name()))?;
        Ok(other.map(|mac| InUse(format!("the host with the MAC address {mac} has it"))))
    }

    pub(super) fn announce(&self) -> std::io::Result<()> {
        self.arp.announce(self.ip)
    }

    /// Adds the address, or renews its [`LIFETIME`].
    pub(super) async fn add_address(&self) -> anyhow::Result<()> {
        let mut lifetime = AddressCacheInfo::default();
        lifetime.ifa_valid = LIFETIME_SECS;
        lifetime.ifa_preferred = LIFETIME_SECS;

        let mut request = self.netlink.address().replace_ip(self.link.index, self.ip.into(), PREFIX_LENGTH);
        request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetime));
        request.execute().await.with_context(|| format!("cannot add it to {}", self.name()))
    }

    pub(super) async fn remove_address(&self) {
        // A failure is harmless: the address has expired, or soon will.
        let _ = self.netlink.address().del_ip(self.link.index, self.ip.into(), PREFIX_LENGTH).execute().await;
    }
}

async fn find_link(ip: Ipv4Addr) -> anyhow::Result<Link> {
    let addresses = collect_dump("the addresses of its host", |netlink| netlink.address().dump().execute());
    let addresses = addresses.await.map_err(anyhow::Error::msg)?;
    let index = choose_interface(&addresses.iter().filter_map(own_network).collect::<Vec<_>>(), ip)?;

    let find = move || {
        let found = nix::ifaddrs::getifaddrs().context("cannot list the interfaces of its host")?.find_map(|entry| {
            let address = *entry.address?.as_link_addr().filter(|link| link.ifindex().try_into() == Ok(index))?;
            Some((entry.interface_name, entry.flags, address))
        });
        let (name, flags, address) = found.context("its interface in that network is not one of Ethernet")?;

        let has_arp = address.hatype() == nix::libc::ARPHRD_ETHER && !flags.contains(InterfaceFlags::IFF_NOARP);
        ensure!(has_arp, "its interface {name} does not use ARP");
        ensure!(flags.contains(InterfaceFlags::IFF_RUNNING), "its interface {name} is down");
        Ok(Link { index, name, address })
    };
    tokio::task::spawn_blocking(find).await?
}

/// Returns an IPv4 address of the host with the index of its interface. Floating addresses, which are recognised by
/// their short lifetime, are left out.
fn own_network(message: &AddressMessage) -> Option<(Ipv4Net, u32)> {
    let length = message.header.prefix_len;
    let mut network = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(IpAddr::V4(own)) => network = Ipv4Net::new(*own, length).ok(),
            AddressAttribute::CacheInfo(life) if length == PREFIX_LENGTH && life.ifa_valid <= LIFETIME_SECS => {
                return None;
            }
            _ => {}
        }
    }

    Some((network?, message.header.index))
}

/// Returns the index of the interface with the smallest network that contains `ip`.
fn choose_interface(networks: &[(Ipv4Net, u32)], ip: Ipv4Addr) -> anyhow::Result<u32> {
    if networks.iter().any(|(own, _)| own.addr() == ip) {
        bail!(InUse("it is an address of a replica's host".into()));
    }

    let smallest = networks.iter().filter(|(own, _)| own.contains(&ip)).min_by_key(|(own, _)| own.hostmask());
    let (network, index) = smallest.context("its host has no interface in that network")?;
    if [network.network(), network.broadcast()].contains(&ip) {
        bail!(InUse(format!("it is the first or the last address of the network {}", network.trunc())));
    }

    Ok(*index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_network_decides() {
        let networks = [("10.9.0.1/8", 1), ("10.0.0.1/24", 2), ("10.0.0.2/24", 3), ("10.0.0.7/32", 4)];
        let networks = networks.map(|(network, index)| (network.parse().expect("a network"), index));
        // `Err(true)` means that the address is in use.
        for (ip, expected) in [
            ("10.0.0.100", Ok(2)),
            ("10.0.1.255", Ok(1)),
            ("10.0.0.7", Err(true)),
            ("10.0.0.0", Err(true)),
            ("10.0.0.255", Err(true)),
            ("192.0.2.1", Err(false)),
        ] {
            let chosen = choose_interface(&networks, ip.parse().expect("an address"));
            assert_eq!(chosen.map_err(|error| error.is::<InUse>()), expected, "{ip}");
        }
    }
}
