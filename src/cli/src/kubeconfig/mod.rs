//! `quiltd kubeconfig`: prints a kubeconfig, also with a new client certificate for a user, or with a proxy that fails
//! over between the replicas.
//!
//! The control plane's *shared name* is a DNS name or IP address that an operator has set for all replicas, such as
//! that of a load balancer.

mod authority;
pub(crate) mod text;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_api_types::operators::{Endpoint, PublicCertificate};
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::output;
use quilt_host::tls::files;
use quilt_host::tls::validity::{self, Validity};
use quilt_kube_api::control_plane::PemPair;
use reqwest::Method;
use serde_json::{Value, json};

use crate::client::session::{Limit, Session};
use crate::client::{Connection, block_on, duration, require_ca};
use crate::kubeconfig::text::{Credential, render};
use crate::{exec_credential, find};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
/// How long a certificate can be valid, in seconds. The signer would shorten a longer time without an error.
const VALID_SECS: RangeInclusive<u64> = 600..=8_760 * 3_600;
/// The tolerance for differing clocks: a certificate that ends at most this much earlier than asked counts as not
/// shortened.
const CLOCKS_DIFFER_SECS: u64 = 300;
/// The time limit for asking a replica for the addresses. It is short, because the command also works without an
/// answer.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

fn validity(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if VALID_SECS.contains(&time.as_secs()) { Ok(time) } else { Err("must be from 10m to 8760h".to_owned()) }
}

/// Parses the address of the proxy. Clients verify a replica's certificate against this address, and the only loopback
/// addresses in those certificates are 127.0.0.1 and `::1`.
fn loopback(text: &str) -> Result<SocketAddr, String> {
    let is_valid = |at: &SocketAddr| at.port() != 0 && ["127.0.0.1", "::1"].contains(&at.ip().to_string().as_str());
    text.parse()
        .ok()
        .filter(is_valid)
        .ok_or_else(|| "expected 127.0.0.1:PORT or [::1]:PORT, with a port above 0".into())
}

/// Print a kubeconfig for the built-in cluster or for a Quilt cluster.
///
/// The kubeconfig contains what is in --token-file: the admin key, or an API key or token of a tenant. With --user it
/// contains a new client certificate instead, and the key in --token-file is only used to request and approve the
/// certificate. The cluster's RBAC roles decide what the user may do. With a COMMAND, clients run that command to get
/// their credential, and no key is needed.
///
/// The kubeconfig's server is the name set with quiltd operator endpoint set, or else the first --address. With
/// --failover the server is a local proxy, which clients start by themselves. For a name with a public
/// certificate, clients use the CAs of their system, unless --ca has the CA of that certificate.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd kubeconfig --ca ca.crt --token-file admin.key > admin.kubeconfig\n  quiltd kubeconfig --failover --ca ca.crt --token-file admin.key > admin.kubeconfig\n  quiltd kubeconfig --failover --ca ca.crt -- kubectl oidc-login get-token --oidc-issuer-url=https://login.example.com --oidc-client-id=kubernetes\n  quiltd kubeconfig --user jane --group dev --ttl 8h --ca ca.crt --token-file admin.key > jane.kubeconfig\n  quiltd kubeconfig --cluster 5f5c6f0e-2f5b-4b61-8d39-a7d2d0f3a111 --ca ca.crt --token-file api.key"
)]
pub(crate) struct Kubeconfig {
    /// Name or ID of the Quilt cluster; the built-in cluster by default.
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Make a client certificate for this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Group of the user; may be repeated.
    #[arg(long = "group", value_name = "NAME", requires = "user")]
    groups: Vec<String>,
    /// How long the certificate is valid, from 10m to 8760h.
    #[arg(long, default_value = "8h", value_parser = validity, value_name = "DURATION", requires = "user")]
    ttl: Duration,
    /// Connect through a local proxy, so that clients survive the failure of a replica; they need quiltd on their host.
    #[arg(long)]
    failover: bool,
    /// Loopback address of the proxy; by default a port that is always the same for this control plane.
    #[arg(long, value_parser = loopback, value_name = "IP:PORT", requires = "failover")]
    listen: Option<SocketAddr>,
    /// The proxy stops after this time without a connection.
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME", requires = "failover")]
    idle_timeout: Duration,
    /// An exec plugin that prints the credential, such as kubelogin.
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "user")]
    command: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

impl Kubeconfig {
    /// Returns the command as if `--failover` were its only flag.
    pub(super) fn with_failover(connection: Connection) -> Self {
        Self {
            cluster: None,
            user: None,
            groups: Vec::new(),
            ttl: Duration::ZERO,
            failover: true,
            listen: None,
            idle_timeout: Duration::from_secs(600),
            command: Vec::new(),
            connection,
        }
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        output::line(self.render()?.trim_end());
        Ok(())
    }

