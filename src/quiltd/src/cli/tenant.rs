//! `quiltd tenant`: tenants, their API keys and their tokens.

use std::time::Duration;

use clap::Subcommand;
use reqwest::Method;
use serde_json::{Value, json};

use crate::cli::client::{Connection, duration};
use crate::cli::confirm::Confirm;
use crate::cli::format::Output;
use crate::exit::{Failure, hinted};
use crate::output;

/// Create, list, disable and delete tenants, and create API keys and tokens for them.
///
/// A tenant owns Quilt clusters. Its API key gives access to them, on both the Quilt API and the Kubernetes API, and is
/// shown once. So does a token, for a limited time. A tenant is given by its name or its ID.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd tenant create acme --ca ca.crt --token-file admin.key\n  quiltd tenant list --ca ca.crt --token-file admin.key\n  quiltd tenant create acme -o jsonpath={.api_key} --ca ca.crt --token-file admin.key > acme.key"
)]
pub(crate) struct Tenant {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a tenant and its first API key.
    #[command(
        after_help = "Examples:\n  quiltd tenant create acme\n  quiltd tenant create acme -o jsonpath={.api_key} > acme.key"
    )]
    Create {
        /// Name of the tenant, 1 to 128 printable characters; unique in the control plane.
        name: String,
    },
    /// List tenants.
    #[command(after_help = "Examples:\n  quiltd tenant list\n  quiltd tenant list -o json")]
    List,
    /// Create another API key for a tenant, which may do less than the first one.
    ///
    /// The key is shown once. Without TENANT it is for the tenant whose own key is used.
    #[command(
        after_help = "Examples:\n  quiltd tenant key acme\n  quiltd tenant key acme -o jsonpath={.api_key} > acme.key\n  quiltd tenant key --role view --name auditor --ttl 8h --token-file acme.key"
    )]
    Key {
        /// Name or ID of the tenant.
        tenant: Option<String>,
        #[command(flatten)]
        new: NewKey,
    },
    /// List the API keys of a tenant, without their secrets.
    ///
    /// Without TENANT it lists those of the tenant whose own key is used.
    #[command(after_help = "Examples:\n  quiltd tenant keys acme\n  quiltd tenant keys --token-file acme.key -o json")]
    Keys {
        /// Name or ID of the tenant.
        tenant: Option<String>,
    },
    /// Revoke an API key, effective at once on every replica.
    ///
    /// Without TENANT it is one of the tenant whose own key is used.
    #[command(
        allow_missing_positional = true,
        after_help = "Examples:\n  quiltd tenant revoke-key acme 0d9f7a1e-6f0c-4f0e-9c53-3a7f1c0f5a11\n  quiltd tenant revoke-key 0d9f7a1e-6f0c-4f0e-9c53-3a7f1c0f5a11 --token-file acme.key"
    )]
    RevokeKey {
        /// Name or ID of the tenant.
        tenant: Option<String>,
        /// ID of the key, as printed when it was created.
        key: String,
    },
    /// Create a token and print it. It gives the same access as an API key, and expires.
    #[command(
        after_help = "Examples:\n  quiltd tenant token acme > acme.token\n  quiltd tenant token acme --ttl 8h -o json"
    )]
    Token {
        /// Name or ID of the tenant.
        tenant: String,
        /// How long the token is valid, from 1m to 24h.
        #[arg(long, default_value = "1h", value_parser = duration, value_name = "DURATION")]
        ttl: Duration,
    },
    /// Revoke all tokens of a tenant, effective at once on every replica. Its API keys stay valid.
    #[command(after_help = "Examples:\n  quiltd tenant revoke-tokens acme")]
    RevokeTokens {
        /// Name or ID of the tenant.
        tenant: String,
    },
    /// Reject all keys and tokens of a tenant until it is enabled again. Running workloads continue.
    #[command(after_help = "Examples:\n  quiltd tenant disable acme")]
    Disable {
        /// Name or ID of the tenant.
        tenant: String,
    },
    /// Accept the keys and tokens of a disabled tenant again.
    #[command(after_help = "Examples:\n  quiltd tenant enable acme")]
    Enable {
        /// Name or ID of the tenant.
        tenant: String,
    },
    /// Delete a tenant with its keys, its clusters and everything in them. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd tenant delete acme\n  quiltd tenant delete acme --yes")]
    Delete {
        /// Name or ID of the tenant.
        tenant: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

/// What a new key may do.
#[derive(Debug, clap::Args)]
struct NewKey {
    /// What the key may do: view reads everything but Secrets, edit also runs workloads, admin also manages nodes and
    /// permissions; owner, the default, may do everything.
    #[arg(long, value_parser = ["view", "edit", "admin", "owner"], value_name = "ROLE")]
    role: Option<String>,
    /// ID of the only cluster that the key opens.
    #[arg(long, value_name = "ID")]
    only_cluster: Option<String>,
    /// How long the key is valid, such as 8h or 720h; by default for ever.
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Name of the key, for lists and the audit log.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

impl NewKey {
    fn body(&self) -> Value {
        let Self { role, only_cluster, ttl, name } = self;
        json!({ "role": role, "cluster_id": only_cluster, "ttl_secs": ttl.map(|ttl| ttl.as_secs()), "name": name })
    }
}

impl Tenant {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match &self.verb {
            Verb::Create { name } => {
                let created = self.request(&Method::POST, TENANTS, Some(&json!({ "name": name })))?;
                self.output.show(&created, |created| {
                    output::table(
                        &["TENANT", "NAME", "API KEY (shown once)"],
                        &[vec![text(&created["tenant_id"]), text(&created["name"]), text(&created["api_key"])]],
                    );
                })
            }
            Verb::List => {
                let list = self.request(&Method::GET, TENANTS, None)?;
                self.output.show(&list, |list| {
                    let rows = list["tenants"].as_array().into_iter().flatten().map(|tenant| {
                        let disabled = if tenant["disabled"].as_bool() == Some(true) { "disabled" } else { "active" };
                        vec![text(&tenant["tenant_id"]), text(&tenant["name"]), disabled.to_owned()]
                    });
                    output::table(&["TENANT", "NAME", "STATE"], &rows.collect::<Vec<_>>());
                })
            }
            Verb::Key { tenant, new } => {
                let created = self.request(&Method::POST, &self.keys(tenant.as_deref())?, Some(&new.body()))?;
                self.output.show(&created, |created| {
                    let row = vec![text(&created["key_id"]), text(&created["api_key"])];
                    output::table(&["KEY", "API KEY (shown once)"], &[row]);
                })
            }
            Verb::Keys { tenant } => {
                let list = self.request(&Method::GET, &self.keys(tenant.as_deref())?, None)?;
                self.output.show(&list, |list| {
                    let rows: Vec<_> = list["keys"].as_array().into_iter().flatten().map(key_row).collect();
                    output::table(&["KEY", "NAME", "ROLE", "CLUSTER", "EXPIRES"], &rows);
                })
            }
            Verb::RevokeKey { tenant, key } => {
                self.request(&Method::DELETE, &format!("{}/{key}", self.keys(tenant.as_deref())?), None)?;
                output::note(&format!("key {key} revoked"));
                Ok(())
            }
            Verb::Token { tenant, ttl } => {
                let path = format!("{TENANTS}/{}/tokens", self.id(tenant)?);
                let created = self.request(&Method::POST, &path, Some(&json!({ "ttl_secs": ttl.as_secs() })))?;
                // Only the token, so that it can be redirected to a file.
                self.output.show(&created, |created| output::line(&text(&created["token"])))
            }
            Verb::RevokeTokens { tenant } => {
                self.request(&Method::DELETE, &format!("{TENANTS}/{}/tokens", self.id(tenant)?), None)?;
                output::note(&format!("all tokens of tenant '{tenant}' revoked"));
                Ok(())
            }
            Verb::Disable { tenant } => {
                self.change(tenant, &json!({ "disabled": true }), "disabled: its keys and tokens are rejected")
            }
            Verb::Enable { tenant } => {
                self.change(tenant, &json!({ "disabled": false }), "enabled: its keys and tokens are accepted")
            }
            Verb::Delete { tenant, confirm } => {
                let id = self.id(tenant)?;
                confirm.ask(&format!("delete tenant '{tenant}', its keys, its clusters and everything in them?"))?;
                self.request(&Method::DELETE, &format!("{TENANTS}/{id}"), None)?;
                output::note(&format!("tenant '{tenant}' deleted"));
                Ok(())
            }
        }
    }

    fn request(&self, method: &Method, path: &str, body: Option<&Value>) -> anyhow::Result<Value> {
        self.connection.request(method, path, body)
    }

    fn change(&self, tenant: &str, change: &Value, result: &str) -> anyhow::Result<()> {
        self.request(&Method::PATCH, &format!("{TENANTS}/{}", self.id(tenant)?), Some(change))?;
        output::note(&format!("tenant '{tenant}' {result}"));
        Ok(())
    }

    /// The path of a tenant's keys; of the own ones without a tenant.
    fn keys(&self, tenant: Option<&str>) -> anyhow::Result<String> {
        tenant.map_or_else(|| Ok("/api/keys".to_owned()), |tenant| Ok(format!("{TENANTS}/{}/keys", self.id(tenant)?)))
    }

    /// The ID of a tenant given by name or ID.
    fn id(&self, tenant: &str) -> anyhow::Result<String> {
        let list = self.request(&Method::GET, TENANTS, None)?;
        find(&list, tenant)
            .ok_or_else(|| hinted(Failure::NotFound(format!("tenant '{tenant}' not found")), "see quiltd tenant list"))
    }
}

const TENANTS: &str = "/api/admin/tenants";

/// IDs come before names, so that no tenant can pose as another by taking its ID as a name.
fn find(list: &Value, tenant: &str) -> Option<String> {
    let by = |field: &str| list["tenants"].as_array()?.iter().find(|one| one[field] == tenant);
    by("tenant_id").or_else(|| by("name"))?["tenant_id"].as_str().map(str::to_owned)
}

fn key_row(key: &Value) -> Vec<String> {
    let expires = key["expires_at"].as_i64().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    let or_none = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    vec![
        text(&key["key_id"]),
        or_none(text(&key["name"])),
        text(&key["role"]),
        or_none(text(&key["cluster_id"])),
        expires.map_or_else(|| "-".to_owned(), |at| at.to_string()),
    ]
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::find;

    #[test]
    fn a_tenant_named_like_the_id_of_another_is_not_found_by_it() {
        let list = json!({"tenants": [{"tenant_id": "t-1", "name": "t-2"}, {"tenant_id": "t-2", "name": "acme"}]});
        assert_eq!(find(&list, "acme").as_deref(), Some("t-2"));
        assert_eq!(find(&list, "t-2").as_deref(), Some("t-2"));
        assert_eq!(find(&list, "t-1").as_deref(), Some("t-1"));
        assert_eq!(find(&list, "other"), None);
    }
}
