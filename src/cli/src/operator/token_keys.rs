//! `quiltd operator token-keys`: the keys that sign the tokens of service accounts.

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::keys::{self, TokenKey};
use quilt_host::output;
use reqwest::Method;

use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::{cell, timestamp};

/// List, replace and retire the keys that sign the service-account tokens of a cluster.
///
/// To replace a key, run rotate, wait until all clients have new tokens, and retire the old key. Agents replace the
/// tokens of their Pods at once.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator token-keys list --ca ca.crt --token-file admin.key\n  quiltd operator token-keys rotate --ca ca.crt --token-file admin.key"
)]
pub(crate) struct TokenKeys {
    #[command(subcommand)]
    verb: TokenKeysVerb,
    /// ID of the cluster.
    #[arg(long, global = true, default_value = "default", value_name = "ID")]
    cluster: String,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum TokenKeysVerb {
    /// List the keys that sign service-account tokens, oldest first.
    #[command(after_help = "Examples:\n  quiltd operator token-keys list --ca ca.crt --token-file admin.key")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Sign new service-account tokens with a new key. Tokens of the old keys stay valid.
    #[command(after_help = "Examples:\n  quiltd operator token-keys rotate --ca ca.crt --token-file admin.key")]
    Rotate,
    /// Revoke all service-account tokens that a key has signed, on every replica. Secrets that hold such a token get a
    /// new one. Asks for confirmation.
    #[command(
        after_help = "Examples:\n  quiltd operator token-keys retire 0f0e8c1a-77b2-4f0e-9a55-2c1d4f6a8e90 --yes --ca ca.crt --token-file admin.key"
    )]
    Retire {
        /// ID of the key, as listed.
        #[arg(value_name = "KEY")]
        key: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl TokenKeys {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let path = format!("/api/admin/clusters/{}/token-keys", self.cluster);
        match self.verb {
            TokenKeysVerb::List { output } => {
                output.show(&self.connection.get::<Verbatim<keys::TokenKeys>>(&path)?, |list| table(&list.keys))
            }
            TokenKeysVerb::Rotate => {
                let TokenKey { key_id: key, .. } = self.connection.request(&Method::POST, &path, &())?;
                output::line(&format!(
                    "new tokens are signed with key {key}; retire the old one when all clients have new tokens"
                ));
                Ok(())
            }
            TokenKeysVerb::Retire { key, confirm } => {
                confirm.ask(&format!("revoke all service-account tokens that key {key} has signed?"))?;
                self.connection.execute(&Method::DELETE, &format!("{path}/{key}"), &())?;
                output::line(&format!("key {key} is retired, and its tokens are refused"));
                Ok(())
            }
        }
    }
}

fn table(keys: &[TokenKey]) {
    let rows = keys.iter().map(|key| {
        let created_at = cell(timestamp(key.created_at).map(|time| time.strftime("%Y-%m-%d %H:%M")));
        vec![key.key_id.clone(), created_at, if key.signs { "yes" } else { "no" }.to_owned()]
    });
    output::table(&["KEY", "CREATED", "SIGNS NEW TOKENS"], &rows.collect::<Vec<_>>());
}
