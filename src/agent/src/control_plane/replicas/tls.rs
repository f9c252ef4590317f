//! The TLS configuration with which clients verify replicas. A client may learn the IP address of a replica from
//! another replica, but the replica's certificate may have only host names. For such a learned address, a client
//! therefore also accepts `kubernetes.default.svc`, which is in every replica's certificate, as clients in Pods do.

use std::sync::Arc;
use std::time::Duration;

use quilt_tls::ServerTrust;
use reqwest::{Client, Url};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::proxy::use_proxy;
use super::replica::EXCHANGE_TIMEOUT_MAX;
use crate::error::AgentError;

const COMMON_NAME: &str = "kubernetes.default.svc";
/// The HTTP/2 stream window: how much of one response may be in flight. All other responses on the connection wait
/// behind that data: at 2 Mbit/s for half a second, compared with eight seconds for hyper's default window.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// The interval of HTTP/2 pings, which detect a frozen replica long before the timeout of a long poll. No ping is sent
/// while the node's heartbeats use the connection at their usual interval.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a configuration that trusts only `authority`. A server that is reached by a URL in `given`, which the user
/// has configured, must have that URL's host in its certificate.
///
/// # Errors
/// A certificate is invalid, or there is none.
pub fn tls_config(authority: &[CertificateDer<'static>], given: &[String]) -> Result<ClientConfig, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in authority {
        roots.add(certificate.clone())?;
    }

    let provider = Arc::new(quilt_tls::crypto_provider());
    let inner = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    let inner = inner.build().map_err(|error| Error::General(error.to_string()))?;

    let host = |url: &String| {
        let host = Url::parse(url).ok()?.host_str()?.trim_matches(['[', ']']).to_owned();
        ServerName::try_from(host).ok()
    };
    let verifier = Arc::new(Verifier { inner, given: given.iter().filter_map(host).collect() });
    Ok(quilt_tls::tls_client_with(verifier)?.with_no_client_auth())
}

/// Builds a client for a program that keeps running, with the trust of [`tls_config`]. It uses `HTTPS_PROXY`.
///
/// # Errors
/// A certificate is invalid, or there is none.
pub fn http_client(authority: &[CertificateDer<'static>], given: &[String]) -> Result<Client, AgentError> {
    let mut config = tls_config(authority, given).map_err(|error| AgentError::Tls(error.to_string()))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    use_proxy(Client::builder())
        .tls_backend_preconfigured(config)
        .connect_timeout(EXCHANGE_TIMEOUT_MAX)
        .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_TIMEOUT)
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .map_err(|error| AgentError::Tls(error.to_string()))
}

#[derive(Debug)]
struct Verifier {
    inner: Arc<WebPkiServerVerifier>,
    given: Vec<ServerName<'static>>,
}

impl ServerTrust for Verifier {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let verify =
            |name: &ServerName<'_>| self.inner.verify_server_cert(leaf, intermediates, name, &[], now).map(drop);
        verify(name).or_else(|error| match ServerName::try_from(COMMON_NAME) {
            Ok(common) if !self.given.contains(&name.to_owned()) => verify(&common).map_err(|_| error),
            _ => Err(error),
        })
    }
}
