//! `quiltd token`: replica tokens, with which new replicas join.

use std::time::Duration;

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::operators::{CreatedReplicaToken, NewReplicaToken, ReplicaTokens, TokenInfo};
use quilt_host::output;
use reqwest::Method;

use crate::client::{Connection, duration};
use crate::format::Output;
use crate::listing::{cell, timestamp};

const TOKENS: &str = "/api/admin/replica-tokens";

/// Create, list and revoke replica tokens, for quiltd server --join. These are not the tokens for quiltd setup.
///
/// For a host, a node or a login, use quiltd setup token. For an API key, use quiltd tenant key or quiltd operator keys.
///
/// A replica token is for a replica that you start yourself, with quiltd server --join URL --token-file FILE. The token
/// contains the hash of the control plane's CA certificate, by which the new replica authenticates the control plane.
/// The token is shown once; save it to a file.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd token create --ca ca.crt --token-file admin.key > replica.token\n  quiltd token create --uses 2 --ttl 10m --ca ca.crt --token-file admin.key > replica.token\n  quiltd token revoke 7d1f... --ca ca.crt --token-file admin.key"
)]
pub(crate) struct Token {
    #[command(subcommand)]
    verb: TokenVerb,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum TokenVerb {
    /// Create and print a token for quiltd server --join. For a host, use quiltd setup token host.
    #[command(
        after_help = "Examples:\n  quiltd token create --ca ca.crt --token-file admin.key > replica.token\n  quiltd token create --uses 2 --ttl 10m --ca ca.crt --token-file admin.key > replica.token"
    )]
    Create {
        /// How long the token is valid, from 1m to 24h.
        #[arg(long, default_value = "60m", value_parser = duration, value_name = "DURATION")]
        ttl: Duration,
        /// How many replicas may join with the token.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100), value_name = "N")]
        uses: u64,
        #[command(flatten)]
        output: Output,
    },
    /// List the replica tokens that are still valid.
    #[command(
        after_help = "Examples:\n  quiltd token list --ca ca.crt --token-file admin.key\n  quiltd token list -o json --ca ca.crt --token-file admin.key"
    )]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Revoke a replica token, effective at once on every replica. Replicas that joined with the token stay.
    #[command(
        after_help = "Examples:\n  quiltd token revoke 7d1f0c5e-8f0a-4a8c-9d55-1f2f0b7c9a11 --ca ca.crt --token-file admin.key"
    )]
    Revoke {
        /// ID of the token, as shown by list.
        id: String,
    },
}

impl Token {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match &self.verb {
            TokenVerb::Create { ttl, uses, output } => {
                let body = NewReplicaToken { ttl_secs: Some(ttl.as_secs()), max_uses: Some(*uses), host: None };
                let created: Verbatim<CreatedReplicaToken> = self.connection.request(&Method::POST, TOKENS, &body)?;
                // Only the token is printed, so that it can be redirected to a file.
                output.show(&created, |created| output::line(&created.token))
            }
            TokenVerb::List { output } => {
                output.show(&self.connection.get::<Verbatim<ReplicaTokens>>(TOKENS)?, |list| {
                    output::table(&["TOKEN", "USES LEFT", "EXPIRES"], &list.tokens.iter().map(row).collect::<Vec<_>>());
                })
            }
            TokenVerb::Revoke { id } => {
                self.connection.execute(&Method::DELETE, &format!("{TOKENS}/{id}"), &())?;
                output::line(&format!("token {id} revoked"));
                Ok(())
            }
        }
    }
}

fn row(token: &TokenInfo) -> Vec<String> {
    let uses = format!("{} of {}", token.uses_left, token.max_uses);
    vec![token.token_id.clone(), uses, cell(timestamp(token.expires_at))]
}
