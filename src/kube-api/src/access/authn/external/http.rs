//! HTTP clients for the login services that operators have configured: OIDC issuers, and the webhook that reviews
//! tokens.

use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Response};
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::http::tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit of a whole call, including its response.
pub(in crate::access::authn) const TIMEOUT: Duration = Duration::from_secs(10);

const ANSWER_BYTES_MAX: usize = 1 << 20;
/// The longest part of an error message that is logged.
const MESSAGE_CHARS_MAX: usize = 300;
/// OIDC issuers may move their discovery document or their keys to another URL, so a few redirects are followed.
const REDIRECTS_MAX: usize = 3;

/// Returns a TLS configuration that trusts the certificates in `authorities` (PEM), or else the certificates that the
/// host trusts.
pub fn tls(authorities: Option<&str>) -> Result<ClientConfig, String> {
    let certificates = match authorities {
        Some(pem) => certificates(pem)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    tls::config(&certificates.iter().map(|certificate| certificate.to_vec()).collect::<Vec<_>>())
}

/// Parses the certificates in a PEM text. A text without any is an error.
pub(in crate::access::authn) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| format!("invalid PEM: {error}"))?;
    if found.is_empty() { Err("there is no certificate in PEM format".to_owned()) } else { Ok(found) }
}

fn builder(tls: ClientConfig) -> ClientBuilder {
    let agent = concat!("quiltd/", env!("CARGO_PKG_VERSION"));
    Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .user_agent(agent)
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(TIMEOUT)
}

/// Returns a client for reading documents, which uses only TLS and follows a few redirects.
pub(in crate::access::authn) fn reader(tls: ClientConfig) -> Result<Client, String> {
    let client = builder(tls).https_only(true).redirect(Policy::limited(REDIRECTS_MAX)).build();
    client.map_err(|error| cause(&error))
}

/// Returns a client for sending tokens. It follows no redirects, so tokens go only to the configured address.
pub(in crate::access::authn) fn sender(tls: ClientConfig) -> Result<Client, String> {
    builder(tls).redirect(Policy::none()).build().map_err(|error| cause(&error))
}

/// Reads the body of a response. A status other than 2xx is an error.
pub(in crate::access::authn) async fn body(response: Result<Response, reqwest::Error>) -> Result<Vec<u8>, String> {
    let mut response = response.map_err(|error| cause(&error))?;

    let mut body = Vec::new();
    while let Some(part) = response.chunk().await.map_err(|error| cause(&error))? {
        if body.len() + part.len() > ANSWER_BYTES_MAX {
            return Err(format!("the response has more than {} KiB", ANSWER_BYTES_MAX >> 10));
        }
        body.extend_from_slice(&part);
    }

    if response.status().is_success() {
        return Ok(body);
    }
    let message: String = String::from_utf8_lossy(&body).trim().chars().take(MESSAGE_CHARS_MAX).collect();
    Err(format!("the response is {}: {message:?}", response.status()))
}

/// Returns the innermost cause of an error, which is the most specific. The outer causes repeat the URL.
fn cause(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "no response in time".to_owned();
    }

    let mut inner: &dyn std::error::Error = error;
    while let Some(source) = inner.source() {
        inner = source;
    }
    inner.to_string()
}
