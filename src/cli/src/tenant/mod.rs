//! `quiltd tenant`: manages tenants, which own clusters, and their API keys, tokens and budgets.

mod budget;

use std::time::Duration;

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::keys::{self, CreatedKey, Key, Keys, Role};
use quilt_api_types::tenants::{
    self, CreatedTenant, DeletedTenants, NewTenant, NewToken, PodSecurityFloor, PodSecurityLevel, TenantChange,
    Tenants, Token,
};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_kube_api::store::tenant_policy::BUILT_IN_TENANT;
use reqwest::Method;

use self::budget::BudgetVerb;
use crate::client::{Connection, duration, whole_seconds};
use crate::deletion::{self, Deletion};
use crate::format::Output;
use crate::listing::{cell, timestamp};

/// Create, list, disable and delete tenants, create API keys and tokens for them, and set their budgets.
///
/// A tenant owns Quilt clusters. Its API key gives access to them, on both the Quilt API and the Kubernetes API, and is
/// shown once. A token gives the same access for a limited time. A budget limits what a tenant may store and request.
/// Specify a tenant by its name or its ID.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd tenant create acme --ca ca.crt --token-file admin.key\n  quiltd tenant list --ca ca.crt --token-file admin.key\n  quiltd tenant create acme -o jsonpath={.api_key} --ca ca.crt --token-file admin.key > acme.key"
)]
pub(crate) struct Tenant {
    #[command(subcommand)]
    verb: TenantVerb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum TenantVerb {
    /// Create a tenant and its first API key.
    #[command(
        after_help = "Examples:\n  quiltd tenant create acme\n  quiltd tenant create acme -o jsonpath={.api_key} > acme.key"
    )]
    Create {
        /// Name of the tenant, 1 to 128 printable characters; unique in the control plane.
        name: String,
    },
    /// List tenants, with the usage and the limits of each.
    #[command(after_help = "Examples:\n  quiltd tenant list\n  quiltd tenant list -o json")]
    List {
        /// List instead the deleted tenants that can still be undeleted.
        #[arg(long)]
        deleted: bool,
    },
    /// Create another API key for a tenant, optionally with fewer permissions than the first key.
    ///
    /// The key is shown once. Without TENANT, the new key is for the tenant that your API key belongs to.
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
    /// Without TENANT, lists the keys of the tenant that your API key belongs to.
    #[command(after_help = "Examples:\n  quiltd tenant keys acme\n  quiltd tenant keys --token-file acme.key -o json")]
    Keys {
        /// Name or ID of the tenant.
        tenant: Option<String>,
    },
    /// Revoke an API key, effective at once on every replica.
    ///
    /// Without TENANT, revokes a key of the tenant that your API key belongs to.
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
    /// Create and print a token for a tenant. The token gives the same access as an API key, and expires.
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
    /// Revoke all tokens of a tenant at once, and the API keys that were created with them. The tenant's other keys
    /// stay valid.
    #[command(after_help = "Examples:\n  quiltd tenant revoke-tokens acme")]
    RevokeTokens {
        /// Name or ID of the tenant.
        tenant: String,
    },
    /// Show and change a tenant's budget: its limits on storage, objects and requests.
    #[command(
        subcommand,
        after_help = "Examples:\n  quiltd tenant budget show acme\n  quiltd tenant budget set acme --bytes 2GiB --pods 5000"
    )]
    Budget(BudgetVerb),
    /// Set the Pod Security level that all new Pods of a tenant must meet, whatever their namespaces say.
    #[command(after_help = "Examples:\n  quiltd tenant pod-security acme baseline")]
    PodSecurity {
        /// Name or ID of the tenant.
        tenant: String,
        /// The level; privileged, the default, allows everything.
        #[arg(value_parser = PodSecurityLevel::NAMES.to_vec())]
        level: String,
    },
    /// Refuse a tenant's users and programs until it is enabled again, and pause its controllers. Nodes and Pods continue.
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
    #[command(after_help = "Examples:\n  quiltd tenant delete acme\n  quiltd tenant delete acme --now --yes")]
    Delete {
        /// Name or ID of the tenant.
        tenant: String,
        #[command(flatten)]
        deletion: Deletion,
    },
    /// Bring back a tenant that was deleted within the last day, with its keys, its budget and its clusters.
    #[command(after_help = "Examples:\n  quiltd tenant undelete acme\n  quiltd tenant undelete acme --name acme-old")]
    Undelete {
        /// Name or ID of the deleted tenant. If several have this name, the one that was deleted last is chosen.
        tenant: String,
        /// New name for the tenant, if its former name is in use.
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
}

