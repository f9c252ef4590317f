//! `quiltd login`: connects `quiltd` and kubectl on this machine to a control plane.
//!
//! A *login* is the stored addresses, CA certificate and API key of a control plane. A *login token* is a single-use
//! secret that comes with the addresses, and is exchanged for an *admin key*, the API key of an operator.

mod merge;
mod stored;

use std::path::PathBuf;

use anyhow::Context;
use quilt_agent::roots;
use quilt_api_types::admin_keys::{self, CreatedAdminKey};

use self::merge::UserKubeconfig;
pub(super) use self::stored::StoredLogin;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::tls::files;
use quilt_host::{http, machine, output};

use super::client::{Connection, DEFAULT_ADDRESS, block_on};
use super::confirm::Confirm;
use super::kubeconfig::Kubeconfig;
use crate::client::session::{Limit, Request, Session};
use crate::setup_token::{Purpose, Reached, SetupToken};

/// Connect quiltd and kubectl on this machine to a control plane.
///
/// A login token is exchanged for an admin key of your own. The key, the addresses and the CA are stored in
/// ~/.config/quiltd, and used by every command that is given no --ca. Your kubeconfig gets a context that survives the
/// failure of a replica.
///
/// Without a token, the command stores the connection options. Use this form also to switch to another stored
/// --context, to store a new --address, or to fetch the new CA after a replacement.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd login --join-file -\n  quiltd login --join-file login.token --context staging\n  quiltd login --address https://cp-1:6443 --ca ca.crt --token-file admin.key\n  quiltd login --context staging"
)]
pub(crate) struct Login {
    /// File with a login token, as printed by quiltd setup token login, or - for standard input.
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Name of this login and of its context in the kubeconfig; by default the current one, or quilt for the first
    /// login. QUILTD_CONTEXT chooses the login for other commands too.
    #[arg(long, env = stored::CONTEXT, value_parser = context_name, value_name = "NAME")]
    context: Option<String>,
    /// Name of the new key, for quiltd operator keys list and the audit log; USER@HOST by default.
    #[arg(long, requires = "join_file", value_name = "NAME")]
    name: Option<String>,
    /// Kubeconfig to add the context to; by default the one that kubectl uses.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

fn context_name(text: &str) -> Result<String, &'static str> {
    let is_valid =
        text.starts_with(char::is_alphanumeric) && text.chars().all(|c| c.is_alphanumeric() || "-_.@".contains(c));
    if is_valid { Ok(text.to_owned()) } else { Err("expected letters and digits, also with - _ . @ among them") }
}

/// The addresses, the CA and the key that a login stores.
struct Access {
    addresses: Vec<String>,
    ca_pem: String,
    key: String,
}

