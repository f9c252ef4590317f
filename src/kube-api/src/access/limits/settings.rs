//! [`Settings`]: the request limits that operators set, in the form in which they are stored and sent, and which of
//! these limits applies to a user.

use std::collections::BTreeSet;

use quilt_objects::rules::system_objects::JOINING_NODES;
use quilt_proto::Key;
use quilt_raft::{ReadError, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::class::Class;
use super::permit::Demand;
use super::share::Limit;
use super::standing::LimitOwner;
use crate::access::identity::{Identity, IdentityKind, MASTERS, NODES, SERVICE_ACCOUNTS_GROUP};
use crate::store::tenant_range;

/// Kubernetes reserves names with this prefix for its components, such as service accounts and controllers.
const SYSTEM_PREFIX: &str = "system:";
const CONTROLLERS: [&str; 3] =
    ["system:cloud-controller-manager", "system:kube-controller-manager", "system:kube-scheduler"];
/// Components that run on every node, all as the same user.
const ON_EVERY_NODE: [&str; 3] =
    ["system:kube-proxy", "system:node-problem-detector", "system:serviceaccount:kube-system:kube-proxy"];
/// The limit of open watches is multiplied by this number for the users in `ON_EVERY_NODE`, because the watches of all
/// nodes add up under one user. For example, each kube-proxy has four watches.
const ON_EVERY_NODE_WATCHES: u32 = 20;
/// The names of the budgets that do not come from a rule. A budget is the number of requests that a user may send in
/// one window of time.
const BUDGETS: [&str; 6] = ["list", "get", "write", "delete", "nodes", "controllers"];
const RULES_MAX: usize = 100;
const NAMES_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 253;

/// How much users may ask of the control plane. All numbers of requests are for one user and one window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Limits")]
pub struct Settings {
    /// Whether these limits are in force. A tenant's own limit of requests per minute applies in any case.
    pub enabled: bool,
    /// The length of a window in seconds. A window begins with the first request that counts.
    pub window_secs: u32,
    /// Lists.
    pub list: u32,
    /// Reads of single objects.
    pub get: u32,
    /// Creations and changes.
    pub write: u32,
    /// Deletions.
    pub delete: u32,
    /// Requests of any class by a node.
    pub nodes: u32,
    /// Requests of any class by a controller, a service account or an administrator of a cluster.
    pub controllers: u32,
    /// Watches of a user that are open at once, on one replica.
    pub watches: u32,
    /// Requests of a user that may be queued, on one replica.
    pub queue: u32,
    /// Limits for certain users, groups or namespaces. The first rule that matches a request sets its limit.
    pub rules: Vec<Rule>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: false,
            window_secs: 60,
            list: 100,
            get: 1_000,
            write: 50,
            delete: 50,
            nodes: 10_000,
            controllers: 5_000,
            watches: 1_000,
            queue: 1_000,
            rules: Vec::new(),
        }
    }
}

/// A limit for requests of any class. It applies to a request if each of `users`, `groups` and `namespaces` is empty or
/// matches the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "LimitRule")]
pub struct Rule {
    /// Names the rule.
    pub name: String,
    /// Names of users.
    pub users: BTreeSet<String>,
    /// Groups, of which the user must be in one.
    pub groups: BTreeSet<String>,
    /// Namespaces that the request is for.
    pub namespaces: BTreeSet<String>,
    /// The requests that each user may send in one window. Null for no limit.
    pub requests: Option<u32>,
}

impl Rule {
    fn applies(&self, user: &str, groups: &[String], namespace: &str) -> bool {
        (self.users.is_empty() || self.users.contains(user))
            && (self.groups.is_empty() || groups.iter().any(|group| self.groups.contains(group)))
            && (self.namespaces.is_empty() || self.namespaces.contains(namespace))
    }
}

/// The budget that a request counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Budget<'a> {
    /// The name that distinguishes the budgets of one user.
    pub(super) name: &'a str,
    pub(super) limit: Limit,
}

impl<'a> Budget<'a> {
    pub(super) fn holder(&self, user: &'a str) -> LimitOwner<'a> {
        if BUDGETS.contains(&self.name) {
            LimitOwner::User { user, number: self.name }
        } else {
            LimitOwner::Rule { user, rule: self.name }
        }
    }
}

impl Settings {
    /// Returns the key of the record in which the settings are stored.
    pub fn key() -> Option<Key> {
        tenant_range("settings", "", "limits")
    }

    /// Returns the settings that a new control plane starts with. If no settings are stored, users are not limited, as
    /// in control planes that were created before the limits existed.
    #[must_use]
    pub fn for_new_control_plane() -> Self {
        Self { enabled: true, ..Self::default() }
    }

    /// Reads the settings in force.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub fn read(view: &View) -> Result<Self, ReadError> {
        let Some(key) = Self::key() else { return Ok(Self::default()) };
        let Some(record) = view.get(&key)? else { return Ok(Self::default()) };
        serde_json::from_slice(&record.value)
            .map_err(|error| ReadError::Storage(format!("the stored limits cannot be read: {error}")))
    }

