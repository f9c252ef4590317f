//! [`Connection`]: the flags that all client commands share, and single requests to a replica.
//!
//! There are two kinds of API key. An *admin key* is for operators of the control plane. A *tenant* is an account that
//! owns clusters, and its key is for the routes of those clusters. The *Quilt API* is quiltd's own REST API.

pub(crate) mod kubectl;
pub(crate) mod run;
pub(crate) mod session;

use std::net::{AddrParseError, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use quilt_agent::roots;
use quilt_api_types::Verbatim;
use quilt_api_types::status::Status;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::tls::files;
use reqwest::Method;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::client::session::{Limit, Request, Session};
use crate::discovery::DiscoveryOptions;

/// Default port of the API.
pub(crate) const API_PORT: u16 = 6443;

pub(crate) const DEFAULT_ADDRESS: &str = "https://127.0.0.1:6443";

pub(crate) const LEADER_STATUS: &str = "/api/admin/status?from=leader";

pub(crate) const ADMIN_KEY_PREFIX: &str = "qa_";

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection options")]
pub(crate) struct Connection {
    /// URL of a replica; several are separated by commas, or the flag is repeated. They are tried in order, and then
    /// the other replicas that they have reported.
    #[arg(
        long,
        global = true,
        env = "QUILTD_ADDRESS",
        value_delimiter = ',',
        value_parser = address,
        default_value = DEFAULT_ADDRESS,
        value_name = "URL"
    )]
    pub(crate) address: Vec<String>,
    /// CA certificate of the control plane, PEM. Without this flag, the login stored by quiltd login is used, or
    /// else the CAs of the system or those in `SSL_CERT_FILE`.
    #[arg(long, global = true, env = "QUILTD_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// File with the API key: the admin key, or for a tenant's clusters a key or token of the tenant.
    #[arg(long, global = true, env = "QUILTD_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// File with a tenant's API key, for requests that need one while --token-file has the admin key. By default such
    /// requests are made as the tenant named default.
    #[arg(long, global = true, env = "QUILTD_TENANT_KEY_FILE", value_name = "FILE")]
    pub(crate) tenant_key_file: Option<PathBuf>,
    /// How long to wait for a response, such as 500ms, 5s or 2m.
    #[arg(long, global = true, default_value = "15s", value_parser = duration, value_name = "TIME")]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) discovery: DiscoveryOptions,
}

impl Connection {
    pub(crate) fn new(address: Vec<String>, ca: Option<PathBuf>, token_file: Option<PathBuf>) -> Self {
        let timeout = Duration::from_secs(15);
        let discovery = DiscoveryOptions::default();
        Self { address, ca, token_file, tenant_key_file: None, timeout, discovery }
    }

    /// Returns a copy whose timeout is longer by `duration`, for requests that take that long on the server.
    pub(crate) fn with_extra_time(&self, duration: Duration) -> Self {
        Self { timeout: self.timeout.saturating_add(duration), ..self.clone() }
    }

    /// Returns a copy that uses the key in `token_file` for all routes.
    pub(crate) fn with_only_key(&self, token_file: Option<PathBuf>) -> Self {
        Self { token_file, tenant_key_file: None, ..self.clone() }
    }

    /// Returns the [CA file](roots) by which this command verifies the control plane.
    pub(crate) fn read_ca(&self) -> anyhow::Result<String> {
        self.ca.as_deref().map_or_else(|| Ok(roots::SYSTEM_LINE.to_owned()), files::read)
    }

    /// Returns that file with the control plane's current CAs in it.
    pub(crate) fn fetch_ca(&self) -> anyhow::Result<String> {
        let session = Session::open(self, Limit::Total)?;
        let current = block_on(async { Ok(session.send(&Request::get("/api/admin/ca")).await?.text().await?) })?;
        Ok(roots::update(&self.read_ca()?, &current))
    }

    pub(crate) fn has_admin_key(&self) -> anyhow::Result<bool> {
        Ok(self.key(LEADER_STATUS)?.is_some_and(|key| key.starts_with(ADMIN_KEY_PREFIX)))
    }

    /// Sends one request to the first reachable replica. See [`Session::request`].
    pub(crate) fn request<T: DeserializeOwned>(
        &self,
        method: &Method,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        block_on(async { Session::open(self, Limit::Total)?.request(method, path, body).await })
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.request(&Method::GET, path, &())
    }

