//! Prevents privilege escalation through RBAC: a client cannot grant more permissions than it has.
//!
//! To write a role, a client needs all permissions of that role, or the verb `escalate` on it. To write a binding, it
//! needs all permissions of the bound role, or the verb `bind` on the role.

use std::collections::{BTreeMap, BTreeSet};

use quilt_objects::rules::system_objects::is_controller_account;
use quilt_proto::{Compare, Key};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::status::{Resource, Status};
use serde_json::Value;

use crate::access::authz::roles::Held;
use crate::access::authz::rule::{Permission, Rule};
use crate::access::authz::{Attributes, GROUP, check, is_unlimited, read_roles};
use crate::http::problem::Problem;
use crate::store::record;
use crate::write::ObjectWrite;
use crate::write::admission::Part;
use crate::write::lifecycle::Claims;

/// The most string comparisons for one write. A rule stands for every combination of its lists, so a few long lists can
/// describe more permissions than could ever be checked.
const COMPARISONS_MAX: usize = 10_000_000;
/// The fixed cost of checking one permission, counted in string comparisons.
const PART_COST: usize = 10;
/// The comparison ends after this many missing permissions.
const MISSING_MAX: usize = 10_000;
/// The most lines of missing permissions that an error lists.
const LISTED_MAX: usize = 100;
/// The most bytes of one verb, group, resource or name in the error, which repeats them for each combination.
const SHOWN_BYTES_MAX: usize = 256;

/// Checks a write of a role or binding. Returns preconditions for the transaction.
///
/// # Errors
/// 403 if the object would grant what the client does not have, 404 if a bound role does not exist.
pub(crate) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    _: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    if is_unlimited(write.identity, write.cluster) || old.is_some_and(|old| grants_the_same(old, new)) {
        return Ok(Claims::default());
    }

    let checker = EscalationCheck { write, view, name: field::text_or_empty(new, &["metadata", "name"]) };
    let compares = match &*write.kind.plural {
        "roles" | "clusterroles" => checker.check_role(old, new)?,
        _ => checker.check_binding(new)?,
    };
    Ok(Claims { compares, ops: Vec::new() })
}

/// Checks the creation of a ServiceAccount. The accounts of Kubernetes' controllers are bound to their roles before
/// they exist, so creating one of them grants its role.
pub(crate) fn admit_account(
    write: &ObjectWrite<'_>,
    view: &View,
    _: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    let is_bound = is_controller_account(write.namespace, field::text_or_empty(new, &["metadata", "name"]));
    if old.is_some() || !is_bound || write.identity.user == "system:kube-controller-manager" {
        return Ok(Claims::default());
    }

    let grant = check(&write.writer.authorizer, view, write.cluster, write.identity, &Attributes::escalation())?;
    Ok(Claims { compares: grant.compares, ops: Vec::new() })
}

/// Whether the two versions differ at most in the metadata that controllers write to manage deletion.
fn grants_the_same(old: &Value, new: &Value) -> bool {
    let without_metadata = |object: &Value| {
        let mut object = object.clone();
        for field in ["ownerReferences", "finalizers", "managedFields", "resourceVersion"] {
            field::remove(&mut object, &["metadata", field]);
        }
        object
    };
    without_metadata(old) == without_metadata(new)
}

/// The check of one write of a role or a binding.
struct EscalationCheck<'a> {
    write: &'a ObjectWrite<'a>,
    view: &'a View,
    /// Name of the new object.
    name: &'a str,
}

/// The result of comparing rules with the permissions that a client holds.
enum Comparison {
    /// The client holds all permissions. The value lists preconditions for the transaction: the bindings and roles that
    /// grant the permissions must be unchanged.
    Covered(Vec<Compare>),
    /// Descriptions of the permissions that the client lacks.
    Missing(BTreeSet<String>),
    /// The comparison would exceed [`COMPARISONS_MAX`].
    TooLarge,
}

