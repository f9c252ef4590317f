//! The checks: pure functions that each look at one object of the old cluster, and say what is wrong with it.
//!
//! Each module has the table of one topic. `cases.yaml` has objects that each check finds, and others that it does not.

mod cluster;
mod network;
mod storage;
mod workloads;

use std::fmt::Display;

use serde::Serialize;

pub(super) use self::storage::is_retained;
use super::copy::COPY;
use super::export::find_carrier;
use super::inventory::{Inventory, Object};

/// The name of the findings about what could not be read, and so could not be checked.
pub(super) const UNREAD: &str = "unread";
/// The name of the check for free space, which only a move can run, because it needs Pods.
pub(super) const SPACE: &str = "space";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Level {
    /// The user has to act.
    Breaks,
    /// Something differs after the move, and only the user knows whether that matters.
    Note,
    /// It would break a plain export, but `quiltd migrate namespace` takes care of it.
    Handled,
}

impl Level {
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Breaks => "BREAKS",
            Self::Note => "NOTE",
            Self::Handled => "HANDLED",
        }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) check: &'static str,
    pub(super) level: Level,
    /// The namespace whose move it concerns.
    pub(super) namespace: Option<String>,
    pub(super) object: String,
    pub(super) problem: String,
    pub(super) remedy: &'static str,
}

struct Check {
    name: &'static str,
    level: Level,
    /// Returns the problem of an object, as the rest of a sentence that begins with the object.
    find: fn(&Object, Clusters<'_>) -> Option<String>,
    remedy: &'static str,
}

fn list_checks() -> impl Iterator<Item = &'static Check> {
    [cluster::CHECKS, network::CHECKS, storage::CHECKS, workloads::CHECKS].into_iter().flatten()
}

pub(super) fn list_names() -> impl Iterator<Item = &'static str> {
    list_checks().map(|check| check.name).chain([UNREAD, SPACE])
}

#[derive(Clone, Copy)]
pub(super) struct Clusters<'a> {
    pub(super) old: &'a Inventory,
    pub(super) new: &'a Inventory,
}

impl Clusters<'_> {
    /// Whether `needed` moves with the same namespace as `object`.
    fn moves_along(self, needed: &Object, object: &Object) -> bool {
        find_carrier(needed, self.old).is_some_and(|carrier| Some(carrier) == find_namespace(object))
    }

    /// Whether the new cluster has a cluster-scoped object by the time that `object` has moved.
    fn will_have(self, kind: &str, name: &str, object: &Object) -> bool {
        self.new.get(kind, "", name).is_some()
            || self.old.get(kind, "", name).is_some_and(|it| self.moves_along(it, object))
    }

    /// Whether the new cluster serves the object's kind by the time that the object moves.
    pub(super) fn will_serve(self, object: &Object) -> bool {
        self.new.serves(object) || self.old.find_crd(object).is_some_and(|crd| self.moves_along(crd, object))
    }
}

/// Returns the namespace whose move an object concerns.
fn find_namespace(object: &Object) -> Option<&str> {
    let named = match object.kind() {
        "Namespace" => Some(object.name()),
        "HelmChart.helm.cattle.io" => Some(object.text(&["spec", "targetNamespace"])),
        "ClusterRoleBinding.rbac.authorization.k8s.io" if object.release_namespace().is_none() => {
            object.items(&["subjects"]).iter().find_map(|subject| subject["namespace"].as_str())
        }
        _ => None,
    };
    [named, Some(object.namespace()), object.release_namespace()].into_iter().flatten().find(|name| !name.is_empty())
}

pub(super) fn report_unread(what: impl Display, why: impl Display) -> Finding {
    Finding {
        check: UNREAD,
        level: Level::Breaks,
        namespace: None,
        object: what.to_string(),
        problem: format!("cannot be read: {why}"),
        remedy: "what cannot be read is neither checked nor moved: run this as an administrator, and repair the server or webhook that fails",
    }
}

/// Runs all checks on all objects of the user. The findings are sorted by level and check.
pub(super) fn check_cluster(clusters: Clusters<'_>) -> Vec<Finding> {
    let unread = clusters.old.unread.iter().chain(&clusters.new.unread);
    let mut findings: Vec<Finding> = unread.map(|it| report_unread(&it.what, &it.why)).collect();
    findings.extend(cluster::check_flags(clusters.old));

    let is_copier = |object: &Object| object.label(COPY).is_some();
    for object in clusters.old.all().filter(|object| !object.is_system() && !is_copier(object)) {
        for &Check { name, level, find, remedy } in list_checks() {
            let Some(problem) = find(object, clusters) else { continue };
            let namespace = find_namespace(object).map(str::to_owned);
            findings.push(Finding { check: name, level, namespace, object: object.to_string(), problem, remedy });
        }
    }

    findings.sort_by_key(|finding| (finding.level, finding.check));
    findings
}

pub(super) fn check_namespace(clusters: Clusters<'_>, namespace: &str) -> Vec<Finding> {
    let mut findings = check_cluster(clusters);
    findings.retain(|finding| finding.check == UNREAD || finding.namespace.as_deref() == Some(namespace));
    findings
}

/// Returns `start` and the items, or `None` without items.
fn describe<T: Display>(start: &str, items: impl IntoIterator<Item = T>) -> Option<String> {
    let mut items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.sort_unstable();
    items.dedup();
    (!items.is_empty()).then(|| format!("{start} {}", items.join(", ")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quilt_values::{document, field};

    use super::*;

    #[test]
    fn each_case_has_exactly_its_findings_and_each_check_has_a_case() {
        let cases = document::yaml(include_bytes!("cases.yaml")).expect("YAML").value;

        let mut untested: BTreeSet<&str> = list_checks().map(|check| check.name).collect();
        for case in field::items(&cases, &[]) {
            let old = Inventory::from_short(&case["old"]);
            let mut new = Inventory::assume_new().expect("the add-on");
            new.extend(Inventory::from_short(&case["new"]).all().cloned());

            let findings = check_cluster(Clusters { old: &old, new: &new });
            let name = |finding: &Finding| finding.object.split(['/', ' ']).nth(1).expect("a name").to_owned();
            let found = findings.iter().map(|it| format!("{} {} {}", it.check, name(it), it.problem));
            assert_eq!(serde_json::json!(Vec::from_iter(found)), case["finds"]);

            for finding in &findings {
                untested.remove(finding.check);
            }
        }

        assert_eq!(untested, BTreeSet::new());
    }
}
