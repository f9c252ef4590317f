//! [`SetupToken`]: one line with all that a replica, a node or a person needs to find a control plane, to trust it, and
//! to join it or log in.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::FutureExt;
use quilt_agent::roots;
use quilt_api_types::admin_keys::{AdminRole, LoginToken, NewLoginToken};
use quilt_api_types::clusters::{Cluster, Clusters, JoinToken, NewJoinToken};
use quilt_api_types::operators::{CreatedReplicaToken, Endpoint, NewReplicaToken};
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::identity::token::{ReplicaToken, ca_hash};
use quilt_host::{http, input, output};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use crate::client::session::{Limit, Request, Session};
use crate::client::{Connection, block_on, duration, may_be_public, tls_address, whole_seconds};
use crate::find;

const CA: &str = "/api/admin/ca";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The difference between clocks above which a warning is printed. `quiltd status` raises an alarm at the same value.
const CLOCKS_DIFFER_SECS: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Purpose {
    /// For quiltd setup host, on one host.
    Host,
    /// For quiltd setup server.
    Server,
    /// For quiltd setup agent.
    Agent,
    /// For quiltd login.
    Login,
}

impl Purpose {
    const fn name(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Login => "login",
        }
    }

    pub(crate) fn hint(self) -> String {
        format!("make a new token where quiltd status works: quiltd setup token {}", self.name())
    }
}

/// The content of a token. The token's text is `quiltd-PURPOSE.`, followed by this struct as JSON in Base64.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SetupToken {
    pub(crate) addresses: Vec<String>,
    /// SHA-256 of the CA certificate.
    ca: String,
    /// The credential: a *replica token* for a new replica, a *join token* for a new node, or a *login token* that a
    /// person exchanges for an admin key.
    pub(crate) secret: String,
    /// The ID of the cluster that agents join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<String>,
    /// The Pod range of that cluster, against which a host's routes are checked before it joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pod_cidr: Option<String>,
    /// Whether one of the addresses is a public name, which the CAs of the system verify.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_public: bool,
}

/// A replica of the token's control plane.
pub(crate) struct Reached {
    pub(crate) url: String,
    pub(crate) ca_pem: String,
}

impl SetupToken {
    fn text(&self, purpose: Purpose) -> String {
        format!("quiltd-{}.{}", purpose.name(), URL_SAFE_NO_PAD.encode(serde_json::json!(self).to_string()))
    }

    /// Finds the token for `purpose` in a text, which may have tokens for other purposes too.
    fn parse(text: &str, purpose: Purpose) -> Result<Self, String> {
        let prefix = format!("quiltd-{}.", purpose.name());
        let (_, rest) = text.split_once(&prefix).ok_or_else(|| format!("expected a line that begins with {prefix}"))?;
        let mut encoded = String::new();

        // Terminals and mail programs break long lines, so pieces are appended until they form a token.
        let mut found = None;
        for part in rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_').take(500) {
            encoded.push_str(part);
            found = URL_SAFE_NO_PAD.decode(&encoded).ok().and_then(|json| serde_json::from_slice::<Self>(&json).ok());
            if found.is_some() {
                break;
            }
        }

