//! `quiltd operator limits`: how much users may ask of the control plane.

use clap::Subcommand;
use reqwest::Method;
use serde_json::{Value, json};

use crate::cli::client::Connection;
use crate::cli::format::Output;
use crate::output;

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
    verb: Verb,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the limits and the rules.
    #[command(after_help = "Examples:\n  quiltd operator limits show\n  quiltd operator limits show -o json")]
    Show,
    /// Limit requests.
    #[command(after_help = "Examples:\n  quiltd operator limits on")]
    On,
    /// Stop limiting requests. The numbers are kept.
    #[command(after_help = "Examples:\n  quiltd operator limits off")]
    Off,
    /// Change numbers. All are for one user and one window, unless the option says otherwise.
    #[command(after_help = "Examples:\n  quiltd operator limits set --list 500 --write 200")]
    Set(Numbers),
    /// Give certain users, groups or namespaces a limit of their own, for all classes of requests together.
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
    /// Length of a window in seconds.
    #[arg(long, value_name = "SECONDS")]
    window: Option<u32>,
    /// Lists.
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
    /// All requests of a controller or service account.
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
    /// Name of the rule. An existing one is replaced.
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
    /// Requests of each user in one window.
    #[arg(long, value_name = "N", required_unless_present = "unlimited")]
    requests: Option<u32>,
    /// Set no limit.
    #[arg(long, conflicts_with = "requests")]
    unlimited: bool,
}

impl Limits {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let rule = |name: &str| {
            let mut url = reqwest::Url::parse("http://localhost/api/admin/limits/rules")?;
            if let Ok(mut segments) = url.path_segments_mut() {
                segments.push(name);
            }
            anyhow::Ok(url.path().to_owned())
        };
        let (method, path, body) = match &self.verb {
            Verb::Show => (Method::GET, LIMITS.to_owned(), None),
            Verb::On => (Method::PATCH, LIMITS.to_owned(), Some(json!({"enabled": true}))),
            Verb::Off => (Method::PATCH, LIMITS.to_owned(), Some(json!({"enabled": false}))),
            Verb::Set(numbers) => (Method::PATCH, LIMITS.to_owned(), Some(numbers.body())),
            Verb::Rule(new) => (Method::PUT, rule(&new.name)?, Some(new.body())),
            Verb::RemoveRule { name } => (Method::DELETE, rule(name)?, None),
        };
        let limits = self.connection.request(&method, &path, body.as_ref())?;
        self.output.show(&limits, |limits| output::table(&["LIMIT", "VALUE", "APPLIES TO"], &rows(limits)))
    }
}

impl Numbers {
    fn body(&self) -> Value {
        let numbers = [
            ("window_secs", self.window),
            ("list", self.list),
            ("get", self.get),
            ("write", self.write),
            ("delete", self.delete),
            ("nodes", self.nodes),
            ("controllers", self.controllers),
            ("watches", self.watches),
            ("queue", self.queue),
        ];
        let set = numbers.into_iter().filter_map(|(name, number)| Some((name.to_owned(), json!(number?))));
        Value::Object(set.collect())
    }
}

impl NewRule {
    fn body(&self) -> Value {
        json!({"users": self.user, "groups": self.group, "namespaces": self.namespace, "requests": self.requests})
    }
}

fn rows(limits: &Value) -> Vec<Vec<String>> {
    let number = |value: &Value| value.as_u64().map_or_else(|| "unlimited".to_owned(), |number| number.to_string());
    let row = |name: &str, value: String, about: &str| vec![name.to_owned(), value, about.to_owned()];
    let state = if limits["enabled"] == true { "on" } else { "off" };
    let mut rows = vec![row("limits", state.to_owned(), "all users")];
    for (name, about) in [
        ("window_secs", "length of a window, in seconds"),
        ("list", "lists"),
        ("get", "reads of single objects"),
        ("write", "creations and changes"),
        ("delete", "deletions"),
        ("nodes", "all requests of a node"),
        ("controllers", "all requests of a controller or service account"),
        ("watches", "open watches of a user on one replica"),
        ("queue", "waiting requests of a user on one replica"),
    ] {
        rows.push(row(name, number(&limits[name]), about));
    }
    for rule in limits["rules"].as_array().into_iter().flatten() {
        let lists = [("users", "user"), ("groups", "group"), ("namespaces", "namespace")];
        let conditions = lists.into_iter().filter_map(|(list, word)| {
            let names: Vec<&str> = rule[list].as_array()?.iter().filter_map(Value::as_str).collect();
            (!names.is_empty()).then(|| format!("{word} {}", names.join(" or ")))
        });
        let about = conditions.collect::<Vec<_>>().join(", ");
        rows.push(row(rule["name"].as_str().unwrap_or_default(), number(&rule["requests"]), &about));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_shown_with_their_conditions() {
        let rule =
            json!({"name": "ci", "users": [], "groups": ["robots", "bots"], "namespaces": ["ci"], "requests": null});
        let rows = rows(&json!({"enabled": true, "list": 100, "rules": [rule]}));
        assert_eq!(rows.first().map(|row| row[1].as_str()), Some("on"));
        assert!(rows.iter().any(|row| row[..2] == ["list", "100"]));
        assert_eq!(rows.last().expect("a rule")[..], ["ci", "unlimited", "group robots or bots, namespace ci"]);
    }
}
