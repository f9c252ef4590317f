//! [`UiPort`] is an optional port for browsers, which serves the web console with a certificate that they trust. It
//! asks for no client certificate.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_kube_api::control_plane::PemPair;
use quilt_raft::until_next_check;
use quilt_tls::Acceptor;
use reqwest::Url;
use rustls::server::NoClientAuth;

use crate::identity::names;
use crate::tls::live::LiveCertificate;
use crate::tls::{files, validity};

const READ_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct UiFlags {
    /// Address on which to serve the web console and the API to browsers, with the certificate in --ui-cert.
    #[arg(long, requires_all = ["ui_cert", "ui_key"], value_name = "IP:PORT")]
    ui_listen: Option<SocketAddr>,
    /// Certificate chain for --ui-listen, PEM; the file is read again when it changes.
    #[arg(long, requires = "ui_listen", value_name = "FILE")]
    ui_cert: Option<PathBuf>,
    /// Private key of --ui-cert, PEM.
    #[arg(long, requires = "ui_listen", value_name = "FILE")]
    ui_key: Option<PathBuf>,
    /// URL at which browsers reach --ui-listen; repeatable; the first URL should lead to this replica alone. By default
    /// the URLs are made from the names in --ui-cert.
    #[arg(long, requires = "ui_listen", value_delimiter = ',', value_parser = parse_origin, value_name = "URL")]
    ui_url: Vec<String>,
}

#[derive(Clone)]
pub struct UiPort {
    pub listen: SocketAddr,
    pub origins: Vec<String>,
    pub acceptor: Acceptor,
    /// The paths of the certificate and of its key.
    paths: [PathBuf; 2],
    certificate: Arc<LiveCertificate>,
}

impl UiFlags {
    pub fn open(self) -> anyhow::Result<Option<UiPort>> {
        let (Some(listen), Some(chain), Some(key)) = (self.ui_listen, self.ui_cert, self.ui_key) else {
            return Ok(None);
        };

        let paths = [chain, key];
        let pair = read(&paths)?;
        let certificate = LiveCertificate::new(&pair).context("--ui-cert and --ui-key")?;

        let mut origins = self.ui_url;
        if origins.is_empty() {
            origins = list_origins(&validity::names(&pair.certificate).context("--ui-cert")?, listen.port());
        }
        anyhow::ensure!(!origins.is_empty(), "--ui-cert names no single host: set --ui-url https://HOST:PORT");

        let acceptor = Acceptor::new(Arc::<LiveCertificate>::clone(&certificate), Arc::new(NoClientAuth));
        Ok(Some(UiPort { listen, origins, acceptor, paths, certificate }))
    }
}

fn read(paths: &[PathBuf; 2]) -> anyhow::Result<PemPair> {
    let [chain, key] = paths;
    Ok(PemPair { certificate: files::read(chain).context("--ui-cert")?, key: files::read(key).context("--ui-key")? })
}

impl UiPort {
    /// Keeps reloading the certificate when its files change. It never completes.
    pub async fn follow_certificate(self) {
        let mut seen = None;
        loop {
            tokio::time::sleep(until_next_check(READ_INTERVAL)).await;
            let pair = read(&self.paths);
            let texts = pair.as_ref().ok().map(|pair| (pair.certificate.clone(), pair.key.clone()));
            if seen.as_ref() != Some(&texts) {
                let replaced = pair.and_then(|pair| self.certificate.replace(&pair));
                if let Err(error) = replaced {
                    tracing::warn!("--ui-listen keeps its certificate: {error:#}");
                }
            }
            seen = Some(texts);
        }
    }
}

/// Returns the web origins for the names in a certificate. Wildcards are left out.
pub fn list_origins(names: &[String], port: u16) -> Vec<String> {
    let hosts = names.iter().map(|name| if name.contains(':') { format!("[{name}]") } else { name.clone() });
    hosts.filter_map(|host| parse_origin(&format!("https://{host}:{port}")).ok()).collect()
}

/// Parses a URL, and returns its origin in the form that browsers send.
fn parse_origin(text: &str) -> Result<String, &'static str> {
    let is_host = |host: &str| !host.contains('*') && names::parse(host).is_ok();
    let url = Url::parse(text).ok().filter(|url| {
        url.scheme() == "https" && ["/", "/ui", "/ui/"].contains(&url.path()) && url.host_str().is_some_and(is_host)
    });
    url.map(|url| url.origin().ascii_serialization()).ok_or("expected a URL such as https://cp-1.example.com:8443")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_written_as_browsers_do() {
        let names = ["CP-1.example.com", "*.example.com", "fd00::1"].map(str::to_owned);
        assert_eq!(list_origins(&names, 443), ["https://cp-1.example.com", "https://[fd00::1]"]);
        assert_eq!(parse_origin("https://cp:8443/ui/").as_deref(), Ok("https://cp:8443"));
        for wrong in ["cp:8443", "http://cp", "https://cp/console", "https://cp;script-src"] {
            assert!(parse_origin(wrong).is_err(), "{wrong}");
        }
    }
}
