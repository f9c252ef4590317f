//! Reaches replicas through the proxy that `HTTPS_PROXY` and `NO_PROXY` name. As in Go, loopback is never proxied.
//!
//! A host may have a proxy only for its images, and reach its replicas directly without listing them in `NO_PROXY`. So
//! until the proxy has once led to a replica, each failure switches between the two ways for that replica.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::{ClientBuilder, Proxy, Url};
use tokio::net::TcpStream;
use tower::ServiceExt;
use tracing::warn;

/// The proxy of this process, whose environment does not change.
pub(super) static PROXY: LazyLock<EnvironmentProxy> = LazyLock::new(|| EnvironmentProxy::new(Matcher::from_env()));

/// A URL that `NO_PROXY` names only with `*`.
const ANY_URL: &str = "https://quilt.invalid";
const HTTP_PORT: u16 = 80;

/// How a replica is reached for which the environment names the proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Way {
    #[default]
    TryProxy,
    TryDirect,
    Proxy,
    Direct,
}

pub(super) struct EnvironmentProxy {
    matcher: Matcher,
    /// The way to each replica, by its host and port.
    ways: Mutex<HashMap<String, Way>>,
}

impl EnvironmentProxy {
    fn new(matcher: Matcher) -> Self {
        let proxy = matcher.intercept(&Uri::from_static(ANY_URL));
        if let Some(proxy) = proxy.filter(|proxy| !is_supported(proxy)) {
            warn!(proxy = %proxy.uri(), "only a proxy with http:// is used to reach the replicas: connecting directly");
        }
        Self { matcher, ways: Mutex::default() }
    }

    fn ways(&self) -> MutexGuard<'_, HashMap<String, Way>> {
        self.ways.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the proxy that the environment names for `url`.
    fn find_named(&self, url: &Url) -> Option<Intercept> {
        let host = url.host_str()?.trim_matches(['[', ']']);
        if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) {
            return None;
        }

        let uri = format!("https://{}", url.authority()).parse().ok()?;
        self.matcher.intercept(&uri).filter(is_supported)
    }

    /// Returns the proxy for the next connection to `url`.
    fn choose(&self, url: &Url) -> Option<Intercept> {
        let proxy = self.find_named(url)?;
        let way = self.ways().get(url.authority()).copied().unwrap_or_default();
        matches!(way, Way::TryProxy | Way::Proxy).then_some(proxy)
    }

    /// Records that the replica at `url` has answered on a connection to `peer`. That connection may be older than the last
    /// switch, so its port tells which way has worked.
    pub(super) fn note_success(&self, url: &Url, peer: Option<SocketAddr>) {
        let Some(proxy) = self.find_named(url) else { return };
        let proxy_port = proxy.uri().port_u16().unwrap_or(HTTP_PORT);
        let was_proxied = match peer {
            Some(peer) if url.port_or_known_default() != Some(proxy_port) => peer.port() == proxy_port,
            _ => self.choose(url).is_some(),
        };

        self.change_way(url, |way| match way {
            _ if was_proxied => Way::Proxy,
            Way::TryProxy | Way::TryDirect => {
                warn!(replica = url.authority(), "the replica was reached without HTTPS_PROXY: add it to NO_PROXY");
                Way::Direct
            }
            known => known,
        });
    }

    /// Records that the replica at `url` has not answered. Several attempts that fail in the same way switch only once.
    pub(super) fn note_failure(&self, url: &Url, was_proxied: bool) {
        self.change_way(url, |way| match way {
            Way::TryProxy if was_proxied => Way::TryDirect,
            Way::TryDirect | Way::Direct if !was_proxied => Way::TryProxy,
            known => known,
        });
    }

    fn change_way(&self, url: &Url, change: impl FnOnce(Way) -> Way) {
        if self.find_named(url).is_some() {
            let mut ways = self.ways();
            let way = ways.entry(url.authority().to_owned()).or_default();
            *way = change(*way);
        }
    }

    /// Returns the address of the proxy for the next connection to `url`, without its credentials.
    pub(super) fn describe(&self, url: &Url) -> Option<String> {
        Some(self.choose(url)?.uri().to_string())
    }

    /// Opens a connection to the host and port of `url`.
    pub(super) async fn connect(&self, url: &Url) -> io::Result<TcpStream> {
        let (host, port) = url.host_str().zip(url.port_or_known_default()).ok_or(io::ErrorKind::InvalidInput)?;
        let Some(proxy) = self.choose(url) else {
            return TcpStream::connect((host.trim_matches(['[', ']']), port)).await;
        };

        let mut tunnel = Tunnel::new(proxy.uri().clone(), HttpConnector::new());
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let target = format!("https://{host}:{port}").parse::<Uri>().map_err(io::Error::other)?;
        Ok(tunnel.oneshot(target).await.map_err(io::Error::other)?.into_inner())
    }
}

