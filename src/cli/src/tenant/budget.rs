//! `quiltd tenant budget`: shows and changes a tenant's *budget*, its limits on storage, objects and requests, and
//! shows how much of it is used.

use clap::Subcommand;
use quilt_api_types::tenants::{Budget, Enforcement, LIMIT_MAX, OwnTenant, Tenant, Tenants, UNLIMITED};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_values::size::{format_size, parse_size};
use reqwest::Method;

use super::TENANTS;
use crate::listing::cell;

/// A warning names each tenant that uses at least this percentage of a limit.
const NEARLY_FULL: i128 = 90;

#[derive(Debug, Subcommand)]
pub(super) enum BudgetVerb {
    /// Show a tenant's budget (its limits on storage, objects and requests) and its usage.
    ///
    /// Without TENANT, shows the tenant that your API key belongs to.
    #[command(
        after_help = "Examples:\n  quiltd tenant budget show acme\n  quiltd tenant budget show --token-file acme.key -o json"
    )]
    Show {
        /// Name or ID of the tenant.
        tenant: Option<String>,
    },
    /// Change limits of a tenant. A limit below the tenant's usage deletes nothing except finished Pods.
    #[command(
        after_help = "Examples:\n  quiltd tenant budget set acme --bytes 2GiB --pods 5000\n  quiltd tenant budget set default --objects unlimited"
    )]
    Set {
        /// Name or ID of the tenant.
        tenant: String,
        #[command(flatten)]
        limits: NewLimits,
    },
    /// Reset all limits of a tenant to the default budget.
    #[command(after_help = "Examples:\n  quiltd tenant budget reset acme")]
    Reset {
        /// Name or ID of the tenant.
        tenant: String,
    },
    /// Enforce the budgets (the limits) of all tenants. A new control plane enforces them by default.
    #[command(after_help = "Examples:\n  quiltd tenant budget on")]
    On,
    /// Stop enforcing the budgets of all tenants. Their limits stay stored, and usage is still shown.
    #[command(after_help = "Examples:\n  quiltd tenant budget off")]
    Off,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(super) struct NewLimits {
    /// Size of the tenant's objects and their history, such as 2GiB or 500Mi, or unlimited.
    #[arg(long, value_parser = size, allow_hyphen_values = true, value_name = "SIZE")]
    bytes: Option<i64>,
    /// Number of objects of all kinds, or unlimited.
    #[arg(long, value_parser = count, allow_hyphen_values = true, value_name = "N")]
    objects: Option<i64>,
    /// Number of Pods, or unlimited.
    #[arg(long, value_parser = count, allow_hyphen_values = true, value_name = "N")]
    pods: Option<i64>,
    /// Number of clusters, or unlimited.
    #[arg(long, value_parser = count, allow_hyphen_values = true, value_name = "N")]
    clusters: Option<i64>,
    /// Requests per minute, of all the tenant's keys and users together, or unlimited.
    #[arg(long, value_parser = count, allow_hyphen_values = true, value_name = "N")]
    requests: Option<i64>,
    /// Size of the backups of the tenant's volumes, such as 500GiB, or unlimited.
    #[arg(long, value_parser = size, allow_hyphen_values = true, value_name = "SIZE")]
    backup_bytes: Option<i64>,
}

fn limit(text: &str, amount: Option<i64>, expected: &str) -> Result<i64, String> {
    match amount {
        _ if text.eq_ignore_ascii_case("unlimited") => Ok(UNLIMITED),
        Some(amount @ 0..=LIMIT_MAX) => Ok(amount),
        Some(1..) => Err("too large; use unlimited".into()),
        _ => Err(format!("expected {expected}, or unlimited")),
    }
}

fn count(text: &str) -> Result<i64, String> {
    limit(text, text.parse().ok(), "a whole number that is not negative")
}