    /// Checks settings that an operator sends.
    ///
    /// # Errors
    /// A value is invalid. The message says which.
    pub fn check(&self) -> Result<(), String> {
        let numbers = [
            ("list", self.list),
            ("get", self.get),
            ("write", self.write),
            ("delete", self.delete),
            ("nodes", self.nodes),
            ("controllers", self.controllers),
            ("watches", self.watches),
            ("queue", self.queue),
        ];
        if let Some((name, _)) = numbers.into_iter().find(|(_, number)| *number == 0) {
            return Err(format!("{name} must be at least 1"));
        }
        if !(1..=3_600).contains(&self.window_secs) {
            return Err("window_secs must be from 1 to 3600".to_owned());
        }
        if self.rules.len() > RULES_MAX {
            return Err(format!("there can be {RULES_MAX} rules at most"));
        }

        let mut names = BTreeSet::new();
        for rule in &self.rules {
            let name = &rule.name;
            let is_name = |text: &String| (1..=NAME_BYTES_MAX).contains(&text.len());
            let is_unique = names.insert(name);
            if !is_name(name) || BUDGETS.contains(&name.as_str()) || !is_unique {
                return Err(format!("rule '{name}': each rule needs a name of its own"));
            }

            let lists = [&rule.users, &rule.groups, &rule.namespaces];
            if lists.iter().all(|list| list.is_empty()) {
                return Err(format!("rule '{name}' must name a user, a group or a namespace"));
            }
            if lists.iter().any(|list| list.len() > NAMES_MAX || !list.iter().all(is_name)) {
                return Err(format!(
                    "rule '{name}': a list can have {NAMES_MAX} names of 1 to {NAME_BYTES_MAX} bytes each"
                ));
            }
            if rule.requests == Some(0) {
                return Err(format!("rule '{name}': requests must be at least 1, or null for no limit"));
            }
        }

        Ok(())
    }

    /// Whether the requests of this identity count against no budget of a user.
    pub(super) fn exempts(identity: &Identity) -> bool {
        identity.is_in(MASTERS)
    }

    /// Whether this identity is a system component. Its requests never wait for those of ordinary users, because the
    /// cluster would stop working if they did.
    pub(super) fn is_system(identity: &Identity) -> bool {
        let user = identity.user.as_str();
        identity.is_in(NODES)
            || identity.is_in(JOINING_NODES)
            || CONTROLLERS.contains(&user)
            || ON_EVERY_NODE.contains(&user)
    }

    /// Returns how many watches this identity may have open.
    pub(super) fn watches_of(&self, identity: &Identity) -> u32 {
        let is_shared = ON_EVERY_NODE.contains(&identity.user.as_str());
        self.watches.saturating_mul(if is_shared { ON_EVERY_NODE_WATCHES } else { 1 })
    }

    /// Whether this identity has the limits of ordinary users, unless its RBAC roles make it an administrator.
    pub(crate) fn is_ordinary(identity: &Identity) -> bool {
        identity.kind == IdentityKind::User
            && !identity.user.starts_with(SYSTEM_PREFIX)
            && ![MASTERS, NODES, JOINING_NODES, SERVICE_ACCOUNTS_GROUP].iter().any(|group| identity.is_in(group))
    }

    /// Returns the name and the number of requests of the budget that ordinary users have for a class.
    const fn class_budget(&self, class: Class) -> Option<(&'static str, u32)> {
        let requests = match class {
            Class::List => self.list,
            Class::Get => self.get,
            Class::Write => self.write,
            Class::Delete => self.delete,
            Class::Watch => return None,
        };
        Some((class.name(), requests))
    }

