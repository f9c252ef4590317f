//! Networks on loopback for tests that run at the same time and use the default ports.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::Result;

/// A network is reserved while this port of its address `.254` is bound.
const LOCK_PORT: u16 = 6443;

/// Reserves a network `127.x.y.0/24` until the process ends, and returns x and y.
pub fn reserve_network() -> Result<[u8; 2]> {
    // Processes begin at different networks, so that one is not used again while its connections are still closing.
    let [.., high, low] = std::process::id().to_be_bytes();
    let all = (0..=u16::MAX).map(|step| u16::from_be_bytes([high, low]).wrapping_add(step).to_be_bytes());
    // 127.0 is in use everywhere.
    let mut networks = all.map(|[x, y]| [x.clamp(1, 254), y]);
    let lock = |[x, y]: &[u8; 2]| UdpSocket::bind((Ipv4Addr::new(127, *x, *y, 254), LOCK_PORT)).map(std::mem::forget);
    networks
        .find(|network| lock(network).is_ok())
        .ok_or_else(|| std::io::Error::other("no network on loopback is free").into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_network_is_reserved_once() {
        assert_ne!(super::reserve_network().unwrap(), super::reserve_network().unwrap());
    }
}
