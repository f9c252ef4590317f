//! Builds the HTTP clients with which commands call replicas, and turns their failures into errors with hints. Except
//! for `unverified_client`, the clients trust only what their [CA file](quilt_agent::roots) stands for.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_agent::roots;
use quilt_api_types::service::ErrorBody;
use quilt_kube_api::AcceptedLeaf;
use reqwest::{NoProxy, Proxy, StatusCode};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::Value;

use crate::exit::{Failure, hinted};
use crate::machine;

const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of a request that `--timeout` limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The whole request.
    Total,
    /// The time without any data.
    Idle,
    /// The time until the response begins.
    Begin,
}

/// Returns the proxy that the environment names for HTTPS.
pub fn find_proxy() -> Option<String> {
    read_variable("HTTPS_PROXY")
}

/// Reads a variable that may also be written in lower case.
fn read_variable(name: &str) -> Option<String> {
    let values = [name.to_owned(), name.to_lowercase()].map(std::env::var_os);
    values.into_iter().flatten().find(|value| !value.is_empty())?.into_string().ok()
}

/// Begins a client that uses `HTTPS_PROXY` and `NO_PROXY`, and never reaches this host through the proxy.
fn builder() -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder();
    let listed = read_variable("NO_PROXY").unwrap_or_default();
    if listed.trim() == "*" {
        return builder.no_proxy();
    }
    let Some(proxy) = find_proxy().and_then(|url| parse_proxy(&url)) else { return builder };

    let own = machine::outgoing().map(|ip| ip.to_string());
    let direct = ["localhost,127.0.0.0/8,::1".to_owned(), listed].into_iter().chain(own);
    let direct: Vec<_> = direct.filter(|hosts| !hosts.is_empty()).collect();
    builder.proxy(proxy.no_proxy(NoProxy::from_string(&direct.join(","))))
}

/// Returns the proxy at `url`, unless reqwest does not know its scheme. Such a proxy would keep a client from being
/// built, even one for this host.
fn parse_proxy(url: &str) -> Option<Proxy> {
    const SCHEMES: [&str; 6] = ["http", "https", "socks4", "socks4a", "socks5", "socks5h"];

    let scheme = url.split_once("://").map_or("http", |(scheme, _)| scheme);
    if !SCHEMES.contains(&scheme.to_lowercase().as_str()) {
        return None;
    }

    Proxy::https(url).ok()
}

/// Builds a client like [`client`] that uses no proxy: for this host's own replica, and for its peers.
pub fn direct_client(ca_pem: &str, timeout: Duration) -> anyhow::Result<reqwest::Client> {
    let builder = reqwest::Client::builder().no_proxy();
    Ok(builder.tls_backend_preconfigured(tls_config(Some(ca_pem))?).timeout(timeout).build()?)
}

/// Builds a client that trusts only `ca_pem`. Without it, the client trusts no certificate.
pub fn client(ca_pem: Option<&str>, timeout: Duration) -> anyhow::Result<reqwest::Client> {
    Ok(builder().tls_backend_preconfigured(tls_config(ca_pem)?).timeout(timeout).build()?)
}

