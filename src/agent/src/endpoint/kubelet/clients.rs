//! Classifies the clients of the node's HTTPS server: recognizes the node's own control plane, and limits the
//! connections of all other, anonymous clients.

use std::collections::HashMap;
use std::net::IpAddr;

use reqwest::Url;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::sync::oneshot;

/// The limit for connections of anonymous clients, including all connections that are still in their handshake.
const ANONYMOUS_MAX: usize = 256;

/// Whether a certificate that the trusted CA has signed belongs to the agent's control plane. The signature alone does
/// not prove that, because the CA may be a company's, which has signed many other certificates too.
///
/// A replica presents a certificate that names the `cluster`. A replica that lacks the key of the CA presents its
/// serving certificate instead, which is valid for one of the `replicas`.
pub(super) fn is_control_plane(certificate: &CertificateDer<'_>, cluster: &str, replicas: &[String]) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    if let Some(named) = name.and_then(|name| name.strip_prefix("quilt:cluster:")) {
        return named == cluster;
    }

    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    let hosts =
        replicas.iter().filter_map(|url| Some(Url::parse(url).ok()?.host_str()?.trim_matches(['[', ']']).to_owned()));
    let mut names = hosts.filter_map(|host| ServerName::try_from(host).ok());
    names.any(|name| verify_server_name(&parsed, &name).is_ok())
}

/// The connections that are not known to be the control plane's, the oldest first. At the limit, a new connection
/// displaces the oldest connection of the address that has the most.
#[derive(Default)]
pub(super) struct AnonymousConnections(Vec<(IpAddr, oneshot::Sender<()>)>);

impl AnonymousConnections {
    /// Adds a connection. The connection has to end when the returned receiver completes. It leaves the list by
    /// dropping the receiver.
    pub(super) fn admit(&mut self, client: IpAddr) -> oneshot::Receiver<()> {
        self.0.retain(|(_, close)| !close.is_closed());
        if self.0.len() >= ANONYMOUS_MAX {
            let mut counts = HashMap::<IpAddr, usize>::new();
            for (address, _) in &self.0 {
                *counts.entry(*address).or_default() += 1;
            }

            let most = counts.values().max();
            let oldest = self.0.iter().position(|(address, _)| counts.get(address) == most);
            drop(self.0.remove(oldest.unwrap_or_default()));
        }

        let (close, closed) = oneshot::channel();
        self.0.push((client, close));
        closed
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType};
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn only_certificates_of_the_own_control_plane_count() {
        let replicas = ["https://api.corp:6443", "https://[fd00::2]"].map(str::to_owned);
        for (name, host, is_accepted) in [
            ("quilt:cluster:shop", None, true),
            ("quilt:cluster:other", None, false),
            ("quilt:cluster:other", Some("api.corp"), false),
            ("replica", Some("api.corp"), true),
            ("replica", Some("fd00::2"), true),
            ("another API server", Some("kubernetes.default.svc"), false),
            ("wiki.corp", Some("wiki.corp"), false),
            ("api.corp", None, false),
        ] {
            let mut params = CertificateParams::new(Vec::from_iter(host.map(str::to_owned))).expect("names");
            params.distinguished_name.push(DnType::CommonName, name);
            let certificate = params.self_signed(&quilt_tls::generate_key().expect("a key")).expect("signed");

            assert_eq!(is_control_plane(certificate.der(), "shop", &replicas), is_accepted, "{name} {host:?}");
        }
    }

    #[test]
    fn the_busiest_address_loses_its_oldest_connections() {
        let mut connections = AnonymousConnections::default();
        let mut scraper = connections.admit([10, 0, 0, 1].into());
        let mut flood: Vec<_> = (0..1_000).map(|_| connections.admit([10, 0, 0, 2].into())).collect();

        let is_open = |closed: &mut oneshot::Receiver<()>| closed.try_recv() == Err(TryRecvError::Empty);
        assert!(is_open(&mut scraper));
        assert_eq!(flood.iter_mut().position(is_open), Some(1_001 - ANONYMOUS_MAX));
    }
}
