//! Finds the address at which Pods reach this replica's API, which becomes its endpoint in the Service `kubernetes`.

use std::net::{IpAddr, SocketAddr};

use quilt_host::machine::{outgoing, specified};
use quilt_host::options::Options;

/// Returns `--advertise`, or else the address of the API listener. If the listener has a wildcard address, the IP is
/// that of the peer address or, failing that, of the default route's interface.
pub(super) fn address(options: &Options) -> Option<SocketAddr> {
    let found = options.advertise.or_else(|| {
        let ip = specified(options.listen.ip()).or_else(|| host_ip(options.peer_address())).or_else(outgoing);
        ip.map(|ip| SocketAddr::new(ip, options.listen.port()))
    });

    if found.is_none() {
        tracing::warn!(
            "cannot detect an address of this host: the Service kubernetes will not include this replica; \
             set --advertise IP:PORT"
        );
    }
    found
}

/// Returns the host of `HOST:PORT`, if it is an IP address other than a wildcard.
fn host_ip(address: &str) -> Option<IpAddr> {
    address.parse::<SocketAddr>().ok().and_then(|address| specified(address.ip()))
}

#[cfg(test)]
mod tests {
    use quilt_host::options::{KvApi, PeerAddress};
    use quilt_proto::ReplicaId;

    use super::*;

    fn options(listen: &str, advertise: Option<&str>, own: &str) -> Options {
        Options {
            ranges: quilt_host::identity::first_start::Ranges::default(),
            add_ons: Vec::new(),
            add_on_dir: None,
            id: ReplicaId(2),
            data_dir: "/nowhere".into(),
            listen: listen.parse().expect("an address"),
            advertise: advertise.map(|address| address.parse().expect("an address")),
            http_listen: None,
            metrics_listen: None,
            ui: None,
            peer: PeerAddress {
                listen: "0.0.0.0:7443".parse().expect("an address"),
                advertise: None,
                is_provisional: false,
            },
            members: vec![(ReplicaId(1), "10.0.0.1:7443".into()), (ReplicaId(2), own.into())],
            start: quilt_host::options::Start::Bootstrap,
            names: Vec::new(),
            public: quilt_host::options::PublicAccess::default(),
            kv_api: KvApi::Off,
            log_keep_bytes: 1 << 20,
            history_window: quilt_raft::HISTORY_WINDOW_MIN,
            memory_limit_bytes: None,
            webhook_allow: Vec::new(),
            node_allow: Vec::new(),
            external: None,
            audit: None,
        }
    }

    #[test]
    fn the_flag_precedes_the_listener_and_the_listener_the_peer_address() {
        let advertised = |options: &Options| address(options).map(|address| address.to_string());
        let flag = options("10.0.0.2:6443", Some("198.51.100.7:443"), "10.9.9.9:7443");
        assert_eq!(advertised(&flag).as_deref(), Some("198.51.100.7:443"));
        assert_eq!(advertised(&options("10.0.0.2:6443", None, "10.9.9.9:7443")).as_deref(), Some("10.0.0.2:6443"));
        assert_eq!(advertised(&options("0.0.0.0:6443", None, "10.9.9.9:7443")).as_deref(), Some("10.9.9.9:6443"));

        for own in ["cp-2:7443", "0.0.0.0:7443"] {
            let found = address(&options("0.0.0.0:6443", None, own));
            assert!(found.is_none_or(|found| !found.ip().is_unspecified() && found.port() == 6443), "{found:?}");
        }
    }
}