fn is_supported(proxy: &Intercept) -> bool {
    proxy.uri().scheme_str() == Some("http")
}

/// Returns `servers`, followed by their proxy. Behind a proxy, a host may have neither their addresses nor a route to them.
pub(crate) fn append_proxy(servers: &[Url]) -> Vec<Url> {
    let proxy = servers.iter().find_map(|server| PROXY.find_named(server));
    let proxy = proxy.and_then(|proxy| Url::parse(&proxy.uri().to_string()).ok());
    servers.iter().cloned().chain(proxy).collect()
}

/// Lets a client of the replicas use the proxy of the environment.
pub(crate) fn use_proxy(builder: ClientBuilder) -> ClientBuilder {
    let mut proxy = Proxy::custom(|url| PROXY.describe(url));
    let named = PROXY.matcher.intercept(&Uri::from_static(ANY_URL));
    if let Some(credentials) = named.as_ref().and_then(Intercept::basic_auth) {
        proxy = proxy.custom_http_auth(credentials.clone());
    }

    builder.no_proxy().proxy(proxy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_proxy(url: &str) -> EnvironmentProxy {
        EnvironmentProxy::new(Matcher::builder().https(url).no("10.1.0.0/16,.corp").build_lossy())
    }

    #[test]
    fn loopback_and_listed_hosts_are_not_proxied() {
        let proxy = create_proxy("http://ann:secret@proxy:3128");
        let describe = |url: &str| proxy.describe(&Url::parse(url).expect(url));

        for proxied in ["https://api.example.com", "https://10.2.0.1:6443", "https://[fd00::1]:6443"] {
            assert_eq!(describe(proxied).as_deref(), Some("http://proxy:3128/"), "{proxied}");
        }
        for direct in
            ["https://localhost:1", "https://127.0.0.9", "https://[::1]", "https://10.1.0.1", "https://a.corp"]
        {
            assert_eq!(describe(direct), None, "{direct}");
        }
    }

    /// In `outcomes`, `+` is an answer and `-` a failure. `ways` has the way of the next connection after each: `p` for
    /// the proxy, and `d` for direct.
    #[test]
    fn failures_switch_the_way_until_the_proxy_has_worked() {
        let url = Url::parse("https://api.example.com").expect("a URL");
        for (outcomes, ways) in [("+--", "ppp"), ("---", "dpd"), ("-++", "ddd"), ("-+-+-", "ddppp")] {
            let proxy = create_proxy("http://proxy:3128");
            let note = |outcome| {
                if outcome == '+' {
                    proxy.note_success(&url, None);
                } else {
                    proxy.note_failure(&url, proxy.choose(&url).is_some());
                }
                if proxy.choose(&url).is_some() { 'p' } else { 'd' }
            };

            assert_eq!(outcomes.chars().map(note).collect::<String>(), ways, "{outcomes}");
        }
    }

    /// A probe times out while its replica is busy, and the next one gets its answer on the same connection.
    #[test]
    fn an_answer_on_an_older_connection_counts_for_the_way_of_that_connection() {
        let url = Url::parse("https://api.example.com").expect("a URL");
        let peer = |port| Some(SocketAddr::from(([192, 0, 2, 1], port)));

        let proxy = create_proxy("http://proxy:3128");
        proxy.note_failure(&url, true);
        proxy.note_success(&url, peer(443));
        proxy.note_failure(&url, false);
        proxy.note_success(&url, peer(443));
        assert!(proxy.choose(&url).is_none());

        let proxy = create_proxy("http://proxy:3128");
        proxy.note_failure(&url, true);
        proxy.note_success(&url, peer(3128));
        assert!(proxy.choose(&url).is_some());
    }

    #[test]
    fn probes_that_fail_together_switch_the_way_once() {
        let url = Url::parse("https://api.example.com").expect("a URL");
        let proxy = create_proxy("http://proxy:3128");
        for _ in 0..2 {
            proxy.note_failure(&url, true);
            assert!(proxy.choose(&url).is_none());
        }
    }
}