impl EscalationCheck<'_> {
    fn check_role(&self, old: Option<&Value>, new: &Value) -> Result<Vec<Compare>, Problem> {
        let ObjectWrite { kind, namespace, name, .. } = *self.write;
        let escalate = Attributes::object("escalate", kind, namespace, name);
        if let Some(compares) = self.write.also_allows(self.view, &escalate)? {
            return Ok(compares);
        }

        let mut compares = self.require_permissions(&Rule::list_from_role(new))?;

        // An aggregated role can gain any rule later, so its author must hold every permission.
        let aggregates = |role: &Value| field::get(role, &["aggregationRule"]).is_some();
        if aggregates(new) || old.is_some_and(aggregates) {
            match self.compare(&Rule::everything())? {
                Comparison::Covered(more) => compares.extend(more),
                _ => return Err(self.forbidden("must have cluster-admin privileges to use the aggregationRule")),
            }
        }

        Ok(compares)
    }

    fn check_binding(&self, new: &Value) -> Result<Vec<Compare>, Problem> {
        let ObjectWrite { cluster, namespace, .. } = *self.write;
        let role = field::text_or_empty(new, &["roleRef", "name"]);
        let is_role = field::text(new, &["roleRef", "kind"]) == Some("Role");
        let (resource, role_namespace) = if is_role { ("roles", namespace) } else { ("clusterroles", "") };

        let bind = Attributes {
            verb: "bind".into(),
            group: GROUP.into(),
            resource: resource.into(),
            namespace: namespace.into(),
            name: role.into(),
            ..Attributes::default()
        };
        if let Some(compares) = self.write.also_allows(self.view, &bind)? {
            return Ok(compares);
        }

        let missing = || Status::not_found(Resource { group: GROUP, plural: resource, kind: "" }, role);
        let key = Key::new(&cluster.id, GROUP, resource, role_namespace, role).map_err(|_| missing())?;
        // The role is read from the view and not from the index of committed roles, because the same transaction may
        // create it, when a client applies a manifest with both the role and its binding.
        let (role, revision) = record(self.view, &key)?.ok_or_else(missing)?;

        let mut compares = self.require_permissions(&Rule::list_from_role(&role))?;
        compares.push(Compare::at(&key, revision));
        Ok(compares)
    }

    fn forbidden(&self, why: &str) -> Problem {
        Problem::forbidden(self.write.kind, self.name, why)
    }

    /// Refuses the write unless the client holds all permissions of `rules`.
    fn require_permissions(&self, rules: &[Rule]) -> Result<Vec<Compare>, Problem> {
        let missing = match self.compare(rules)? {
            Comparison::Covered(compares) => return Ok(compares),
            Comparison::TooLarge => {
                return Err(self.forbidden(
                    "its rules have too many combinations to be compared with your permissions: use shorter lists, or \
                     the verb \"escalate\" or \"bind\"",
                ));
            }
            Comparison::Missing(missing) => missing,
        };

        let identity = self.write.identity;
        let mut lines: Vec<&str> = missing.iter().take(LISTED_MAX).map(String::as_str).collect();
        if missing.len() > LISTED_MAX {
            lines.push("...");
        }

        Err(self.forbidden(&format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            identity.user,
            format_go_list(identity.groups.iter().map(String::as_str)),
            lines.join("\n")
        )))
    }

    fn compare(&self, rules: &[Rule]) -> Result<Comparison, Problem> {
        let ObjectWrite { writer, cluster, identity, namespace, .. } = *self.write;
        let held = read_roles(&writer.authorizer, self.view, cluster, |roles| roles.held(identity, namespace))?;
        Ok(compare(&held, rules))
    }
}

/// Expands `rules` into single permissions, and looks for each among the roles that the client holds.
fn compare(held: &[Held], rules: &[Rule]) -> Comparison {
    let count_texts = |rule: &Rule| {
        let lists = [&rule.verbs, &rule.groups, &rule.resources, &rule.names, &rule.urls];
        1 + lists.map(Vec::len).iter().sum::<usize>()
    };
    let costs: Vec<usize> = held.iter().map(|held| held.rules.iter().map(count_texts).sum()).collect();

    let mut comparisons = 0;
    let mut used = BTreeSet::new();
    let mut missing = Missing::default();

    for part in rules.iter().flat_map(Rule::parts) {
        let mut is_covered = false;
        for (index, (held, cost)) in held.iter().zip(&costs).enumerate() {
            comparisons += cost + PART_COST;
            if held.rules.iter().any(|rule| rule.covers(&part)) {
                used.insert(index);
                is_covered = true;
                break;
            }
        }

        comparisons += PART_COST;
        if comparisons > COMPARISONS_MAX {
            return Comparison::TooLarge;
        }

        if !is_covered {
            missing.add(part);
            if missing.count >= MISSING_MAX {
                break;
            }
        }
    }

    if missing.count == 0 {
        let compares = held.iter().enumerate().filter(|(index, _)| used.contains(index));
        return Comparison::Covered(compares.flat_map(|(_, held)| held.compares.clone()).collect());
    }
    Comparison::Missing(missing.lines())
}

/// The permissions that a client lacks, with all verbs on one resource in one line.
#[derive(Default)]
struct Missing<'a> {
    /// The missing verbs, keyed by API group, resource and object name.
    resources: BTreeMap<(&'a str, &'a str, Option<&'a str>), Vec<&'a str>>,
    /// Pairs of a non-resource URL and a verb.
    urls: BTreeSet<(&'a str, &'a str)>,
    count: usize,
}

