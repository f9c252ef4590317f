//! [`Keys`]: the admin keys on this host's disk that its control plane accepts. [`Admission`] gets a key for a host that
//! has none.

use std::path::Path;
use std::time::Duration;

use quilt_api_types::admin_keys::{self, AdminKeys, CreatedAdminKey};
use quilt_api_types::hosts::{HostKey, HostParts, NewHost};
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::{http, machine, secret};
use reqwest::{Method, StatusCode};
use serde::Serialize;

use super::journal;
use crate::client::{ADMIN_KEY_PREFIX, Connection, block_on};
use crate::host::parts::{self, HOSTS, KEYS};
use crate::login::StoredLogin;
use crate::setup_token::{Purpose, Reached, SetupToken};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Keys {
    /// Uses the first key that works.
    pub(super) connection: Connection,
    /// The IDs of the keys that were made for this host. A key that somebody has brought along is not among them.
    pub(super) own: Vec<String>,
}

/// Returns root's login, if it is for the control plane with this CA.
pub(super) fn find_login(ca_pem: &str) -> Option<StoredLogin> {
    StoredLogin::choose(None).ok().flatten().filter(|login| has_ca(&login.ca, ca_pem))
}

pub(super) fn has_ca(file: &Path, ca_pem: &str) -> bool {
    files::read(file).is_ok_and(|own| http::share_certificate(&own, ca_pem))
}

impl Keys {
    /// Tries the key of the host's join, the key that its replica has made at its first start, and root's login. Returns
    /// `None` if all are refused, and fails if the control plane does not answer.
    pub(super) fn find(addresses: &[String], ca: &Path, data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let made_here = [journal::key_file(), ReplicaFiles::new(data_dir).new_admin_key()];
        let login = find_login(&files::read(ca)?).map(|login| login.token_file);
        // `quiltd login` names a key after the machine on which it runs.
        let suffix = machine::hostname().map(|name| format!("@{name}"));

        let mut first = None;
        let mut own = Vec::new();
        for file in made_here.iter().chain(&login).filter(|file| file.exists()) {
            let connection = Connection::new(addresses.to_vec(), Some(ca.to_owned()), Some(file.clone()));
            let AdminKeys { keys, own_id, .. } = match connection.get(KEYS) {
                Ok(keys) => keys,
                Err(error) if exit::is_temporary(&error) => return Err(error),
                Err(_refused) => continue,
            };

            let is_named_here = |name: &str| suffix.as_ref().is_some_and(|suffix| name.ends_with(suffix));
            let is_own =
                made_here.contains(file) || keys.iter().any(|key| key.id == own_id && is_named_here(&key.name));
            if is_own && !own.contains(&own_id) {
                own.push(own_id);
            }
            first.get_or_insert(connection);
        }

        Ok(first.map(|connection| Self { connection, own }))
    }

    /// Records that these keys and the other parts are on one host. A control plane keeps no such records while it has
    /// a replica of an earlier release.
    pub(super) fn record(&self, parts: &HostParts) -> anyhow::Result<()> {
        let parts = HostParts { keys: self.own.clone(), ..parts.clone() };
        parts::optional(self.connection.execute(&Method::POST, HOSTS, &parts)).map(drop)
    }
}

/// The requests of a host that has only its token.
pub(super) struct Admission {
    pub(super) token: SetupToken,
    pub(super) reached: Reached,
}

/// Whether a token can still be exchanged for a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Validity {
    Valid,
    UsedUp,
}

pub(super) fn refuse_used_token() -> anyhow::Error {
    hinted(Failure::Refused("the token is used up or expired".into()), Purpose::Host.hint())
}

impl Admission {
    /// Asks whether a host with these parts can join. That changes nothing.
    pub(super) fn check(&self, parts: &HostParts) -> anyhow::Result<Validity> {
        let checked = self.post(&format!("{HOSTS}/join"), &NewHost { parts: parts.clone(), key: None });
        // A replica of an earlier release lacks the route.
        Ok(if matches!(parts::optional(checked)?, Some(None)) { Validity::UsedUp } else { Validity::Valid })
    }

    /// Exchanges the token for the host's admin key. The key is on the disk before the control plane hears of it.
    pub(super) fn get_key(&self, parts: &HostParts) -> anyhow::Result<()> {
        let key = secret::credential(ADMIN_KEY_PREFIX)?;
        journal::write_file(&journal::key_file(), &key)?;

        let name: String = format!("root@{}", parts.name).chars().take(128).collect();
        let key = Some(HostKey { name: name.clone(), sha256: secret::sha256_hex(&key) });
        let admitted = self.post(&format!("{HOSTS}/join"), &NewHost { parts: parts.clone(), key });
        if let Some(answer) = parts::optional(admitted)? {
            return answer.map(drop).ok_or_else(refuse_used_token);
        }

        // The control plane has a replica of an earlier release, and can only log the host in.
        let answer = self.post("/api/admin/login", &admin_keys::Login { name })?.ok_or_else(refuse_used_token)?;
        journal::write_file(&journal::key_file(), &serde_json::from_str::<CreatedAdminKey>(&answer)?.key)
    }

    /// Returns the body of the response, or `None` if the token is refused.
    fn post(&self, path: &str, body: &impl Serialize) -> anyhow::Result<Option<String>> {
        let Reached { url, ca_pem } = &self.reached;
        let request = http::client(Some(ca_pem), REQUEST_TIMEOUT)?.post(format!("{url}{path}"));
        let request = request.bearer_auth(&self.token.secret).json(body);

        block_on(async {
            let response = request.send().await.map_err(|error| http::unreachable(url, Some(ca_pem), &error))?;
            match response.status() {
                StatusCode::UNAUTHORIZED => Ok(None),
                status if status.is_success() => Ok(Some(response.text().await?)),
                _ => Err(http::response_error(response).await),
            }
        })
    }
}