/// Builds a client for the replicas at the `given` URLs and for further replicas that they name. It trusts only
/// `ca_pem`, or without it the CAs of the system.
pub fn replicas_client(
    ca_pem: Option<&str>,
    given: &[String],
    limit: Limit,
    timeout: Duration,
) -> anyhow::Result<reqwest::Client> {
    let mut config = replicas_tls(ca_pem, given)?;
    if limit == Limit::Begin {
        // Watches share one HTTP/2 connection, and pings notice when the replica stops responding.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }

    let client = builder().tls_backend_preconfigured(config).connect_timeout(timeout);
    let client = match limit {
        Limit::Total => client.timeout(timeout),
        Limit::Idle => client.read_timeout(timeout),
        Limit::Begin => client.http2_keep_alive_interval(PING_INTERVAL).http2_keep_alive_timeout(PING_TIMEOUT),
    };
    Ok(client.build()?)
}

/// Builds a client like [`replicas_client`] for relaying requests unchanged: over HTTP/1.1, without following
/// redirects, and with a timeout only for connecting.
pub fn relay_client(ca_pem: Option<&str>, given: &[String], timeout: Duration) -> anyhow::Result<reqwest::Client> {
    let client = builder().tls_backend_preconfigured(replicas_tls(ca_pem, given)?);
    Ok(client.connect_timeout(timeout).redirect(reqwest::redirect::Policy::none()).build()?)
}

fn replicas_tls(ca_pem: Option<&str>, given: &[String]) -> anyhow::Result<rustls::ClientConfig> {
    let trusted = match ca_pem {
        Some(pem) => roots::load(pem)?,
        None if given.iter().all(|url| url.starts_with("http://")) => return tls_config(None),
        // On a host without CAs, the failed handshake leads to the better hint.
        None => match roots::load(roots::SYSTEM_LINE) {
            Ok(system) => system,
            Err(_) => return tls_config(None),
        },
    };
    quilt_agent::replicas::tls_config(&trusted, given).context("invalid CA certificate")
}

/// Builds a client that does not verify certificates. The caller must verify the responses by other means.
pub fn unverified_client(timeout: Duration) -> anyhow::Result<reqwest::Client> {
    let config = quilt_tls::tls_client_with(Arc::new(AcceptedLeaf::Any))?.with_no_client_auth();
    Ok(builder().tls_backend_preconfigured(config).timeout(timeout).build()?)
}

fn tls_config(ca_pem: Option<&str>) -> anyhow::Result<rustls::ClientConfig> {
    let mut trusted = rustls::RootCertStore::empty();
    if let Some(pem) = ca_pem {
        for certificate in roots::load(pem)? {
            trusted.add(certificate).context("invalid CA certificate")?;
        }
    }
    Ok(quilt_tls::tls_client()?.with_root_certificates(trusted).with_no_client_auth())
}

pub fn certificates(pem: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    use rustls_pki_types::pem::PemObject;
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?;
    anyhow::ensure!(!all.is_empty(), "no certificate in PEM format found");
    Ok(all)
}

/// Whether two CA bundles belong to the same control plane. A replaced CA stays in the bundle for years, so one shared
/// certificate is enough. A public CA beside the own ones does not count, because other control planes use it too.
pub fn share_certificate(one_pem: &str, other_pem: &str) -> bool {
    let compares_own = roots::has_own(one_pem) && roots::has_own(other_pem);
    let list = |pem: &str| {
        let compared = if compares_own { roots::select_own(pem) } else { pem.to_owned() };
        certificates(&compared).unwrap_or_default()
    };

    let other = list(other_pem);
    list(one_pem).iter().any(|certificate| other.contains(certificate))
}

pub(crate) fn private_key(pem: &str) -> anyhow::Result<rustls_pki_types::PrivateKeyDer<'static>> {
    use rustls_pki_types::pem::PemObject;
    rustls_pki_types::PrivateKeyDer::from_pem_slice(pem.as_bytes()).context("no private key in PEM format found")
}

/// Explains why the replica at `address` did not respond, with a hint. `ca_pem` is what the client trusted.
pub fn unreachable(address: &str, ca_pem: Option<&str>, error: &reqwest::Error) -> anyhow::Error {
    if error.is_timeout() {
        return too_slow(address);
    }

    let cause = describe_innermost_cause(error);
    let (reason, hint) = reason(&cause, ca_pem.is_some());
    hinted(Failure::Unavailable(format!("cannot reach the replica at '{address}': {reason}")), hint)
}

/// Whether the server's certificate was refused because of the time: it is not valid yet, or it has expired.
pub fn is_certificate_time_error(error: &reqwest::Error) -> bool {
    let cause = describe_innermost_cause(error);
    NOT_VALID_YET.iter().chain(&EXPIRED).any(|words| cause.contains(words))
}

/// Whether the server's certificate was refused because no trusted CA has issued it.
pub fn is_unknown_issuer(error: &reqwest::Error) -> bool {
    describe_innermost_cause(error).contains("UnknownIssuer")
}