impl Login {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let token = self.join_file.as_deref().map(|file| SetupToken::read(file, Purpose::Login)).transpose()?;
        self.log_in(token.map(|token| (token, Purpose::Login))).map(drop)
    }

    /// Returns the login that `quiltd setup host` makes for its own host.
    pub(crate) fn of_host(connection: Connection, confirm: Confirm) -> Self {
        Self { join_file: None, context: None, name: None, kubeconfig: None, confirm, connection }
    }

    /// Stores a login, and adds its context to the user's kubeconfig. Without a token, the login is made from the
    /// connection options.
    pub(crate) fn log_in(&self, token: Option<(SetupToken, Purpose)>) -> anyhow::Result<StoredLogin> {
        if let Some(plain) = self.connection.address.iter().find(|url| url.starts_with("http://")) {
            return Err(Failure::Usage(format!("a login needs https URLs in --address, not {plain}")).into());
        }

        let context = self.context.clone().or_else(stored::current_context);
        let context = context.as_deref().unwrap_or(stored::FIRST_CONTEXT);

        // A login token works only once, so every step that can fail comes before the token is used.
        let mut kubeconfig = UserKubeconfig::open(self.kubeconfig.clone())?;
        let directory = stored::directory(context)?;
        files::private_dir(&directory)?;
        let confirm = |ca_pem: &str| self.confirm_replacement(context, &kubeconfig, ca_pem);
        let access = match token {
            Some((token, purpose)) => self.redeem_token(token, purpose, confirm)?,
            None => {
                let access = self.check_connection()?;
                confirm(&access.ca_pem)?;
                access
            }
        };

        let ca = directory.join("ca.crt");
        let token_file = directory.join("key");
        files::write_private(&token_file, access.key.as_bytes())?;
        files::write_public(&ca, access.ca_pem.as_bytes())?;
        let mut login = StoredLogin { addresses: access.addresses, ca, token_file };
        login.store(context)?;

        let Connection { timeout, discovery, .. } = self.connection.clone();
        let command = Kubeconfig::with_failover(Connection { timeout, discovery, ..login.connection() });
        login.addresses = command.discover()?.1;
        login.store(context)?;
        kubeconfig.add(context, &command.render()?)?;
        kubeconfig.write()?;

        output::line(&format!("logged in; the current context of {} is {context}", kubeconfig.path.display()));
        let overrides = ["QUILTD_ADDRESS", "QUILTD_CA", "QUILTD_TOKEN_FILE"].into_iter();
        let overrides: Vec<_> = overrides.filter(|name| std::env::var_os(name).is_some()).collect();
        if !overrides.is_empty() {
            output::note(&format!("warning: variables override this login; run unset {}", overrides.join(" ")));
        }
        Ok(login)
    }

    /// Asks now what [`Self::log_in`] would ask, for a command that must not fail at its end.
    pub(crate) fn confirm_early(&self, ca_pem: &str) -> anyhow::Result<()> {
        let context = stored::current_context().unwrap_or_else(|| stored::FIRST_CONTEXT.to_owned());
        self.confirm_replacement(&context, &UserKubeconfig::open(self.kubeconfig.clone())?, ca_pem)
    }

    /// Asks before the key of another control plane is overwritten.
    fn confirm_replacement(&self, context: &str, kubeconfig: &UserKubeconfig, ca_pem: &str) -> anyhow::Result<()> {
        let is_other = match StoredLogin::read(context)? {
            Some(login) => files::read(&login.ca).is_ok_and(|stored| !http::share_certificate(&stored, ca_pem)),
            None => kubeconfig.has(context),
        };
        if !is_other {
            return Ok(());
        }

        self.confirm
            .ask(&format!("The context {context} has other credentials; --context NAME keeps them. Replace them?"))
    }

    /// Exchanges a login token for a new admin key. `confirm` is called with the CA before the token is used.
    fn redeem_token(
        &self,
        mut token: SetupToken,
        purpose: Purpose,
        confirm: impl Fn(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Access> {
        let mut addresses = token.addresses.clone();
        // Try `--address` too, because the token's addresses may be unreachable from outside the replicas' network.
        token.addresses.extend(self.connection.address.iter().filter(|url| *url != DEFAULT_ADDRESS).cloned());
        let Reached { url, ca_pem } = token.reach()?;
        confirm(&ca_pem)?;

        let name = self.name.clone().unwrap_or_else(|| {
            let user = std::env::var_os("USER").unwrap_or_else(|| "user".into());
            format!("{}@{}", user.display(), machine::hostname().as_deref().unwrap_or("localhost"))
        });
        let request = http::client(Some(&ca_pem), self.connection.timeout)?.post(format!("{url}/api/admin/login"));
        let request = request.bearer_auth(&token.secret).json(&admin_keys::Login { name });
        let created: CreatedAdminKey = block_on(async {
            let response = request.send().await.map_err(|error| http::unreachable(&url, Some(&ca_pem), &error))?;
            match response.status() {
                reqwest::StatusCode::UNAUTHORIZED => {
                    Err(Failure::Refused("the login token is used up or expired".into())).hint(purpose.hint())
                }
                status if status.is_success() => Ok(response.json().await?),
                _ => Err(http::response_error(response).await),
            }
        })?;

        addresses.retain(|other| *other != url);
        addresses.insert(0, url);
        Ok(Access { addresses, ca_pem, key: created.key })
    }

    fn check_connection(&self) -> anyhow::Result<Access> {
        if self.connection.token_file.is_none() {
            let error = Failure::Usage("--join-file is required, or --address, --ca and --token-file".into());
            return Err(error).hint(Purpose::Login.hint());
        }

        self.connection.status()?;
        let session = Session::open(&self.connection, Limit::Total)?;
        // The request makes the session learn the replicas.
        let current = block_on(async { Ok(session.send(&Request::get("/api/admin/ca")).await?.text().await?) })?;
        let ca_pem = roots::update(&self.connection.read_ca()?, &current);
        Ok(Access {
            addresses: session.urls(),
            ca_pem,
            key: self.connection.key("")?.context("--token-file is empty")?,
        })
    }
}