    pub(super) fn render(&self) -> anyhow::Result<String> {
        let Connection { address, ca, token_file, .. } = &self.connection;
        require_ca(ca.as_deref(), address)?;
        let trusted = self.connection.read_ca()?;
        let token = if self.command.is_empty() {
            Some(files::read(required(token_file.as_deref(), "--token-file FILE or QUILTD_TOKEN_FILE")?)?)
        } else {
            None
        };
        if let Some(plain) = self.connection.address.iter().find(|url| self.failover && url.starts_with("http://")) {
            let error = Failure::Usage(format!("--failover needs https URLs in --address, not {plain}"));
            return Err(hinted(error, "use the port of the API, 6443 by default"));
        }

        let (Endpoint { url: shared, public_certificate, .. }, mut addresses) = self.discover()?;
        if self.user.is_some() && !self.failover && public_certificate == Some(PublicCertificate::Proxy) {
            let name = shared.unwrap_or_default();
            let error =
                Failure::Usage(format!("a proxy ends TLS at {name}, so no client certificate reaches a replica"));
            return Err(hinted(error, "add --failover, whose connections pass through that proxy"));
        }

        let path = self.cluster_id()?.map(|id| format!("/clusters/{id}")).unwrap_or_default();
        let pair = self.user.as_ref().map(|user| self.certificate(&path, user)).transpose()?;
        let credential = match (self.user.as_deref().zip(pair.as_ref()), &token) {
            (Some((user, pair)), _) => Credential::Certificate { user, pair },
            (None, Some(token)) => Credential::Token(token.trim()),
            (None, None) => Credential::Exec { user: "login", exec: exec(&self.command) },
        };

        let (server, ca, credential) = if self.failover {
            if let Some(shared) = shared
                && !addresses.contains(&shared)
            {
                addresses.push(shared);
            }
            let ca = authority::choose_for_failover(&self.connection, trusted, public_certificate)?;
            let listen = self.listen.map_or_else(|| exec_credential::proxy_address(&addresses, &ca), Ok)?;
            (format!("https://{listen}"), ca, self.through_proxy(&credential, &addresses)?)
        } else {
            let server = shared.or_else(|| addresses.into_iter().next()).context("--address URL is required")?;
            let ca = authority::choose_for_server(&self.connection, trusted, public_certificate, &server)?;
            (server, ca, credential)
        };

        Ok(render(&[("quilt".to_owned(), format!("{server}{path}"))], &ca, &credential))
    }

    /// Returns the control plane's shared name, and the URLs of its replicas, beginning with those in `--address`.
    pub(super) fn discover(&self) -> anyhow::Result<(Endpoint, Vec<String>)> {
        if self.connection.discovery.no_discovery {
            return Ok((Endpoint::default(), self.connection.address.clone()));
        }

        let timeout = self.connection.timeout.min(DISCOVERY_TIMEOUT);
        let session = Session::open(&Connection { timeout, ..self.connection.clone() }, Limit::Total)?;
        let endpoint = block_on(session.get::<Endpoint>("/api/admin/endpoint"));
        // Only a temporary error gets a warning. After any error, the kubeconfig has no shared name.
        if let Some(error) = endpoint.as_ref().err().filter(|error| exit::is_temporary(error)) {
            output::note(&format!("warning: {}; using the addresses known so far", exit::first_line(error)));
        }
        Ok((endpoint.unwrap_or_default(), session.urls()))
    }

    /// Returns a credential for the same user that runs `quiltd exec-credential`, the plugin that starts the failover
    /// proxy.
    fn through_proxy<'a>(&self, credential: &Credential<'a>, addresses: &[String]) -> anyhow::Result<Credential<'a>> {
        let mut command = vec![own_command()?, "exec-credential".into(), format!("--address={}", addresses.join(","))];
        let millis = self.idle_timeout.as_millis();
        let secs = self.idle_timeout.as_secs();
        let idle_timeout = if millis.is_multiple_of(1000) { format!("{secs}s") } else { format!("{millis}ms") };
        command.push(format!("--idle-timeout={idle_timeout}"));
        if self.connection.discovery.no_discovery {
            command.push("--no-discovery".to_owned());
        }

        let (user, status) = match *credential {
            Credential::Token(token) => ("admin", Some(json!({ "token": token }))),
            Credential::Certificate { user, pair } => {
                (user, Some(json!({"clientCertificateData": pair.certificate, "clientKeyData": pair.key})))
            }
            Credential::Exec { user, .. } => {
                command.push("--".to_owned());
                command.extend_from_slice(&self.command);
                (user, None)
            }
        };

        let mut exec = exec(&command);
        exec["provideClusterInfo"] = json!(true);
        exec["installHint"] = json!("This kubeconfig needs quiltd, which starts a proxy to the replicas.");
        if let Some(status) = status {
            exec["env"] = json!([{"name": exec_credential::CREDENTIAL, "value": status.to_string()}]);
            exec["interactiveMode"] = json!("Never");
        }
        Ok(Credential::Exec { user, exec })
    }

    /// Returns the ID of the cluster in `--cluster`. A replica is asked only if the flag has a name.
    fn cluster_id(&self) -> anyhow::Result<Option<String>> {
        let Some(word) = &self.cluster else { return Ok(None) };
        if word == "default" || uuid::Uuid::try_parse(word).is_ok() {
            return Ok(Some(word.clone()));
        }
        find::cluster(&self.connection.get("/api/clusters")?, word).map(Some)
    }

    /// Requests a certificate for a new key and approves the request, which stays in the cluster as a record for an
    /// hour. The private key does not leave this process.
    fn certificate(&self, cluster: &str, user: &str) -> anyhow::Result<PemPair> {
        let key = quilt_tls::generate_key()?;
        let request = quilt_kube_api::client_signing_request(user, &self.groups, &key)?;
        let wanted = json!({
            "metadata": {"generateName": "kubeconfig-"},
            "spec": {
                "request": STANDARD.encode(request), "signerName": "kubernetes.io/kube-apiserver-client",
                "usages": ["client auth", "digital signature"], "expirationSeconds": self.ttl.as_secs(),
            },
        });

        let mut request: Value = self.connection.request(&Method::POST, &format!("{cluster}{REQUESTS}"), &wanted)?;
        let approved = json!([{
            "type": "Approved", "status": "True", "reason": "QuiltdKubeconfig",
            "message": "This request was made and approved by quiltd kubeconfig.",
        }]);
        request["status"] = json!({ "conditions": approved });
        let name = request["metadata"]["name"].as_str().context("the response has no name")?;
        let approval = format!("{cluster}{REQUESTS}/{name}/approval");
        let signed = self.connection.request(&Method::PUT, &approval, &request)?;
        let certificate = issued(&signed)?;

        let secs = Validity::from_pem(&certificate)?.expires_at.saturating_sub(validity::now());
        if secs + CLOCKS_DIFFER_SECS < self.ttl.as_secs() {
            let minutes = output::counted(secs / 60, "minute", "minutes");
            output::note(&format!("the certificate expires in {minutes}, with the key or token that has approved it"));
        }
        Ok(PemPair { certificate, key: key.serialize_pem() })
    }
}