fn describe_innermost_cause(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Converts a response with an error status into an error with the matching exit code and the server's hint.
pub async fn response_error(response: reqwest::Response) -> anyhow::Error {
    let status = response.status();
    let text = response.text().await.unwrap_or_default();
    let value: Value = serde_json::from_str(&text).unwrap_or(Value::Null);
    let ErrorBody { error, error_code, hint, .. } = ErrorBody::deserialize(&value).unwrap_or_default();
    // The Kubernetes API sends a `Status` object, with a `message`, instead of the Quilt API's `ErrorBody`.
    let message = if error.is_empty() { value["message"].as_str().unwrap_or(&text).to_owned() } else { error };

    let error: anyhow::Error = match status {
        StatusCode::NOT_FOUND => Failure::NotFound(message).into(),
        StatusCode::UNAUTHORIZED => {
            // Replace the server's hint, which names HTTP headers that a user of the command line does not set.
            let hint = "pass a valid key with --token-file: the admin key, or for clusters the tenant's key";
            return hinted(anyhow::anyhow!("{message}"), hint);
        }
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => Failure::Unavailable(message).into(),
        StatusCode::GATEWAY_TIMEOUT => Failure::TimedOut(message).into(),
        // Any other conflict, such as a name that is taken, is an ordinary error and not a refusal for safety.
        StatusCode::CONFLICT if matches!(error_code.as_str(), "UNSAFE_MEMBERSHIP" | "CONFLICT") => {
            Failure::Refused(message).into()
        }
        // Leave out the HTTP status, because it would only repeat the message.
        StatusCode::CONFLICT | StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::UNPROCESSABLE_ENTITY => {
            anyhow::anyhow!(message)
        }
        _ => anyhow::anyhow!("{message} (HTTP {status})"),
    };

    match hint {
        Some(hint) => hinted(error, hint),
        None => error,
    }
}

/// Returns the error for a replica that did not respond in time.
pub fn too_slow(address: &str) -> anyhow::Error {
    let text = format!("replica at '{address}' did not respond in time");
    hinted(Failure::TimedOut(text), "use another replica with --address URL, or increase --timeout")
}

pub const CLOCK_HINT: &str =
    "the clock of this host or of the replica is wrong: compare them, and run timedatectl set-ntp true";

/// What rustls says about a certificate that is not valid yet, and about one that has expired.
const NOT_VALID_YET: [&str; 2] = ["NotValidYet", "not valid yet"];
const EXPIRED: [&str; 2] = ["Expired", "certificate expired"];

/// Returns a reason and a hint for the operator, from the error text of hyper or rustls.
fn reason(cause: &str, ca_given: bool) -> (&str, &'static str) {
    const OTHER: &str = "check the URL: it starts with https://, and the default port of the API is 6443";
    let has = |words: &[&str]| words.iter().any(|word| cause.contains(word));

    if has(&["refused"]) {
        (
            "connection refused",
            "start the replica with `quiltd server`, or use a running one with --address URL or QUILTD_ADDRESS",
        )
    } else if has(&["UnknownIssuer"]) && !ca_given {
        (
            "cannot verify its certificate",
            "run quiltd login, or pass the control plane's ca.crt with --ca FILE or QUILTD_CA",
        )
    } else if has(&["UnknownIssuer", "BadSignature"]) {
        // A wrong CA can also show as `BadSignature`, because the CAs of all control planes have the same name.
        (
            "its certificate is not signed by the CA given with --ca",
            "use the ca.crt of this control plane, and the port of the API, not the one for peers; for a name with a \
             public certificate, leave out --ca, or log in with a new token",
        )
    } else if has(&["NotValidForName"]) {
        (
            "its certificate is not valid for this address",
            "use an address that is in the certificate: those of `quiltd init`, including --name HOST",
        )
    } else if has(&NOT_VALID_YET) {
        ("its certificate is not valid yet", CLOCK_HINT)
    } else if has(&EXPIRED) {
        (
            "its certificate has expired",
            "check the clocks of both hosts; the log of the replica says why the certificate was not renewed",
        )
    } else if has(&["InvalidContentType", "invalid HTTP version", "CertificateRequired"]) {
        ("the server there does not serve the API over TLS", OTHER)
    } else if has(&["lookup address", "dns error"]) {
        ("unknown host name", "correct --address URL or QUILTD_ADDRESS")
    } else {
        (cause, OTHER)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType};
    use rustls::CertificateError;
    use rustls_pki_types::UnixTime;

    use super::*;

    #[test]
    fn a_public_ca_does_not_make_two_control_planes_one() {
        let create = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.self_signed(&quilt_tls::generate_key().expect("a key")).expect("signed").pem()
        };
        let [one, other, public] = ["quiltd serving CA", "quiltd serving CA", "Public Root"].map(create);

        assert!(!share_certificate(&format!("{one}{public}"), &format!("{other}{public}")));
        assert!(share_certificate(&format!("{one}{public}"), &one));
        assert!(share_certificate(&format!("{one}{public}"), &public));
    }

    #[test]
    fn no_proxy_keeps_a_client_from_being_built() {
        for (url, is_used) in [
            ("proxy:3128", true),
            ("HTTP://ann:secret@proxy", true),
            ("socks5h://proxy:1080", true),
            ("socks://proxy:1080", false),
            ("tcp://proxy:1", false),
        ] {
            let proxy = parse_proxy(url);
            assert_eq!(proxy.is_some(), is_used, "{url}");

            let builder = reqwest::Client::builder().tls_backend_preconfigured(tls_config(None).expect("no CA"));
            assert!(proxy.into_iter().fold(builder, reqwest::ClientBuilder::proxy).build().is_ok(), "{url}");
        }
    }

    #[test]
    fn library_errors_are_explained() {
        let reason = |cause, ca_given| reason(cause, ca_given).0;
        assert_eq!(reason("Connection refused (os error 111)", true), "connection refused");
        assert!(reason("invalid peer certificate: UnknownIssuer", false).contains("cannot verify"));
        assert!(reason("invalid peer certificate: UnknownIssuer", true).contains("--ca"));
        assert!(reason("invalid peer certificate: BadSignature", true).contains("--ca"));
        assert!(reason("received corrupt message of type InvalidContentType", true).contains("does not serve the API"));
        assert_eq!(reason("no route to host", true), "no route to host");
    }

    #[test]
    fn the_time_errors_of_rustls_are_explained() {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(100));
        let explain = |error: CertificateError| {
            let cause = rustls::Error::InvalidCertificate(error).to_string();
            reason(&cause, true).0.to_owned()
        };

        let early = CertificateError::NotValidYetContext { time, not_before: time };
        assert_eq!(explain(early), "its certificate is not valid yet");

        let late = CertificateError::ExpiredContext { time, not_after: time };
        assert_eq!(explain(late), "its certificate has expired");
    }
}
