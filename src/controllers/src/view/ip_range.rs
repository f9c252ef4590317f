//! [`Range`]: an IPv4 network in CIDR notation, such as the one from which Services get their cluster IPs.

use std::net::Ipv4Addr;

/// An IPv4 network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub(crate) first: Ipv4Addr,
    pub(crate) prefix: u32,
}

impl Range {
    pub(crate) fn parse(cidr: &str) -> Option<Self> {
        let (first, prefix) = cidr.split_once('/')?;
        Some(Self { first: first.parse().ok()?, prefix: prefix.parse().ok()? })
    }

    pub(crate) const fn contains(self, ip: Ipv4Addr) -> bool {
        (self.first.to_bits() ^ ip.to_bits()).leading_zeros() >= self.prefix
    }
}
