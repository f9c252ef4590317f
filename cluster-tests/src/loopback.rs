//! Reserves networks on loopback, so that tests which use the default ports can run at the same time.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::Result;

/// A network is reserved while this port of its address `.254` is bound.
const LOCK_PORT: u16 = 6443;

/// Reserves a network `127.x.y.0/24` until the process ends, and returns x and y.
pub fn reserve_network() -> Result<[u8; 2]> {
    // Each process begins at a different network, so that a network is not reused while its connections are still
    // closing.
    let [.., high, low] = std::process::id().to_be_bytes();
    let first = u16::from_be_bytes([high, low]);

    for step in 0..=u16::MAX {
        let [x, y] = first.wrapping_add(step).to_be_bytes();
        // Other programs use 127.0.0.0/16.
        let x = x.clamp(1, 254);

        if let Ok(lock) = UdpSocket::bind((Ipv4Addr::new(127, x, y, 254), LOCK_PORT)) {
            // The socket stays open until the process ends.
            std::mem::forget(lock);
            return Ok([x, y]);
        }
    }

    Err(std::io::Error::other("no network on loopback is free").into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_network_is_reserved_once() {
        assert_ne!(super::reserve_network().unwrap(), super::reserve_network().unwrap());
    }
}