    /// Sends a request whose response only matters if it is an error.
    pub(crate) fn execute(&self, method: &Method, path: &str, body: &impl Serialize) -> anyhow::Result<()> {
        self.request(method, path, body).map(|IgnoredAny| ())
    }

    /// The status as the leader sees it, if there is one.
    pub(crate) fn status(&self) -> anyhow::Result<Verbatim<Status>> {
        self.get(LEADER_STATUS)
    }

    /// Writes the response to a GET into a file, atomically. It may take any time as long as data arrives.
    pub(crate) fn download(&self, path: &str, to: &Path) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut response =
            runtime.block_on(async { Session::open(self, Limit::Idle)?.send(&Request::get(path)).await })?;
        let chunks = std::iter::from_fn(|| match runtime.block_on(response.chunk()) {
            Ok(chunk) => chunk.map(Ok),
            Err(error) => Some(Err(anyhow::Error::from(error).context("the connection broke during the download"))),
        });
        files::write_chunks(to, chunks)
    }

    /// Returns the key to send with a request for `path`.
    ///
    /// That is the key in `--token-file`. But if that key is an admin key or is absent, a tenant's route gets the key
    /// in `--tenant-key-file`, if there is one.
    pub(crate) fn key(&self, path: &str) -> anyhow::Result<Option<String>> {
        let read = |file: Option<&PathBuf>, flag: &'static str| -> anyhow::Result<Option<String>> {
            let key = file.map(|path| files::read(path)).transpose().context(flag);
            Ok(key
                .hint("name a file with a key, or replace the stored login: quiltd login --join-file -")?
                .map(|key| key.trim().to_owned()))
        };

        let key = read(self.token_file.as_ref(), "--token-file")?;
        if !is_tenant_route(path) || key.as_deref().is_some_and(|key| !key.starts_with(ADMIN_KEY_PREFIX)) {
            return Ok(key);
        }
        Ok(read(self.tenant_key_file.as_ref(), "--tenant-key-file")?.or(key))
    }
}

/// Whether `path` needs the key of a tenant: a route of the Quilt API, or the Kubernetes API of a tenant's cluster.
fn is_tenant_route(path: &str) -> bool {
    is_quilt_route(path) || path.starts_with("/clusters/")
}

/// Whether `path` is a route of the Quilt API for tenants.
pub(crate) fn is_quilt_route(path: &str) -> bool {
    ["/api/clusters", "/api/deleted-clusters", "/api/keys", "/api/tenant", "/api/k8s/"]
        .iter()
        .any(|start| path.starts_with(start))
}

/// Runs the requests of a command to their end, on a new single-threaded runtime.
pub(crate) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

/// Parses an address to listen on. As in programs that are written in Go, `:PORT` stands for all addresses.
pub(crate) fn parse_listen(text: &str) -> Result<SocketAddr, AddrParseError> {
    if text.starts_with(':') { format!("0.0.0.0{text}").parse() } else { text.parse() }
}

