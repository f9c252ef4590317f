//! `quiltd operator token-keys`: the keys that sign the tokens of service accounts.

use clap::Subcommand;
use jiff::Timestamp;
use reqwest::Method;
use serde_json::Value;

use crate::cli::client::Connection;
use crate::cli::confirm::Confirm;
use crate::cli::format::Output;
use crate::output;

/// List, replace and retire the keys that sign the service-account tokens of a cluster.
///
/// To replace a key, rotate, wait until all clients have new tokens, and retire the old key. Agents replace the tokens of
/// their Pods at once.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator token-keys list --ca ca.crt --token-file admin.key\n  quiltd operator token-keys rotate --ca ca.crt --token-file admin.key"
)]
pub(crate) struct TokenKeys {
    #[command(subcommand)]
    verb: Verb,
    /// ID of the cluster.
    #[arg(long, global = true, default_value = "default", value_name = "ID")]
    cluster: String,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the keys, oldest first.
    #[command(after_help = "Examples:\n  quiltd operator token-keys list --ca ca.crt --token-file admin.key")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Sign new tokens with a new key. Tokens of the old keys stay valid.
    #[command(after_help = "Examples:\n  quiltd operator token-keys rotate --ca ca.crt --token-file admin.key")]
    Rotate,
    /// End all tokens of a key, on every replica. Secrets with one get a new token. Asks for confirmation.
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
            Verb::List { output } => output.show(&self.connection.request(&Method::GET, &path, None)?, table),
            Verb::Rotate => {
                let made = self.connection.request(&Method::POST, &path, None)?;
                let key = made["key_id"].as_str().unwrap_or_default();
                output::line(&format!(
                    "new tokens are signed with key {key}; retire the old one when all clients have new tokens"
                ));
                Ok(())
            }
            Verb::Retire { key, confirm } => {
                confirm.ask(&format!("end all service-account tokens that key {key} has signed?"))?;
                self.connection.request(&Method::DELETE, &format!("{path}/{key}"), None)?;
                output::line(&format!("key {key} is retired, and its tokens are refused"));
                Ok(())
            }
        }
    }
}

fn table(keys: &Value) {
    let rows = keys["keys"].as_array().into_iter().flatten().map(|key| {
        let created_at = key["created_at"].as_i64().and_then(|seconds| Timestamp::from_second(seconds).ok());
        let created_at = created_at.map_or_else(|| "-".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M").to_string());
        let signs = if key["signs"] == true { "yes" } else { "no" };
        vec![key["key_id"].as_str().unwrap_or_default().to_owned(), created_at, signs.to_owned()]
    });
    output::table(&["KEY", "CREATED", "SIGNS NEW TOKENS"], &rows.collect::<Vec<_>>());
}
