//! `quiltd operator limits`: shows and changes the rate limits for the requests of users.

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::operators::{self, LimitChanges};
use quilt_host::output;
use quilt_kube_api::limits::Settings;
use reqwest::Method;

use crate::client::Connection;
use crate::format::Output;

const LIMITS: &str = "/api/admin/limits";

/// Show and change how many requests each user may send.
///
/// The limits are on in new control planes. Changes take effect within a second on every replica.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator limits show --ca ca.crt --token-file admin.key\n  quiltd operator limits set --write 200"
)]
pub(crate) struct Limits {
    #[command(subcommand)]
    verb: LimitsVerb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum LimitsVerb {
    /// Show the rate limits, and the rules that give certain users, groups or namespaces a limit of their own.
    #[command(after_help = "Examples:\n  quiltd operator limits show\n  quiltd operator limits show -o json")]
    Show,
    /// Start limiting the requests of users.
    #[command(after_help = "Examples:\n  quiltd operator limits on")]
    On,
    /// Stop limiting the requests of users. The configured limits are kept.
    #[command(after_help = "Examples:\n  quiltd operator limits off")]
    Off,
    /// Change the limits. Each limit counts the requests of one user in one time window, unless the option says
    /// otherwise.
    #[command(after_help = "Examples:\n  quiltd operator limits set --list 500 --write 200")]
    Set(Numbers),
    /// Give certain users, groups or namespaces a limit of their own, for their reads, writes and deletions together.
    #[command(
        after_help = "Examples:\n  quiltd operator limits rule ci --group robots --namespace ci --requests 600\n  quiltd operator limits rule backup --user velero --unlimited"
    )]
    Rule(NewRule),
    /// Remove a rule.
    #[command(after_help = "Examples:\n  quiltd operator limits remove-rule ci")]
    RemoveRule {
        /// Name of the rule.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Numbers {
    /// Length of the time window in which requests are counted, in seconds.
    #[arg(long, value_name = "SECONDS")]
    window: Option<u32>,
    /// Requests that list objects.
    #[arg(long, value_name = "N")]
    list: Option<u32>,
    /// Reads of single objects.
    #[arg(long, value_name = "N")]
    get: Option<u32>,
    /// Creations and changes.
    #[arg(long, value_name = "N")]
    write: Option<u32>,
    /// Deletions.
    #[arg(long, value_name = "N")]
    delete: Option<u32>,
    /// All requests of a node.
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// All requests of a controller, a service account or an administrator of a cluster.
    #[arg(long, value_name = "N")]
    controllers: Option<u32>,
    /// Watches of a user that are open at once on one replica.
    #[arg(long, value_name = "N")]
    watches: Option<u32>,
    /// Requests of a user that wait for their turn on one replica.
    #[arg(long, value_name = "N")]
    queue: Option<u32>,
}

#[derive(Debug, clap::Args)]
struct NewRule {
    /// Name of the rule. An existing rule with this name is replaced.
    name: String,
    /// Name of a user; may be repeated.
    #[arg(long, value_name = "USER")]
    user: Vec<String>,
    /// Group of the user; may be repeated.
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Namespace that requests are for; may be repeated.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: Vec<String>,
    /// How many requests each user may send in one time window (see quiltd operator limits show).
    #[arg(long, value_name = "N", required_unless_present = "unlimited")]
    requests: Option<u32>,
    /// Set no limit.
    #[arg(long, conflicts_with = "requests")]
    unlimited: bool,
}

impl Limits {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let change = |changes: LimitChanges| self.connection.request(&Method::PATCH, LIMITS, &changes);
        let limits: Verbatim<Settings> = match &self.verb {
            LimitsVerb::Show => self.connection.get(LIMITS)?,
            LimitsVerb::On => change(LimitChanges { enabled: Some(true), ..LimitChanges::default() })?,
            LimitsVerb::Off => change(LimitChanges { enabled: Some(false), ..LimitChanges::default() })?,
            LimitsVerb::Set(numbers) => change(numbers.body())?,
            LimitsVerb::Rule(new) => self.connection.request(&Method::PUT, &rule_path(&new.name)?, &new.body())?,
            LimitsVerb::RemoveRule { name } => self.connection.request(&Method::DELETE, &rule_path(name)?, &())?,
        };

        self.output.show(&limits, |limits| output::table(&["LIMIT", "VALUE", "APPLIES TO"], &rows(limits)))
    }
}

/// Returns the API path of a rule, with its name percent-encoded.
fn rule_path(name: &str) -> anyhow::Result<String> {
    let mut url = reqwest::Url::parse("http://localhost/api/admin/limits/rules")?;
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.push(name);
    }
    Ok(url.path().to_owned())
}

impl Numbers {
    const fn body(&self) -> LimitChanges {
        let Self { window, list, get, write, delete, nodes, controllers, watches, queue } = *self;
        LimitChanges {
            enabled: None,
            window_secs: window,
            list,
            get,
            write,
            delete,
            nodes,
            controllers,
            watches,
            queue,
        }
    }
}

impl NewRule {
    fn body(&self) -> operators::NewRule {
        let [users, groups, namespaces] =
            [&self.user, &self.group, &self.namespace].map(|names| names.iter().cloned().collect());
        operators::NewRule { users, groups, namespaces, requests: self.requests }
    }
}

fn rows(limits: &Settings) -> Vec<Vec<String>> {
    let row = |name: &str, value: String, about: &str| vec![name.to_owned(), value, about.to_owned()];
    let state = if limits.enabled { "on" } else { "off" };
    let mut rows = vec![row("limits", state.to_owned(), "all users")];

    for (name, number, about) in [
        ("window_secs", limits.window_secs, "length of a window, in seconds"),
        ("list", limits.list, "lists"),
        ("get", limits.get, "reads of single objects"),
        ("write", limits.write, "creations and changes"),
        ("delete", limits.delete, "deletions"),
        ("nodes", limits.nodes, "all requests of a node"),
        ("controllers", limits.controllers, "all requests of a controller, service account or administrator"),
        ("watches", limits.watches, "open watches of a user on one replica"),
        ("queue", limits.queue, "waiting requests of a user on one replica"),
    ] {
        rows.push(row(name, number.to_string(), about));
    }

    for rule in &limits.rules {
        let lists = [("user", &rule.users), ("group", &rule.groups), ("namespace", &rule.namespaces)];
        let conditions = lists.into_iter().filter(|(_, names)| !names.is_empty());
        let conditions =
            conditions.map(|(word, names)| format!("{word} {}", Vec::from_iter(names.clone()).join(" or ")));
        let requests = rule.requests.map_or_else(|| "unlimited".to_owned(), |number| number.to_string());
        rows.push(row(&rule.name, requests, &conditions.collect::<Vec<_>>().join(", ")));
    }

    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::typed;

    #[test]
    fn rules_are_shown_with_their_conditions() {
        let rule =
            json!({"name": "ci", "users": [], "groups": ["bots", "robots"], "namespaces": ["ci"], "requests": null});
        let rows = rows(&typed(json!({"enabled": true, "list": 100, "rules": [rule]})));

        assert_eq!(rows.first().map(|row| row[1].as_str()), Some("on"));
        assert!(rows.iter().any(|row| row[..2] == ["list", "100"]));
        assert_eq!(rows.last().expect("a rule")[..], ["ci", "unlimited", "group bots or robots, namespace ci"]);
    }
}
