//! This host's name and addresses, and its limit of open files.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// A documentation address (RFC 5737), which the default route leads to. Nothing is ever sent there.
const OUTSIDE: &str = "192.0.2.1:9";

/// Returns the address of the interface that has the default route.
pub fn outgoing() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // Connecting a datagram socket chooses a route and sends nothing.
    socket.connect(OUTSIDE).ok()?;
    specified(socket.local_addr().ok()?.ip())
}

/// Whether no interface of this host has the address.
pub fn is_foreign(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Returns the address, unless it is the wildcard `0.0.0.0` or `::`.
pub fn specified(ip: IpAddr) -> Option<IpAddr> {
    (!ip.is_unspecified()).then_some(ip)
}

/// Returns the address at which other hosts reach a listener. A wildcard is replaced by the address of the default
/// route's interface.
pub fn reachable_address(listen: SocketAddr) -> Option<SocketAddr> {
    let ip = specified(listen.ip()).or_else(outgoing)?;
    Some(SocketAddr::new(ip, listen.port()))
}

pub fn hostname() -> Option<String> {
    let name = rustix::system::uname().nodename().to_str().ok().map(str::to_owned);
    name.filter(|name| !name.is_empty())
}

/// Returns the `HOST:PORT` at which other replicas reach a listener. The host is the hostname if no IP address is
/// found.
pub fn peer_address(listen: SocketAddr) -> String {
    let named = || format!("{}:{}", hostname().as_deref().unwrap_or("localhost"), listen.port());
    reachable_address(listen).map_or_else(named, |address| address.to_string())
}

/// Parses `HOST:PORT`, as other replicas dial it.
pub fn parse_peer_address(text: &str) -> Result<String, String> {
    let complete = text.rsplit_once(':').is_some_and(|(host, port)| {
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let named = !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/');
        named && port.parse::<u16>().is_ok_and(|port| port != 0)
    });

    if complete { Ok(text.to_owned()) } else { Err("expected HOST:PORT, such as 10.0.0.4:7443".into()) }
}

/// Returns the names and addresses by which clients may reach this host: the detected ones, then the `configured` ones.
pub fn names(listen: SocketAddr, advertise: Option<SocketAddr>, configured: &[String]) -> Vec<String> {
    let addresses = specified(listen.ip()).into_iter().chain(outgoing()).chain(advertise.map(|address| address.ip()));
    let found = hostname().into_iter().chain(addresses.map(|ip| ip.to_string()));
    found.chain(configured.iter().cloned()).collect()
}

/// Raises the soft limit of open files to the hard limit, and returns the resulting limit. The usual soft limit of
/// 1,024 exists only for programs that call select(2), which cannot handle higher file descriptors.
pub fn raise_open_files() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let current = if setrlimit(Resource::Nofile, raised).is_ok() { limit.maximum } else { limit.current };
    current.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX))
}

/// Parses the floating address (virtual IP) of the control plane, which must be an ordinary unicast IPv4 address.
pub fn parse_floating_address(text: &str) -> Result<Ipv4Addr, String> {
    let kind = match text.trim().parse() {
        Err(_) => return Err("expected an IPv4 address such as 10.0.0.100, without a port or a prefix length".into()),
        Ok(IpAddr::V6(_)) => "an IPv6",
        Ok(IpAddr::V4(ip)) if ip.is_loopback() => "a loopback",
        Ok(IpAddr::V4(ip)) if ip.is_multicast() => "a multicast",
        Ok(IpAddr::V4(ip)) if ip.is_link_local() => "a link-local",
        Ok(IpAddr::V4(ip)) if matches!(ip.octets(), [0 | 240.., ..]) => "a reserved",
        Ok(IpAddr::V4(ip)) => return Ok(ip),
    };
    Err(format!("it is {kind} address; expected an unused IPv4 address in the network of the replicas"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_never_advertised() {
        let specific = "10.0.0.2:7443".parse().expect("an address");
        assert_eq!(reachable_address(specific), Some(specific));

        let wildcard = reachable_address("0.0.0.0:7443".parse().expect("an address"));
        assert!(wildcard.is_none_or(|found| !found.ip().is_unspecified() && found.port() == 7443));
        assert!(names(specific, None, &[]).contains(&"10.0.0.2".to_owned()));
    }

    #[test]
    fn only_addresses_of_hosts_can_float() {
        assert_eq!(parse_floating_address(" 10.0.0.100\r\n"), Ok(Ipv4Addr::new(10, 0, 0, 100)));
        for (text, why) in [
            ("127.0.0.2", "loopback"),
            ("224.0.0.1", "multicast"),
            ("169.254.0.7", "link-local"),
            ("0.0.0.0", "reserved"),
            ("255.255.255.255", "reserved"),
            ("fd00::1", "IPv6"),
            ("10.0.0.100/24", "prefix length"),
            ("10.0.0.100:443", "port"),
        ] {
            assert!(parse_floating_address(text).is_err_and(|error| error.contains(why)), "{text}");
        }
    }
}