        let is_url = |url: &String| tls_address(url).as_ref() == Ok(url);
        let found = found.filter(|token| !token.addresses.is_empty() && token.addresses.iter().all(is_url));
        found.ok_or_else(|| "it is cut off or changed; copy the whole line".to_owned())
    }

    pub(crate) fn read(file: &Path, purpose: Purpose) -> anyhow::Result<Self> {
        if file.to_str().is_some_and(|text| text.starts_with("quiltd-") && text.len() > 100) {
            let error = Failure::Usage("--join-file takes a file, not the token itself".to_owned());
            return Err(hinted(error, "use --join-file -, and paste the token"));
        }

        let text = if input::is_stdin(file) && std::io::stdin().is_terminal() {
            output::note(&format!("Paste the line that begins with quiltd-{}, and press Enter:", purpose.name()));
            std::io::stdin().lines().next().transpose()?.unwrap_or_default()
        } else {
            input::read(file)?
        };
        Self::parse(&text, purpose).map_err(|why| {
            hinted(Failure::Usage(format!("no valid token in {}: {why}", input::name(file))), purpose.hint())
        })
    }

    /// Asks all addresses at once, and takes the first that has the token's CA.
    pub(crate) fn reach(&self) -> anyhow::Result<Reached> {
        let attempts = self.addresses.iter().map(|url| self.fetch_ca(url).boxed_local());
        block_on(async { Ok(futures::future::select_ok(attempts).await?.0) })
    }

    async fn fetch_ca(&self, url: &str) -> anyhow::Result<Reached> {
        let get = async |client: reqwest::Client| match client.get(format!("{url}{CA}")).send().await {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(http::response_error(response).await),
            Err(error) => {
                let why = exit::first_line(&http::unreachable(url, Some(""), &error));
                let hint = if http::is_certificate_time_error(&error) {
                    http::CLOCK_HINT.to_owned()
                } else {
                    let way = http::find_proxy().map_or("", |_| " through HTTPS_PROXY, or add that to NO_PROXY");
                    format!("check that this host can connect to {}{way}", self.addresses.join(" or "))
                };
                Err(hinted(Failure::Unavailable(why), hint))
            }
        };

        let response = get(http::unverified_client(REQUEST_TIMEOUT)?).await?;
        check_clock(url, &response);
        let pin = ReplicaToken { secret: String::new(), ca_hash: self.ca.clone() };
        let pinned = pin.authority(&response.text().await?).ok().flatten().ok_or_else(|| {
            let error = Failure::Refused(format!("the CA certificate of '{url}' does not match the token"));
            hinted(error, "check that the token is of this control plane, and that no proxy intercepts TLS")
        })?;

        // While the CA is being replaced, there are several CAs. The first answer was not verified, and the token
        // vouches for only one CA in it. So fetch the CAs again, over TLS that is verified with that one.
        let system = if self.is_public { roots::SYSTEM_LINE } else { "" };
        let ca_pem = get(http::client(Some(&(pinned + system)), REQUEST_TIMEOUT)?).await?.text().await?;
        Ok(Reached { url: url.to_owned(), ca_pem: ca_pem + system })
    }
}

/// Returns the host of a URL, unless it is a name.
pub(crate) fn ip_of(url: &str) -> Option<std::net::IpAddr> {
    reqwest::Url::parse(url).ok()?.host_str()?.trim_matches(['[', ']']).parse().ok()
}