/// What a new key may do.
#[derive(Debug, clap::Args)]
struct NewKey {
    /// What the key may do: view reads everything but Secrets, edit also runs workloads, admin also manages nodes and
    /// permissions; owner, the default, may do everything.
    #[arg(long, value_parser = Role::NAMES.to_vec(), value_name = "ROLE")]
    role: Option<String>,
    /// ID of the only cluster that the key grants access to.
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
    fn body(&self) -> keys::NewKey {
        let Self { role, only_cluster, ttl, name } = self;
        keys::NewKey {
            name: name.clone(),
            role: role.clone(),
            cluster_id: only_cluster.clone(),
            ttl_secs: ttl.map(whole_seconds),
        }
    }
}

impl Tenant {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let connection = &self.connection;
        match &self.verb {
            TenantVerb::Create { name } => {
                let created: Verbatim<CreatedTenant> =
                    connection.request(&Method::POST, TENANTS, &NewTenant { name: name.clone() })?;
                self.output.show(&created, |created| {
                    let row = vec![created.tenant_id.clone(), created.name.clone(), created.api_key.clone()];
                    output::table(&["TENANT", "NAME", "API KEY (shown once)"], &[row]);
                })
            }
            TenantVerb::List { deleted: true } => deletion::list::<DeletedTenants>(connection, &self.output),
            TenantVerb::List { deleted: false } => {
                self.output.show(&connection.get::<Verbatim<Tenants>>(TENANTS)?, |list| {
                    table(&list.tenants);
                    budget::warn(&list.tenants, list.budgets_enforced);
                })
            }
            TenantVerb::Key { tenant, new } => {
                let created: Verbatim<CreatedKey> =
                    connection.request(&Method::POST, &self.keys(tenant.as_deref())?, &new.body())?;
                self.output.show(&created, |created| {
                    let row = vec![created.key.key_id.clone(), created.api_key.clone()];
                    output::table(&["KEY", "API KEY (shown once)"], &[row]);
                })
            }
            TenantVerb::Keys { tenant } => {
                let list: Verbatim<Keys> = connection.get(&self.keys(tenant.as_deref())?)?;
                self.output.show(&list, |list| {
                    let rows: Vec<_> = list.keys.iter().map(key_row).collect();
                    output::table(&["KEY", "NAME", "ROLE", "CLUSTER", "EXPIRES"], &rows);
                })
            }
            TenantVerb::RevokeKey { tenant, key } => {
                connection.execute(&Method::DELETE, &format!("{}/{key}", self.keys(tenant.as_deref())?), &())?;
                output::note(&format!("key {key} revoked"));
                Ok(())
            }
            TenantVerb::Token { tenant, ttl } => {
                let path = format!("{TENANTS}/{}/tokens", self.id(tenant)?);
                let body = NewToken { ttl_secs: Some(whole_seconds(*ttl)) };
                let created: Verbatim<Token> = connection.request(&Method::POST, &path, &body)?;
                // Only the token, so that it can be redirected to a file.
                self.output.show(&created, |created| output::line(&created.token))
            }
            TenantVerb::RevokeTokens { tenant } => {
                connection.execute(&Method::DELETE, &format!("{TENANTS}/{}/tokens", self.id(tenant)?), &())?;
                output::note(&format!("all tokens of tenant '{tenant}' revoked"));
                Ok(())
            }
            TenantVerb::Budget(verb) => self.run_budget(verb),
            TenantVerb::PodSecurity { tenant, level } => {
                let path = format!("{TENANTS}/{}/pod-security", self.id(tenant)?);
                connection.execute(&Method::PATCH, &path, &PodSecurityFloor { floor: level.clone() })?;
                output::note(&format!("new Pods of tenant '{tenant}' must meet the level {level}"));
                Ok(())
            }
            TenantVerb::Disable { tenant } => {
                self.change(tenant, &TenantChange { disabled: true }, "disabled: its keys and tokens are rejected")
            }
            TenantVerb::Enable { tenant } => {
                self.change(tenant, &TenantChange { disabled: false }, "enabled: its keys and tokens are accepted")
            }
            TenantVerb::Delete { tenant, deletion } => {
                deletion.run::<DeletedTenants>(connection, tenant, self.id(tenant), |id| {
                    anyhow::ensure!(
                        !deletion.dry_run || id != BUILT_IN_TENANT,
                        "the built-in tenant cannot be deleted"
                    );
                    Ok(format!("delete tenant '{tenant}', its keys and all that it owns{}", self.count_owned(id)?))
                })
            }
            TenantVerb::Undelete { tenant, name } => {
                let undeleted: Verbatim<tenants::Tenant> =
                    deletion::undelete::<DeletedTenants, _>(connection, tenant, name.clone())?;
                self.output.show(&undeleted, |undeleted| table(std::slice::from_ref(undeleted)))
            }
        }
    }

    /// Counts what a tenant owns, as a phrase such as ` (1 cluster, 140 objects, 12 pods)`. It is empty if the replica
    /// reports no usage for the tenant.
    fn count_owned(&self, id: &str) -> anyhow::Result<String> {
        let Tenants { tenants, .. } = self.connection.get(TENANTS)?;
        let usage = tenants.iter().find(|tenant| tenant.tenant_id == id).and_then(|tenant| tenant.usage);
        let Some(usage) = usage else { return Ok(String::new()) };

        let counts = [(usage.clusters, "cluster"), (usage.objects, "object"), (usage.pods, "pod")];
        let counts = counts.map(|(count, one)| output::counted(count.unsigned_abs(), one, &format!("{one}s")));
        Ok(format!(" ({})", counts.join(", ")))
    }

    fn change(&self, tenant: &str, change: &TenantChange, result: &str) -> anyhow::Result<()> {
        self.connection.execute(&Method::PATCH, &format!("{TENANTS}/{}", self.id(tenant)?), change)?;
        output::note(&format!("tenant '{tenant}' {result}"));
        Ok(())
    }

    /// Returns the API path of a tenant's keys. Without `tenant`, these are the keys of the caller's own tenant.
    fn keys(&self, tenant: Option<&str>) -> anyhow::Result<String> {
        tenant.map_or_else(|| Ok("/api/keys".to_owned()), |tenant| Ok(format!("{TENANTS}/{}/keys", self.id(tenant)?)))
    }

    /// The ID of a tenant given by name or ID.
    fn id(&self, tenant: &str) -> anyhow::Result<String> {
        Ok(find(&self.connection.get(TENANTS)?, tenant)?.tenant_id.clone())
    }
}

