//! [`Resource`]: lists of the Quilt API as tables, once or each time that they change.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};

use crate::cli::follow::{Follower, interrupted};
use crate::cli::format::{Detail, Output};
use crate::cli::scope::{TenantCluster, items};
use crate::output::{self, Table};

pub(crate) trait Resource {
    /// The field of the response that has the list, and the last part of its path.
    const PLURAL: &'static str;
    /// Lists of the Kubernetes API. A change of the list changes an object in one of them.
    const WATCHED: &'static [&'static str];
    /// Titles of the columns that fit on a screen.
    const COLUMNS: &'static [&'static str];
    /// Titles of the columns that `-o wide` adds.
    const WIDE: &'static [&'static str];

    /// The cells of all columns. `now` is in unix seconds.
    fn row(&self, item: &Value, detail: Detail, now: i64) -> Vec<String>;

    /// Whether the user wants to see it.
    fn accepts(&self, item: &Value) -> bool;

    /// Reads what [`Resource::row`] and [`Resource::accepts`] need to know about the list.
    async fn learn(&mut self, _cluster: &TenantCluster, _list: &[Value]) -> anyhow::Result<()> {
        Ok(())
    }
}

fn titles<R: Resource>(detail: Detail) -> Vec<&'static str> {
    let wide: &'static [&'static str] = if detail == Detail::Wide { R::WIDE } else { &[] };
    [R::COLUMNS, wide].concat()
}

pub(crate) async fn list<R: Resource>(cluster: &TenantCluster, mut resource: R, output: &Output) -> anyhow::Result<()> {
    let mut list = cluster.list(R::PLURAL).await?;
    resource.learn(cluster, &list).await?;
    list.retain(|item| resource.accepts(item));
    output.show(&json!({ (R::PLURAL): list }), |_| table(&resource, &list, output.detail().unwrap_or(Detail::Screen)))
}

pub(crate) fn table<R: Resource>(resource: &R, list: &[Value], detail: Detail) {
    let titles = titles::<R>(detail);
    let rows: Vec<_> = list.iter().map(|item| resource.row(item, detail, now())).collect();
    output::table(&titles, &rows);
}

/// Prints a list, and then each change of it until Ctrl-C.
pub(crate) async fn watch<R: Resource>(cluster: &TenantCluster, resource: R, output: &Output) -> anyhow::Result<()> {
    tokio::select! {
        result = follow(cluster, resource, output) => result,
        () = interrupted() => Ok(()),
    }
}

async fn follow<R: Resource>(cluster: &TenantCluster, mut resource: R, output: &Output) -> anyhow::Result<()> {
    let mut follower = Follower::new(cluster, cluster.route(R::PLURAL), R::WATCHED)?;
    let detail = output.detail();
    let titles = titles::<R>(detail.unwrap_or(Detail::Screen));
    let mut table = Table::new(&[&["EVENT  "][..], &titles].concat());
    let mut before: Vec<Value> = Vec::new();
    while !output::is_useless() {
        let mut list = items(follower.next().await?, R::PLURAL);
        resource.learn(cluster, &list).await?;
        list.retain(|item| resource.accepts(item));
        let now = now();
        match detail {
            Some(detail) => {
                let row = |item: &Value| resource.row(item, detail, now);
                let rows = changes(&before, &list, |old, new| is_same(old, new) || row(old) == row(new)).into_iter();
                table.append(
                    &rows.map(|(event, item)| [vec![event.to_owned()], row(item)].concat()).collect::<Vec<_>>(),
                );
            }
            None => {
                for (event, object) in changes(&before, &list, is_same) {
                    output.show_next(&json!({ "event": event, "object": object }))?;
                }
            }
        }
        before = list;
    }
    Ok(())
}

/// Heartbeats are not changes.
fn is_same(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return old == new };
    let count = |object: &serde_json::Map<String, Value>| object.keys().filter(|key| *key != HEARTBEAT).count();
    count(old) == count(new) && old.iter().all(|(key, value)| key == HEARTBEAT || new.get(key) == Some(value))
}

const HEARTBEAT: &str = "last_heartbeat_at";

/// What changed between two lists: what is gone, in the old order, then the rest in the new order.
fn changes<'a>(
    old: &'a [Value],
    new: &'a [Value],
    is_same: impl Fn(&Value, &Value) -> bool,
) -> Vec<(&'static str, &'a Value)> {
    fn id(item: &Value) -> &str {
        item["id"].as_str().unwrap_or_default()
    }
    let before: HashMap<&str, &Value> = old.iter().map(|item| (id(item), item)).collect();
    let after: HashSet<&str> = new.iter().map(id).collect();
    let gone = old.iter().filter(|item| !after.contains(id(item))).map(|item| ("deleted", item));
    let rest = new.iter().filter_map(|item| match before.get(id(item)) {
        None => Some(("added", item)),
        Some(old) if is_same(old, item) => None,
        Some(_) => Some(("changed", item)),
    });
    gone.chain(rest).collect()
}

/// Unix seconds.
pub(crate) fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// How long ago a time in unix seconds was, as kubectl writes it.
pub(crate) fn age(at: &Value, now: i64) -> String {
    at.as_i64().map_or_else(|| "-".to_owned(), |at| quilt_objects::table::duration_text(now.saturating_sub(at)))
}

/// A value as a cell.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_found_by_id() {
        let item = |id: &str, state: &str| json!({"id": id, "state": state, "last_heartbeat_at": state.len()});
        let old = [item("1", "ready"), item("2", "ready"), item("3", "ready")];
        let mut new = vec![item("4", "new"), item("3", "lost"), item("1", "ready")];
        new[2][HEARTBEAT] = json!(99);
        let found: Vec<(&str, &str)> = changes(&old, &new, is_same)
            .into_iter()
            .map(|(event, item)| (event, item["id"].as_str().unwrap()))
            .collect();
        assert_eq!(found, [("deleted", "2"), ("added", "4"), ("changed", "3")]);
        assert!(changes(&new, &new, is_same).is_empty());
        assert_eq!(changes(&[], &old, is_same).len(), 3);
    }
}