fn check_clock(url: &str, response: &reqwest::Response) {
    let date = response.headers().get("date").and_then(|date| jiff::fmt::rfc2822::parse(date.to_str().ok()?).ok());
    let secs = date.map_or(0, |date| date.timestamp().as_second().abs_diff(jiff::Timestamp::now().as_second()));
    if secs > CLOCKS_DIFFER_SECS {
        output::note(&format!("warning: the clocks of this host and of '{url}' differ by {secs} s; see timedatectl"));
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct NewSetupToken {
    /// The command that the token is for.
    purpose: Purpose,
    /// How long the token is valid, from 1m to 24h.
    #[arg(long, default_value = "1h", value_parser = duration, value_name = "DURATION")]
    ttl: Duration,
    /// How many replicas or nodes may join with the token; 1 by default.
    #[arg(long, value_name = "N")]
    uses: Option<u32>,
    /// Name or ID of the cluster that agents join; by default the built-in cluster 'default'.
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// For a login token: the admin key that quiltd login gets can only read.
    #[arg(long)]
    view: bool,
    /// For a login token: how long the admin key that quiltd login gets is valid; without a limit by default.
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    key_ttl: Option<Duration>,
    /// For a server token: the host whose replica joins with it.
    #[arg(skip)]
    host: Option<String>,
    /// For an agent token: whether the node shares its host with a replica.
    #[arg(skip)]
    is_beside_replica: bool,
}

impl NewSetupToken {
    /// Returns the tokens that the first replica of a new control plane prints.
    pub(crate) fn first() -> [Self; 3] {
        [Self::new(Purpose::Server, Some(2)), Self::new(Purpose::Agent, Some(100)), Self::new(Purpose::Login, None)]
    }

    pub(crate) const fn new(purpose: Purpose, uses: Option<u32>) -> Self {
        Self {
            purpose,
            ttl: Duration::from_secs(3_600),
            uses,
            cluster: None,
            view: false,
            key_ttl: None,
            host: None,
            is_beside_replica: false,
        }
    }

    /// Returns a token for one replica. With the name of a `host`, that replica stays a learner until it is promoted.
    pub(crate) fn for_replica_of(host: Option<String>) -> Self {
        Self { host, ..Self::new(Purpose::Server, None) }
    }

    /// Returns a token for the node on the host of a replica.
    pub(crate) fn for_node_beside_replica() -> Self {
        Self { is_beside_replica: true, ..Self::new(Purpose::Agent, None) }
    }

    /// Whether the CAs of the system may vouch for the control plane. They may not on the host of a replica: it receives
    /// the root key, and its node runs whatever the control plane sends.
    const fn may_trust_system(&self) -> bool {
        matches!(self.purpose, Purpose::Agent | Purpose::Login) && !self.is_beside_replica
    }

    pub(crate) fn request(&self, connection: &Connection) -> anyhow::Result<SetupToken> {
        let trusted = connection.read_ca()?;
        block_on(Box::pin(self.create(&Session::open(connection, Limit::Total)?, &trusted)))
    }

    pub(crate) fn print(&self, connection: &Connection) -> anyhow::Result<()> {
        let misplaced = [
            ("--uses", self.uses.is_some() && matches!(self.purpose, Purpose::Login | Purpose::Host)),
            ("--cluster", self.cluster.is_some() && self.purpose != Purpose::Agent),
            ("--view", self.view && self.purpose != Purpose::Login),
            ("--key-ttl", self.key_ttl.is_some() && self.purpose != Purpose::Login),
        ];
        if let Some((flag, _)) = misplaced.iter().find(|(_, is_misplaced)| *is_misplaced) {
            return Err(Failure::Usage(format!("{flag} has no effect on {} tokens", self.purpose.name())).into());
        }

        output::line(&self.request(connection)?.text(self.purpose));
        Ok(())
    }

    /// `trusted` is the CA file by which the session verifies the control plane.
    async fn create(&self, session: &Session, trusted: &str) -> anyhow::Result<SetupToken> {
        let ca = ca_hash(&session.send(&Request::get(CA)).await?.text().await?)?;
        let Endpoint { url: shared, public_certificate, .. } = session.get("/api/admin/endpoint").await?;
        let uses = self.uses.unwrap_or(1);

        let mut cluster = None;
        let mut pod_cidr = None;
        let secret = match self.purpose {
            Purpose::Server => {
                let body = NewReplicaToken {
                    ttl_secs: Some(self.ttl.as_secs()),
                    max_uses: Some(uses.into()),
                    host: self.host.clone(),
                };
                session.request::<CreatedReplicaToken>(&Method::POST, "/api/admin/replica-tokens", &body).await?.token
            }
            Purpose::Agent => {
                let word = self.cluster.as_deref().unwrap_or("default");
                let all: Clusters = session.get("/api/clusters").await?;
                let id = cluster.insert(find::cluster(&all, word)?);
                pod_cidr = all.clusters.into_iter().find(|it| it.id == *id).map(|it| it.pod_cidr);
                let body = NewJoinToken { ttl_secs: Some(whole_seconds(self.ttl)), max_uses: Some(uses.into()) };
                let path = format!("/api/clusters/{id}/join-tokens");
                session.request::<JoinToken>(&Method::POST, &path, &body).await?.join_token
            }
            // A host's token is a login token too. The host exchanges it for an admin key, with which it then makes the
            // tokens for its replica and its node.
            Purpose::Login | Purpose::Host => {
                if self.purpose == Purpose::Host {
                    pod_cidr = session.get::<Cluster>("/api/clusters/default").await.ok().map(|it| it.pod_cidr);
                }
                let body = NewLoginToken {
                    ttl_secs: Some(self.ttl.as_secs()),
                    role: self.view.then_some(AdminRole::View),
                    key_ttl_secs: self.key_ttl.map(|ttl| ttl.as_secs()),
                };
                session.request::<LoginToken>(&Method::POST, "/api/admin/login-tokens", &body).await?.token
            }
        };

        let is_by_name = session.urls().iter().any(|url| may_be_public(url));
        let has_public_name = public_certificate.is_some() || is_by_name && roots::includes_system(trusted);
        let is_public = has_public_name && self.may_trust_system();

        let mut addresses = session.urls();
        if let Some(url) = shared.and_then(|url| tls_address(&url).ok()) {
            if public_certificate.is_some() && !is_public {
                // The holder of the token could not verify this name.
                addresses.retain(|other| *other != url);
                if addresses.is_empty() {
                    let error =
                        Failure::Usage(format!("a replica cannot join by '{url}', whose certificate is public"));
                    return Err(hinted(error, "add the address of a replica to --address"));
                }
            } else if !addresses.contains(&url) {
                addresses.push(url);
            }
        }
        addresses.retain(|url| url.starts_with("https://"));

        // Loopback addresses are of no use to another host, and stay only if there are no others.
        let is_local = |url: &String| {
            let host = reqwest::Url::parse(url).ok().and_then(|url| url.host_str().map(str::to_owned));
            matches!(host.as_deref(), Some("127.0.0.1" | "localhost" | "[::1]"))
        };
        if !addresses.iter().all(is_local) {
            addresses.retain(|url| !is_local(url));
        }
        anyhow::ensure!(!addresses.is_empty(), "a token needs an https URL in --address");
        Ok(SetupToken { addresses, ca, secret, cluster, pod_cidr, is_public })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(address: &str) -> SetupToken {
        SetupToken {
            pod_cidr: None,
            is_public: false,
            addresses: vec![address.into()],
            ca: "a1".repeat(32),
            secret: "qj_a".into(),
            cluster: None,
        }
    }

    #[test]
    fn nothing_on_the_host_of_a_replica_trusts_the_system() {
        let [server, host, agent, login] =
            [Purpose::Server, Purpose::Host, Purpose::Agent, Purpose::Login].map(|it| NewSetupToken::new(it, None));

        assert!([agent, login].iter().all(NewSetupToken::may_trust_system));
        assert!(![server, host, NewSetupToken::for_node_beside_replica()].iter().any(NewSetupToken::may_trust_system));
    }

    /// A token is accepted with a line break at any position, and refused if it is truncated at any position.
    #[test]
    fn tokens_are_read_as_people_pass_them_on() {
        let token = token("https://10.0.0.1:6443");
        let text = token.text(Purpose::Agent);
        let other = token.text(Purpose::Login);

        for at in "quiltd-agent.".len()..text.len() {
            let (head, tail) = text.split_at(at);
            let passed_on = format!("{other}\r\n> \"{head}\r\n> {tail}\"\r\n{other}");
            assert_eq!(SetupToken::parse(&passed_on, Purpose::Agent).as_ref(), Ok(&token));
            assert!(SetupToken::parse(head, Purpose::Agent).expect_err(head).starts_with("it is cut off"));
        }

        assert_eq!(
            SetupToken::parse(&text, Purpose::Server),
            Err("expected a line that begins with quiltd-server.".into())
        );
    }

    #[test]
    fn a_token_leads_to_tls_only() {
        assert!(SetupToken::parse(&token("http://10.0.0.1:6443").text(Purpose::Login), Purpose::Login).is_err());
    }
}