pub(super) const TENANTS: &str = "/api/admin/tenants";

/// Finds a tenant by ID or name. IDs come before names, so that no tenant can pose as another by taking its ID as a
/// name.
pub(super) fn find<'a>(Tenants { tenants, .. }: &'a Tenants, word: &str) -> anyhow::Result<&'a tenants::Tenant> {
    let by_id = tenants.iter().find(|tenant| tenant.tenant_id == word);
    let found = by_id.or_else(|| tenants.iter().find(|tenant| tenant.name == word));
    found.ok_or_else(|| hinted(Failure::NotFound(format!("tenant '{word}' not found")), "see quiltd tenant list"))
}

fn table(tenants: &[tenants::Tenant]) {
    let rows = tenants.iter().map(|tenant| {
        let state = if tenant.disabled { "disabled" } else { "active" };
        let row = [tenant.tenant_id.clone(), tenant.name.clone(), state.to_owned()];
        row.into_iter().chain(budget::usage_cells(tenant)).collect()
    });
    let header = [&["TENANT", "NAME", "STATE"][..], &budget::USAGE_COLUMNS].concat();
    output::table(&header, &rows.collect::<Vec<_>>());
}

fn key_row(key: &Key) -> Vec<String> {
    let expires = cell(key.expires_at.and_then(timestamp));
    vec![key.key_id.clone(), cell(Some(&key.name)), key.role.clone(), cell(key.cluster_id.as_ref()), expires]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::find;
    use crate::format::typed;

    #[test]
    fn a_tenant_named_like_the_id_of_another_is_not_found_by_it() {
        let list = json!({"tenants": [{"tenant_id": "t-1", "name": "t-2"}, {"tenant_id": "t-2", "name": "acme"}]});
        let list = typed(list);
        let id = |word| find(&list, word).ok().map(|tenant| tenant.tenant_id.as_str());

        assert_eq!(id("acme"), Some("t-2"));
        assert_eq!(id("t-2"), Some("t-2"));
        assert_eq!(id("t-1"), Some("t-1"));
        assert_eq!(id("other"), None);
    }
}