/// Parses `--address`. Without a scheme, `https` and the API's default port are assumed.
fn address(text: &str) -> Result<String, String> {
    let expected = || "expected a URL such as https://10.0.0.1:6443".to_owned();
    let with_scheme = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
    let mut url: reqwest::Url = with_scheme.parse().map_err(|_| expected())?;

    let has_path = url.path() != "/" || url.query().is_some() || url.fragment().is_some();
    let has_user = !url.username().is_empty() || url.password().is_some();
    if !["http", "https"].contains(&url.scheme()) || !url.has_host() || has_path || has_user {
        return Err(expected());
    }

    if !text.contains("://") && url.port().is_none() {
        url.set_port(Some(API_PORT)).map_err(|()| expected())?;
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// Parses the address of a control plane to join. It must use TLS: what it answers decides which control plane this
/// host belongs to from then on.
pub(crate) fn tls_address(text: &str) -> Result<String, String> {
    let found = address(text).ok().filter(|address| address.starts_with("https://"));
    found.ok_or_else(|| "expected the https URL of a replica, such as https://10.0.0.1:6443".to_owned())
}

/// Whether the host of a URL is a name for which a public CA could issue a certificate.
pub(crate) fn may_be_public(url: &str) -> bool {
    url.parse::<reqwest::Url>().is_ok_and(|url| url.domain().is_some_and(|name| name.contains('.')))
}

/// Refuses to do without `--ca` if none of the `urls` can have a public certificate.
pub(crate) fn require_ca(ca: Option<&Path>, urls: &[String]) -> anyhow::Result<()> {
    if ca.is_some() || urls.iter().any(|url| may_be_public(url)) {
        return Ok(());
    }

    let error = Failure::Usage(format!("--ca FILE is required for {}", urls.join(", ")));
    Err(error).hint("pass the control plane's ca.crt; only a DNS name with a public certificate needs none")
}

/// Converts a duration to the whole seconds that requests have. The server refuses one that is too long.
pub(crate) fn whole_seconds(duration: Duration) -> i64 {
    duration.as_secs().try_into().unwrap_or(i64::MAX)
}

/// Parses a duration with its unit. A bare number is in seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let time = quilt_values::duration::parse_timeout(text).ok_or("expected a duration such as 500ms, 5s, 2m or 24h")?;
    if time.is_zero() { Err("expected a duration greater than zero".into()) } else { Ok(time) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_a_default_scheme_and_port() {
        for (text, expected) in [
            ("https://cp-1:6443", "https://cp-1:6443"),
            ("https://cp-1:6443/", "https://cp-1:6443"),
            ("cp-1:7000", "https://cp-1:7000"),
            ("cp-1", "https://cp-1:6443"),
            ("[fd00::1]:6443", "https://[fd00::1]:6443"),
            ("http://127.0.0.1:8080", "http://127.0.0.1:8080"),
        ] {
            assert_eq!(address(text), Ok(expected.to_owned()), "{text}");
        }

        for wrong in [
            "",
            "ftp://cp-1",
            "https://cp-1:6443/api",
            "https://",
            "cp-1:port",
            "cp 1",
            "https://me:word@cp-1",
            "cp-1#x",
        ] {
            assert!(address(wrong).is_err(), "{wrong}");
            assert!(tls_address(wrong).is_err(), "{wrong}");
        }

        assert_eq!(tls_address("cp-1"), Ok("https://cp-1:6443".to_owned()));
        assert!(tls_address("http://127.0.0.1:8080").is_err());
    }

    /// With an admin key and a tenant's key, as the environment file of `quiltd dev` sets them, each route gets the key
    /// that it needs. If `--token-file` has a tenant's key, that key is used for all routes.
    #[test]
    fn each_route_gets_its_key() {
        let directory = std::env::temp_dir().join(format!("quiltd-keys-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&directory).expect("a directory");
        let file = |name: &str, key: &str| {
            std::fs::write(directory.join(name), key).expect("a file");
            Some(directory.join(name))
        };
        let connection = |token_file, tenant_key_file| Connection {
            tenant_key_file,
            ..Connection::new(Vec::new(), None, token_file)
        };
        let key = |connection: &Connection, path| connection.key(path).expect("readable");

        let both = connection(file("admin.key", "qa_a\n"), file("api.key", "qk_t\n"));
        assert_eq!(key(&both, "/api/admin/tenants").as_deref(), Some("qa_a"));
        for path in ["/api/clusters", "/api/k8s/apply", "/clusters/default/api/v1/pods"] {
            assert_eq!(key(&both, path).as_deref(), Some("qk_t"), "{path}");
        }

        let own = connection(file("acme.key", "qk_acme"), file("api.key", "qk_t"));
        assert_eq!(key(&own, "/api/clusters").as_deref(), Some("qk_acme"));
        assert_eq!(key(&connection(None, None), "/api/clusters"), None);

        let missing = connection(Some(directory.join("missing")), None).key("/api/clusters").expect_err("an error");
        assert!(format!("{missing:#}").starts_with("--token-file: "), "{missing:#}");
        std::fs::remove_dir_all(directory).expect("removes");
    }

    #[test]
    fn durations_are_parsed() {
        for (text, ms) in
            [("5s", 5_000), ("500ms", 500), ("2m", 120_000), ("1h", 3_600_000), ("7", 7_000), ("1.5s", 1_500)]
        {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in ["", "s", "5d", "-1s", "0s", "5 s"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