    /// Returns the budget that a request counts against, or `None` if it has no limit.
    pub(super) fn budget(&self, identity: &Identity, demand: &Demand<'_>) -> Option<Budget<'_>> {
        if Self::exempts(identity) {
            return None;
        }

        let (name, requests) = self.class_budget(demand.class)?;
        let window_ms = u64::from(self.window_secs) * 1_000;
        let budget = |name, requests| Some(Budget { name, limit: Limit { requests, window_ms } });

        let applies = |rule: &&Rule| rule.applies(&identity.user, &identity.groups, demand.namespace);
        if let Some(rule) = self.rules.iter().find(applies) {
            return rule.requests.and_then(|requests| budget(rule.name.as_str(), requests));
        }

        if identity.is_in(NODES) {
            return budget("nodes", self.nodes);
        }

        let uses_class_budget = if identity.kind == IdentityKind::Tenant || demand.is_by_administrator {
            // Administrators get the budget of controllers. The exception is a class whose limit an operator has raised
            // above its default, to at least the limit of controllers.
            requests >= self.controllers
                && Self::default().class_budget(demand.class).is_some_and(|(_, usual)| requests > usual)
        } else {
            Self::is_ordinary(identity)
        };
        if uses_class_budget { budget(name, requests) } else { budget("controllers", self.controllers) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::identity::Scope;

    fn user(name: &str, group: &str) -> Identity {
        Identity {
            user: name.into(),
            groups: vec![group.into()],
            scope: Scope::Cluster("c".into()),
            kind: IdentityKind::User,
            ..Identity::control_plane()
        }
    }

    /// Ordinary users have a limit for each class, while nodes and controllers have one limit for all classes. Rules
    /// come first.
    #[test]
    fn each_user_has_its_limits() {
        let rule = |name: &str, namespace: &str, requests| Rule {
            name: name.into(),
            namespaces: BTreeSet::from([namespace.into()]),
            requests,
            ..Rule::default()
        };
        let robots = Rule { groups: BTreeSet::from(["robots".into()]), ..rule("robots-in-ci", "ci", Some(7)) };
        let settings = Settings { rules: vec![robots, rule("free", "free", None)], ..Settings::default() };

        let limit = |identity: &Identity, namespace: &str, class| {
            settings
                .budget(identity, &Demand { namespace, ..Demand::new("c", class) })
                .map(|budget| (budget.name, budget.limit.requests))
        };

        let ann = user("ann", "dev");
        let node = user("system:node:n1", NODES);
        assert_eq!(limit(&ann, "ci", Class::List), Some(("list", 100)));
        assert_eq!(limit(&ann, "ci", Class::Write), Some(("write", 50)));
        assert_eq!(limit(&ann, "free", Class::Write), None);
        assert_eq!(limit(&node, "", Class::Write), Some(("nodes", 10_000)));

        let account = user("system:serviceaccount:a:b", SERVICE_ACCOUNTS_GROUP);
        assert_eq!(limit(&account, "", Class::Get), Some(("controllers", 5_000)));
        assert_eq!(limit(&user("system:kube-scheduler", "x"), "", Class::Get), Some(("controllers", 5_000)));

        let proxy = user("system:kube-proxy", "x");
        let joining = user("system:bootstrap:abcdef", JOINING_NODES);
        assert_eq!(limit(&proxy, "", Class::List), Some(("controllers", 5_000)));
        assert_eq!(limit(&joining, "", Class::Write), Some(("controllers", 5_000)));
        assert_eq!(settings.watches_of(&proxy), 20_000);
        assert_eq!(settings.watches_of(&ann), 1_000);
        assert_eq!(limit(&user("system:konnectivity-server", "x"), "", Class::Write), Some(("controllers", 5_000)));

        let robot = user("r2", "robots");
        assert_eq!(limit(&robot, "ci", Class::Delete), Some(("robots-in-ci", 7)));
        assert_eq!(limit(&robot, "other", Class::Delete), Some(("delete", 50)));

        assert!(Settings::exempts(&user("root", MASTERS)));
        assert!(!Settings::exempts(&ann));
        assert!(!Settings::exempts(&user("system:apiserver", "dev")), "a tenant can issue a certificate for any user");
    }

    /// Administrators have the limit of controllers. Rules still come first, and where an operator has raised the limit
    /// of a class above that of controllers, the higher limit applies.
    #[test]
    fn administrators_have_the_limit_of_controllers() {
        let namespaces = BTreeSet::from(["ci".into()]);
        let rule = Rule { name: "ci".into(), namespaces, requests: Some(7), ..Rule::default() };
        let settings = Settings { list: 9_000, controllers: 500, rules: vec![rule], ..Settings::default() };
        let owner = Identity { kind: IdentityKind::Tenant, ..user("quilt:tenant:t", "quilt:tenant-admins") };

        for (identity, is_by_administrator) in [(owner, false), (user("ann", "dev"), true)] {
            let limit = |namespace, class| {
                let demand = Demand { namespace, is_by_administrator, ..Demand::new("c", class) };
                settings.budget(&identity, &demand).map(|budget| (budget.name, budget.limit.requests))
            };
            assert_eq!([limit("", Class::Write), limit("", Class::Get)], [Some(("controllers", 500)); 2]);
            assert_eq!([limit("ci", Class::Write), limit("", Class::List)], [Some(("ci", 7)), Some(("list", 9_000))]);
        }
    }

    #[test]
    fn wrong_settings_are_named() {
        assert_eq!(Settings::for_new_control_plane().check(), Ok(()));
        let empty = Rule { name: "all".into(), requests: Some(1), ..Rule::default() };
        let named = Rule { users: BTreeSet::from(["u".into()]), ..empty.clone() };
        let with = |rules| Settings { rules, ..Settings::default() };
        let cases = [
            (Settings { list: 0, ..Settings::default() }, "list"),
            (Settings { window_secs: 0, ..Settings::default() }, "window_secs"),
            (with(vec![empty]), "must name a user"),
            (with(vec![named.clone(), named.clone()]), "a name of its own"),
            (with(vec![Rule { requests: Some(0), ..named }]), "at least 1"),
        ];
        for (settings, expected) in cases {
            let error = settings.check().expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
