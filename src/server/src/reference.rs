//! Tests that generate parts of the manual from the code, and fail if the files in `docs/reference` differ: all of
//! `kinds.md`, and the tables of `kubernetes.md`, `controllers.md` and `pools.md`.
//!
//! With `UPDATE=1` in the environment, the tests write the files instead.

use std::collections::BTreeMap;

use quilt_controllers::route::acts_on;
use quilt_kube_api::{SUBRESOURCES, serves};
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::unsupported::find_missing_effect;
use quilt_scheduler::filter::FILTERS;
use quilt_scheduler::score::PREFERENCES;
use quilt_shares::PoolSpec;
use quilt_test_support::page;

const KINDS: &str = "# Kinds of the Kubernetes API\n\n\
    Written by a test from the tables of the code. Every kind has all verbs unless others are listed.\n\n\
    | here | meaning |\n| --- | --- |\n\
    | runs | controllers of `quiltd` act on its objects, as those of Kubernetes do |\n\
    | served | its objects are data for clients, nodes and the control plane |\n\
    | stored | it has no effect, and who writes one gets a warning |\n\n\
    | kind | API version | subresources | here |\n| --- | --- | --- | --- |\n";

/// A kind with at least this many verbs counts as having all verbs. The number leaves out `deletecollection`, which a
/// few kinds lack.
const ALL: usize = 7;

#[test]
fn the_page_has_every_kind() {
    let rows: String = registry().kinds().iter().map(|kind| row(kind)).collect();
    page::check("docs/reference/kinds.md", &format!("{KINDS}{rows}"));
}

fn row(kind: &Kind) -> String {
    let subresources = kind.subresources.iter().map(|it| &*it.name).filter(|name| SUBRESOURCES.contains(name));
    let subresources = quoted(subresources);
    format!("| {} | `{}` | {subresources} | {} |\n", kind.kind, kind.api_version(), remark(kind))
}

fn remark(kind: &Kind) -> String {
    if !serves(kind) {
        return "not served".to_owned();
    }
    if let Some(effect) = find_missing_effect(kind) {
        return format!("stored: {effect}");
    }
    let remark = if acts_on(&kind.storage_group, &kind.plural) { "runs" } else { "served" };
    let verbs: Vec<&str> = kind.verbs.iter().map(|verb| verb.name()).collect();
    if verbs.len() >= ALL { remark.to_owned() } else { format!("{remark}: only {}", verbs.join(", ")) }
}

fn quoted<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

#[test]
fn the_page_has_what_works() {
    page::check_tables("docs/reference/kubernetes.md", table);
    page::check_tables("docs/reference/controllers.md", table);
}

fn table(name: &str) -> String {
    match name {
        "subresources" => {
            assert_eq!(not_served(), "", "the page lists no subresources that are not served");
            format!("| subresources | |\n| --- | --- |\n| served | {} |\n", served())
        }
        "runs" => {
            let kinds = registry().kinds().iter().filter(|kind| remark(kind).starts_with("runs"));
            // A kind that has two API versions is listed once.
            let mut kinds: Vec<&str> = kinds.map(|kind| &*kind.kind).collect();
            kinds.dedup();
            format!(
                "| part | what it acts on |\n| --- | --- |\n| controllers | {} |\n| scheduler, rules for nodes | {} |\n\
                 | scheduler, preferences | {} |\n",
                kinds.join(", "),
                quoted(FILTERS.iter().map(|filter| filter.name)),
                quoted(PREFERENCES.iter().map(|preference| preference.name)),
            )
        }
        _ => panic!("there is no table {name}"),
    }
}

fn served() -> String {
    quoted(SUBRESOURCES.into_iter())
}

/// Lists the subresources that Kubernetes has and quiltd does not serve, each with its kinds.
fn not_served() -> String {
    let mut lacking: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for kind in registry().kinds().iter().filter(|kind| serves(kind)) {
        for subresource in kind.subresources.iter().filter(|it| !SUBRESOURCES.contains(&&*it.name)) {
            lacking.entry(&subresource.name).or_default().push(&kind.kind);
        }
    }
    let lacking = lacking.into_iter().map(|(name, kinds)| format!("`{name}` of {}", kinds.join(", ")));
    lacking.collect::<Vec<_>>().join("; ")
}

#[test]
fn the_page_has_every_pool() {
    let mut table = "| pool | holds | share | tenants | common | reserve | beyond it |\n".to_owned();
    table += "| --- | --- | --- | --- | --- | --- | --- |\n";

    let pools = [crate::POOLS, quilt_kube_api::POOLS, quilt_api::POOLS, quilt_raft::POOLS].concat();
    for PoolSpec { name, holds, unit, size, beyond } in pools {
        let describe = |amount| if amount > 0 { unit.describe(amount) } else { "none".to_owned() };
        let [share, common, reserve] = [size.share, size.common, size.reserve].map(describe);
        let tenants = size.count_shares().map_or_else(|| "any".to_owned(), |count| count.to_string());
        table += &format!("| `{name}` | {holds} | {share} | {tenants} | {common} | {reserve} | {beyond} |\n");
    }

    page::check_tables("docs/reference/pools.md", |_| table.clone());
}