fn size(text: &str) -> Result<i64, String> {
    // A size that ends in `m` is refused, since Kubernetes would read 500m as half a byte.
    let is_milli = text.trim_end().trim_end_matches(['B', 'b']).ends_with('m');
    let bytes = if is_milli { None } else { parse_size(text) };
    limit(text, bytes, "a size such as 2GiB, 500Mi or 1.5GB")
}

/// One limit of a tenant.
struct Row {
    name: &'static str,
    used: Option<i64>,
    /// The limit, or `None` if the replica runs a quiltd release that does not know this limit.
    allowed: Option<i64>,
}

impl Row {
    fn all(tenant: &Tenant) -> impl Iterator<Item = Self> {
        let used = tenant.usage.map(|usage| [usage.bytes, usage.objects, usage.pods, usage.clusters]);
        let backup_bytes = tenant.usage.map(|usage| usage.backup_bytes);
        let limits = tenant.budget.limits().into_iter().enumerate();
        limits.map(move |(at, (name, allowed))| Self {
            name,
            used: match name {
                "backup_bytes" => allowed.and(backup_bytes),
                _ => used.and_then(|used| used.get(at).copied()),
            },
            allowed,
        })
    }

    fn text(&self, amount: Option<i64>) -> String {
        cell(amount.map(|amount| match amount {
            UNLIMITED => "unlimited".to_owned(),
            bytes if self.name.ends_with("bytes") => format_size(bytes),
            count => count.to_string(),
        }))
    }

    /// Returns the usage and the limit, such as `12/100`.
    fn share(&self) -> String {
        match self.allowed {
            None | Some(UNLIMITED) => self.text(self.used),
            allowed => format!("{}/{}", self.text(self.used), self.text(allowed)),
        }
    }

    fn is_nearly_full(&self) -> bool {
        let limited = self.used.zip(self.allowed).filter(|(_, allowed)| *allowed != UNLIMITED);
        limited.is_some_and(|(used, allowed)| i128::from(used) * 100 >= i128::from(allowed) * NEARLY_FULL)
    }
}

/// The columns that [`usage_cells`] fills.
pub(super) const USAGE_COLUMNS: [&str; 4] = ["BYTES", "OBJECTS", "PODS", "CLUSTERS"];

pub(super) fn usage_cells(tenant: &Tenant) -> impl Iterator<Item = String> {
    Row::all(tenant).take(USAGE_COLUMNS.len()).map(|row| row.share())
}

/// Returns a warning for each tenant that is near a limit, and one if budgets are not enforced.
fn warnings(tenants: &[Tenant], budgets_enforced: Option<bool>) -> Vec<String> {
    let mut warnings = Vec::new();
    for tenant in tenants {
        let rows = Row::all(tenant).filter(Row::is_nearly_full);
        let limits: Vec<_> = rows.map(|row| format!("{} {}", row.name, row.share())).collect();
        if !limits.is_empty() {
            let name = output::printable(&tenant.name);
            warnings.push(format!("tenant '{name}' is at or near its budget: {}", limits.join(", ")));
        }
    }

    if budgets_enforced == Some(false) {
        warnings.push("budgets are not enforced; to enforce them: quiltd tenant budget on".to_owned());
    }
    warnings
}

pub(super) fn warn(tenants: &[Tenant], budgets_enforced: Option<bool>) {
    for warning in warnings(tenants, budgets_enforced) {
        output::note(&format!("warning: {warning}"));
    }
}

impl super::Tenant {
    pub(super) fn run_budget(&self, verb: &BudgetVerb) -> anyhow::Result<()> {
        let connection = &self.connection;
        let path = |tenant: &str| anyhow::Ok(format!("{TENANTS}/{}/budget", self.id(tenant)?));
        let tenant = match verb {
            BudgetVerb::Show { tenant: Some(tenant) } if connection.has_admin_key()? => tenant,
            BudgetVerb::Show { tenant } => return self.show_own_budget(tenant.as_deref()),
            BudgetVerb::Set { tenant, limits } => {
                let NewLimits { bytes, objects, pods, clusters, requests, backup_bytes } = *limits;
                connection.execute(
                    &Method::PATCH,
                    &path(tenant)?,
                    &Budget { bytes, objects, pods, clusters, requests, backup_bytes },
                )?;
                tenant
            }
            BudgetVerb::Reset { tenant } => {
                connection.execute(&Method::DELETE, &path(tenant)?, &())?;
                tenant
            }
            BudgetVerb::On => return self.enforce(true),
            BudgetVerb::Off => return self.enforce(false),
        };

        let list: Tenants = connection.get(TENANTS)?;
        self.show_budget(super::find(&list, tenant)?, list.budgets_enforced)
    }

