//! [`Proxies`]: what a listener does for reverse proxies in front of it.
//!
//! A proxy that ends TLS hides the client's address and certificate from the replica, and the replica's certificate from
//! the client. A *trusted* proxy names the address in a header. For the certificates there is the *passthrough*: a
//! client upgrades its connection through the proxy, and then begins TLS with the replica itself inside of it.

use std::net::{IpAddr, SocketAddr};

use axum::body::{Body, HttpBody};
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Version};
use ipnet::IpNet;
use quilt_api_types::agents::{PASSTHROUGH_HEADER, PASSTHROUGH_PATH, PASSTHROUGH_PROTOCOL};
use quilt_kube_api::http::headers::{FORWARDED_FOR, is_proxied};
use quilt_tls::Acceptor;

/// The response headers that nginx takes as commands. A tenant's Pod behind the subresource `proxy` could send them.
const NGINX_COMMANDS: [&str; 5] =
    ["x-accel-buffering", "x-accel-charset", "x-accel-expires", "x-accel-limit-rate", "x-accel-redirect"];

#[derive(Default)]
pub(crate) struct Proxies {
    /// The networks of `--trusted-proxy`.
    pub(crate) trusted: Vec<IpNet>,
    /// The TLS of the API's port, with which passthroughs are served on all ports.
    pub(crate) passthrough: Option<Acceptor>,
}

impl Proxies {
    fn is_trusted(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// Returns the address of the client of a request that `peer` has sent. Its port is 0 if a proxy has named it.
    ///
    /// Each proxy appends its own client to the header, so the entries are read from the end, for as long as a trusted
    /// proxy has written them. The earlier ones are the client's own claim.
    pub(super) fn find_client(&self, peer: SocketAddr, headers: &HeaderMap) -> SocketAddr {
        if !self.is_trusted(peer.ip()) {
            return peer;
        }

        let lines = headers.get_all(FORWARDED_FOR).into_iter().rev();
        let mut client = peer;
        for entry in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
            let Some(address) = parse_address(entry) else { break };
            client = SocketAddr::new(address, 0);
            if !self.is_trusted(address) {
                break;
            }
        }

        client
    }

    pub(super) fn is_passthrough<B>(&self, request: &Request<B>) -> bool {
        request.uri().path() == PASSTHROUGH_PATH
            && request.method() == Method::GET
            && request.version() == Version::HTTP_11
            && request.headers().get(UPGRADE).is_some_and(|protocol| protocol == PASSTHROUGH_PROTOCOL)
            && self.passthrough.is_some()
    }

    pub(super) fn classify<B>(&self, request: &Request<B>) -> Arrival {
        if !is_proxied(request.version(), request.headers()) {
            Arrival::Direct
        } else if request.uri().path() == "/readyz" && self.passthrough.is_some() {
            Arrival::ProxiedProbe
        } else {
            Arrival::Proxied
        }
    }
}

/// Parses an entry of `X-Forwarded-For`. Some load balancers write the client's port too.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?.trim();
    let address: IpAddr = text.parse().or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip())).ok()?;
    Some(address.to_canonical())
}

pub(super) fn accept_passthrough() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(PASSTHROUGH_PROTOCOL));
    response
}

/// How a request has reached the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Direct,
    Proxied,
    /// A request for `/readyz`, from whose response a client learns that it needs the passthrough.
    ProxiedProbe,
}

impl Arrival {
    pub(super) fn adapt(self, response: &mut Response<Body>) {
        if self == Self::Direct {
            return;
        }

        let is_stream = response.body().size_hint().exact().is_none();
        let headers = response.headers_mut();
        for name in NGINX_COMMANDS {
            headers.remove(name);
        }
        // nginx would hold back the events of a watch and the lines of a log until its buffer is full.
        if is_stream {
            headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
        }
        if self == Self::ProxiedProbe {
            headers.insert(PASSTHROUGH_HEADER, HeaderValue::from_static(PASSTHROUGH_PROTOCOL));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_proxies_name_the_client() {
        let proxies = Proxies { trusted: vec!["10.0.0.0/24".parse().expect("a network")], passthrough: None };
        let cases: [(&str, &[&str], &str); 11] = [
            ("192.0.2.1:9", &["198.51.100.7"], "192.0.2.1:9"),
            ("10.0.0.5:9", &[], "10.0.0.5:9"),
            ("10.0.0.5:9", &["198.51.100.7"], "198.51.100.7:0"),
            ("[::ffff:10.0.0.5]:9", &["2001:db8::1"], "[2001:db8::1]:0"),
            ("10.0.0.5:9", &["10.0.0.1, 203.0.113.1, 198.51.100.7"], "198.51.100.7:0"),
            ("10.0.0.5:9", &["ü, 198.51.100.7, 10.0.0.6"], "198.51.100.7:0"),
            ("10.0.0.5:9", &["203.0.113.1", "198.51.100.7:4711", "10.0.0.6"], "198.51.100.7:0"),
            ("10.0.0.5:9", &["[2001:db8::1]:4711"], "[2001:db8::1]:0"),
            ("10.0.0.5:9", &["10.0.0.7"], "10.0.0.7:0"),
            ("10.0.0.5:9", &["198.51.100.7, unknown"], "10.0.0.5:9"),
            ("10.0.0.5:9", &[""], "10.0.0.5:9"),
        ];

        for (peer, lines, expected) in cases {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(FORWARDED_FOR, HeaderValue::from_bytes(line.as_bytes()).expect("a header"));
            }
            let client = proxies.find_client(peer.parse().expect("an address"), &headers);
            assert_eq!(client.to_string(), expected, "{peer} {lines:?}");
        }
    }

    #[test]
    fn a_pod_gives_no_commands_to_proxies() {
        let mut response = Response::new(Body::empty());
        response.headers_mut().insert("x-accel-redirect", HeaderValue::from_static("/internal"));

        Arrival::Proxied.adapt(&mut response);

        assert!(response.headers().is_empty(), "{response:?}");
    }
}
