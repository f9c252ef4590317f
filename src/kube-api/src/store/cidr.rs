//! [`Ipv4Block`]: an IPv4 network, its subnets and its addresses.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;

/// The valid prefix lengths of a range for Services. Even the smallest range has addresses left after the cluster IPs
/// of the Kubernetes API and of DNS are taken.
pub const SERVICE_PREFIXES: RangeInclusive<u8> = 12..=27;

/// A network without host bits. Unlike a bare [`Ipv4Net`], it numbers its subnets and addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv4Block(Ipv4Net);

/// The networks whose addresses are not [`routable`].
const SPECIAL: [Ipv4Block; 5] = [
    Ipv4Block(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8)),
    Ipv4Block(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8)),
    Ipv4Block(Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16)),
    Ipv4Block(Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4)),
    Ipv4Block(Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32)),
];

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CidrError {
    #[error("not an IPv4 CIDR such as 10.42.0.0/16")]
    Malformed,
    /// The address is not that of a network. The value is the network that was probably meant.
    #[error("has host bits set; the network is {0}")]
    HostBits(Ipv4Block),
}

impl Ipv4Block {
    /// Parses `a.b.c.d/n`, where the address must be that of the network. The parser of `ipnet` would also accept
    /// addresses with leading zeros, which other programs read as octal.
    pub fn parse(text: &str) -> Result<Self, CidrError> {
        let (address, prefix) = text.split_once('/').ok_or(CidrError::Malformed)?;
        let address: Ipv4Addr = address.parse().map_err(|_| CidrError::Malformed)?;

        let is_plain_number =
            !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_digit()) && prefix.len() <= 2;
        if !is_plain_number {
            return Err(CidrError::Malformed);
        }
        let prefix: u8 = prefix.parse().map_err(|_| CidrError::Malformed)?;
        let written = Ipv4Net::new(address, prefix).map_err(|_| CidrError::Malformed)?;

        let block = Self(written.trunc());
        if block.0 == written { Ok(block) } else { Err(CidrError::HostBits(block)) }
    }

    /// Parses the range of Pods or Services. The error says what was expected.
    pub fn parse_range(text: &str, prefixes: RangeInclusive<u8>) -> Result<Self, String> {
        match Self::parse(text.trim()) {
            Err(CidrError::Malformed) => Err("expected one IPv4 network, such as 10.43.0.0/16".to_owned()),
            Err(CidrError::HostBits(network)) => Err(format!("expected the address of a network, such as {network}")),
            Ok(block) if !prefixes.contains(&block.prefix()) => {
                Err(format!("expected a prefix of {} to {}, not {}", prefixes.start(), prefixes.end(), block.prefix()))
            }
            Ok(block) if SPECIAL.into_iter().any(|special| special.overlaps(block)) => {
                Err("expected a network without loopback, link-local, multicast or broadcast addresses".to_owned())
            }
            Ok(block) => Ok(block),
        }
    }

    /// Parses a CIDR as Kubernetes reads it in objects: host bits and surrounding spaces are ignored.
    pub fn parse_leniently(text: &str) -> Option<Self> {
        match Self::parse(text.trim()) {
            Ok(block) | Err(CidrError::HostBits(block)) => Some(block),
            Err(CidrError::Malformed) => None,
        }
    }

    pub const fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    /// The number of subnets with this prefix length; 0 if they are larger than the network.
    pub const fn subnets(self, prefix: u8) -> u64 {
        if prefix < self.prefix() || prefix > 32 { 0 } else { 1 << (prefix - self.prefix()) }
    }

    /// The subnet with this prefix length at `index`.
    pub fn subnet(self, prefix: u8, index: u64) -> Option<Self> {
        if index >= self.subnets(prefix) {
            return None;
        }

        let offset = index.checked_shl(u32::from(32 - prefix))?;
        let first = self.address(u32::try_from(offset).ok()?);
        Ipv4Net::new(first, prefix).ok().map(Self)
    }

    /// The index of `subnet`, if it is one of the subnets with this prefix length.
    pub(crate) fn index_of(self, prefix: u8, subnet: Self) -> Option<u64> {
        if subnet.prefix() != prefix || !self.includes(subnet) {
            return None;
        }

        let offset = subnet.0.addr().to_bits() - self.0.addr().to_bits();
        Some(u64::from(offset) >> (32 - prefix))
    }

    /// The number of addresses.
    pub(crate) fn size(self) -> u32 {
        u32::try_from(self.subnets(32)).unwrap_or(u32::MAX)
    }

    pub fn address(self, index: u32) -> Ipv4Addr {
        Ipv4Addr::from(self.0.addr().to_bits().wrapping_add(index))
    }

    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.includes(other) || other.includes(self)
    }

    /// Whether `other` is this network or a part of it.
    pub fn includes(self, other: Self) -> bool {
        self.0.contains(&other.0)
    }
}

impl fmt::Display for Ipv4Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Parses an IPv4 address, and returns it if traffic may be sent there. Loopback and link-local addresses would lead to
/// the sender's own services, or to the metadata service of its cloud.
pub fn routable(text: &str) -> Option<Ipv4Addr> {
    text.parse().ok().filter(|address| !SPECIAL.iter().any(|special| special.contains(*address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the exact notation of a network is accepted. Its subnets start at the lowest address.
    #[test]
    fn networks_and_their_subnets() {
        let block = Ipv4Block::parse("10.42.0.0/16").expect("valid");
        assert_eq!(block.subnet(24, 0).map(|subnet| subnet.to_string()), Some("10.42.0.0/24".into()));
        assert_eq!(block.subnet(24, 255).map(|subnet| subnet.to_string()), Some("10.42.255.0/24".into()));
        assert_eq!(block.subnet(24, 256), None);
        assert_eq!(block.subnets(8), 0);

        let tiny = Ipv4Block::parse("10.0.0.4/30").expect("valid");
        assert_eq!(tiny.subnets(30), 1);
        assert_eq!(tiny.subnet(30, 0), Some(tiny));

        assert_eq!(
            Ipv4Block::parse("10.42.0.1/16").expect_err("host").to_string(),
            "has host bits set; the network is 10.42.0.0/16"
        );

        assert_eq!(block.size(), 65_536);
        assert_eq!(block.address(257).to_string(), "10.42.1.1");
        assert!(block.contains(block.address(65_535)));
        assert!(!block.contains(block.address(65_536)));

        for bad in ["", "10.0.0.0", "10.0.0.0/", "10.0.0.0/33", "::1/64", "10.0.0.0/+8", "10.0.0/8", "10.0.0.0/008"] {
            assert_eq!(Ipv4Block::parse(bad), Err(CidrError::Malformed), "{bad}");
        }
    }
}