    fn show_own_budget(&self, named: Option<&str>) -> anyhow::Result<()> {
        let OwnTenant { tenant, budgets_enforced } = self.connection.get("/api/tenant")?;
        if let Some(other) = named.filter(|named| *named != tenant.name && *named != tenant.tenant_id) {
            let failure = Failure::NotFound(format!("this key does not belong to tenant '{other}'"));
            return Err(hinted(failure, "leave out the tenant, or use an admin key"));
        }
        self.show_budget(&tenant, Some(budgets_enforced))
    }

    fn show_budget(&self, tenant: &Tenant, budgets_enforced: Option<bool>) -> anyhow::Result<()> {
        self.output.show(tenant, |tenant| {
            let rows = Row::all(tenant).map(|row| vec![row.name.to_owned(), row.text(row.used), row.text(row.allowed)]);
            output::table(&["LIMIT", "USED", "BUDGET"], &rows.collect::<Vec<_>>());
            warn(std::slice::from_ref(tenant), budgets_enforced);
        })
    }

    fn enforce(&self, enforced: bool) -> anyhow::Result<()> {
        self.connection.execute(&Method::PATCH, "/api/admin/budgets", &Enforcement { enforced })?;
        output::note(if enforced { "budgets are enforced" } else { "budgets are not enforced" });
        if enforced {
            warn(&self.connection.get::<Tenants>(TENANTS)?.tenants, None);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn limits_are_read_as_people_type_them() {
        for (text, bytes) in [
            ("2GiB", 2 << 30),
            ("500Mi", 500 << 20),
            ("1.5 GiB", 3 << 29),
            ("1.5GB", 1_500_000_000),
            ("64KB", 64_000),
            ("64KiB", 64 << 10),
            ("4096", 4096),
            ("0", 0),
            ("unlimited", UNLIMITED),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for wrong in ["", "B", "GiB", "-1", "-1Gi", "500m", "500m ", "500mB", "5mb", "2 gigs", "1Ei", "none"] {
            assert!(size(wrong).is_err_and(|error| error.contains("unlimited")), "{wrong}");
        }

        assert_eq!(["0", "5000", "unlimited"].map(count), [Ok(0), Ok(5000), Ok(UNLIMITED)]);
        assert!(["", "-1", "1.5", "5k", "9007199254740992"].into_iter().all(|wrong| count(wrong).is_err()));
    }

    #[test]
    fn tenants_near_their_budget_are_named() {
        let tenant = |name: &str, pods: i64| {
            let usage = json!({"bytes": 1536, "objects": 500, "pods": pods, "clusters": 1});
            json!({"name": name, "usage": usage, "budget": {"bytes": 1 << 30, "objects": -1, "pods": 100, "clusters": 9}})
        };
        let list: Tenants = typed(json!({"tenants": [tenant("a", 89), tenant("b", 100), {"name": "of 0.2.0"}]}));

        assert_eq!(warnings(&list.tenants, Some(true)), ["tenant 'b' is at or near its budget: pods 100/100"]);
        assert_eq!(usage_cells(&list.tenants[0]).collect::<Vec<_>>(), ["1.5KiB/1GiB", "500", "89/100", "1/9"]);
        assert!(warnings(&list.tenants[2..], None).is_empty());
        assert_eq!(warnings(&[], Some(false)).len(), 1);
    }
}