/// Returns the field `exec` for a user of a kubeconfig, which makes clients run `command` to get their credential.
fn exec(command: &[String]) -> Value {
    json!({
        "apiVersion": exec_credential::API_VERSION, "interactiveMode": "IfAvailable",
        "command": command.first(), "args": command.get(1..),
    })
}

/// Returns `quiltd` if the `PATH` leads to this program, so that the kubeconfig works on other hosts too. Otherwise
/// returns the program's path.
fn own_command() -> anyhow::Result<String> {
    let own = std::env::current_exe()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find_map(|directory| directory.join("quiltd").canonicalize().ok());
    Ok(if found.as_ref() == Some(&own) { "quiltd".to_owned() } else { own.display().to_string() })
}

/// Returns the certificate in a CertificateSigningRequest, or an error that says why there is none.
fn issued(request: &Value) -> anyhow::Result<String> {
    let Some(certificate) = request["status"]["certificate"].as_str() else {
        let conditions = request["status"]["conditions"].as_array().into_iter().flatten();
        let why = conditions.filter(|one| one["type"] == "Failed").find_map(|one| one["message"].as_str());
        return Err(hinted(
            anyhow::anyhow!("no certificate was issued: {}", why.unwrap_or("its signer has not answered")),
            "see kubectl get csr",
        ));
    };
    Ok(String::from_utf8(STANDARD.decode(certificate)?)?)
}

fn required<'a>(file: Option<&'a Path>, flag: &str) -> anyhow::Result<&'a Path> {
    Ok(file.ok_or_else(|| Failure::Usage(format!("{flag} is required: the kubeconfig contains it")))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster's ID is used as it is. Only a name is looked up at a replica.
    #[test]
    fn ids_are_not_looked_up() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            command: Kubeconfig,
        }

        for id in ["default", "5f5c6f0e-2f5b-4b61-8d39-a7d2d0f3a111"] {
            let line = <Line as clap::Parser>::parse_from(["kubeconfig", "--cluster", id]);
            assert_eq!(line.command.cluster_id().expect("known"), Some(id.to_owned()));
        }
    }

    /// A `--ttl` above the signer's maximum or below its minimum is refused.
    #[test]
    fn validity_has_bounds() {
        assert_eq!(validity("8760h"), Ok(Duration::from_secs(365 * 86_400)));
        for refused in ["8761h", "9m"] {
            let error = validity(refused).expect_err(refused);
            assert_eq!(error, "must be from 10m to 8760h");
        }
    }

    #[test]
    fn the_proxy_listens_where_certificates_are_valid() {
        assert!(loopback("127.0.0.1:7445").is_ok());
        assert!(loopback("[::1]:7445").is_ok());
        for refused in ["127.0.0.1:0", "0.0.0.0:7445", "127.0.0.2:7445", "7445"] {
            assert!(loopback(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_refused_request_says_why() {
        let failed =
            json!({"status": {"conditions": [{"type": "Approved"}, {"type": "Failed", "message": "too odd"}]}});
        assert!(issued(&failed).expect_err("no certificate").to_string().contains("too odd"));
        assert_eq!(issued(&json!({"status": {"certificate": "YQ=="}})).expect("there"), "a");
    }
}