impl<'a> Missing<'a> {
    fn add(&mut self, part: Permission<'a>) {
        self.count += 1;
        let cut = |text: &'a str| &text[..text.floor_char_boundary(SHOWN_BYTES_MAX)];
        match part {
            Permission::Resource { verb, group, resource, name } => {
                let verbs = self.resources.entry((cut(group), cut(resource), name.map(cut))).or_default();
                if !verbs.contains(&cut(verb)) {
                    verbs.push(cut(verb));
                }
            }
            Permission::Url { verb, url } => {
                self.urls.insert((cut(url), cut(verb)));
            }
        }
    }

    fn lines(self) -> BTreeSet<String> {
        let resources = self.resources.into_iter().map(|((group, resource, name), verbs)| {
            let name = name.map_or_else(String::new, |name| format!(", ResourceNames:[{name:?}]"));
            format!(
                "{{APIGroups:[{group:?}], Resources:[{resource:?}]{name}, Verbs:{}}}",
                format_go_list(verbs.into_iter())
            )
        });
        let urls = self.urls.into_iter().map(|(url, verb)| format!("{{NonResourceURLs:[{url:?}], Verbs:[{verb:?}]}}"));
        resources.chain(urls).collect()
    }
}

/// Formats quoted strings as Go prints a list of them.
fn format_go_list<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    format!("[{}]", texts.map(|text| format!("{text:?}")).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn rules(value: &Value) -> Vec<Rule> {
        Rule::list_from_role(&json!({ "rules": value }))
    }

    fn held(value: &Value) -> Held {
        let key = |name: &str| Key::new("c", GROUP, "roles", "a", name).expect("a key");
        Held {
            rules: Arc::from(rules(value)),
            compares: [Compare::exists(&key("binding")), Compare::exists(&key("role"))],
        }
    }

    /// Several bindings together can cover a rule. A binding that contributes nothing does not become a precondition.
    #[test]
    fn a_rule_covered_by_several_bindings() {
        let held = [
            held(&json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}])),
            held(&json!([{"verbs": ["*"], "apiGroups": ["batch"], "resources": ["jobs"]}])),
            held(&json!([{"verbs": ["list"], "apiGroups": ["", "apps"], "resources": ["*"]}])),
        ];
        let wanted = rules(&json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}]));

        match compare(&held, &wanted) {
            Comparison::Covered(compares) => assert_eq!(compares.len(), 4),
            _ => panic!("both verbs are granted"),
        }
    }

    /// Missing permissions are listed in upstream's format.
    #[test]
    fn missing_permissions() {
        let held = [held(&json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]))];
        let wanted = rules(&json!([
            {"verbs": ["get", "list", "watch"], "apiGroups": [""], "resources": ["pods", "secrets"]},
            {"verbs": ["get"], "apiGroups": ["apps"], "resources": ["deployments"], "resourceNames": ["web"]},
            {"verbs": ["get"], "nonResourceURLs": ["/metrics"]}]));
        let Comparison::Missing(missing) = compare(&held, &wanted) else { panic!("much is missing") };

        assert_eq!(
            missing.into_iter().collect::<Vec<_>>(),
            [
                r#"{APIGroups:[""], Resources:["pods"], Verbs:["list" "watch"]}"#,
                r#"{APIGroups:[""], Resources:["secrets"], Verbs:["get" "list" "watch"]}"#,
                r#"{APIGroups:["apps"], Resources:["deployments"], ResourceNames:["web"], Verbs:["get"]}"#,
                r#"{NonResourceURLs:["/metrics"], Verbs:["get"]}"#,
            ]
        );
    }

    /// A short body can describe more combinations than could ever be checked.
    #[test]
    fn hostile_lists_are_refused_in_time() {
        let many: Vec<String> = (0..2000).map(|n| n.to_string()).collect();
        let wanted = rules(&json!([{"verbs": many, "apiGroups": many, "resources": many, "resourceNames": many}]));
        let all = held(&json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]));

        assert!(matches!(compare(&[all], &wanted), Comparison::TooLarge));
    }

    #[test]
    fn missing_permissions_do_not_repeat_long_texts() {
        let long = ["x".repeat(10_000)];
        let wanted = rules(
            &json!([{"verbs": long, "apiGroups": long, "resources": long, "resourceNames": long, "nonResourceURLs": long}]),
        );

        let Comparison::Missing(lines) = compare(&[], &wanted) else { panic!("nothing is held") };
        assert_eq!(lines.len(), 2);
        assert!(lines.iter().all(|line| line.len() < 5 * SHOWN_BYTES_MAX));
    }
}
