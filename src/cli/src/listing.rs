//! [`Resource`]: prints a list from the Quilt API (quiltd's own REST API), such as that of the nodes, either once or
//! each time that the list changes.

use std::collections::{HashMap, HashSet};
use std::ops::Deref;

use quilt_api_types::nodes::Node;
use quilt_api_types::{Object, Verbatim, field};
use quilt_host::output::{self, Table};
use serde_json::{Value, json};

use crate::find::Listed;
use crate::follow::{Follower, interrupted};
use crate::format::{Detail, Output};
use crate::scope::{TenantCluster, items};

pub(crate) trait Resource {
    type Item: Listed;

    /// The lists of the Kubernetes API to watch. Every change of this resource changes an object in one of them.
    const WATCHED: &'static [&'static str];
    /// Titles of the columns that fit on a screen.
    const COLUMNS: &'static [&'static str];
    /// Titles of the columns that `-o wide` adds.
    const WIDE: &'static [&'static str];

    /// The cells of all columns. `now` is in unix seconds.
    fn row(&self, item: &Self::Item, detail: Detail, now: i64) -> Vec<String>;

    /// Whether the item is among those that the user has asked for.
    fn accepts(&self, item: &Self::Item) -> bool;

    /// The route of the list in the cluster. Its query may leave out items that are not accepted.
    fn route(&self) -> anyhow::Result<String> {
        Ok(Self::Item::PLURAL.to_owned())
    }

    /// Returns the accepted items of a response. It may fetch further data that [`Resource::row`] needs for them.
    async fn read(&mut self, _cluster: &TenantCluster, response: Value) -> anyhow::Result<Vec<Verbatim<Self::Item>>> {
        take_accepted(self, response)
    }
}

pub(crate) fn take_accepted<R: Resource + ?Sized>(
    resource: &R,
    response: Value,
) -> anyhow::Result<Vec<Verbatim<R::Item>>> {
    let mut list: Vec<Verbatim<R::Item>> = items(response, R::Item::PLURAL)?;
    list.retain(|item| resource.accepts(item));
    Ok(list)
}

/// Fetches the items that the user has asked for.
pub(crate) async fn fetch<R: Resource>(
    cluster: &TenantCluster,
    resource: &mut R,
) -> anyhow::Result<Vec<Verbatim<R::Item>>> {
    let response = cluster.get(&resource.route()?).await?;
    resource.read(cluster, response).await
}

fn titles<R: Resource>(detail: Detail) -> Vec<&'static str> {
    let wide: &'static [&'static str] = if detail == Detail::Wide { R::WIDE } else { &[] };
    [R::COLUMNS, wide].concat()
}

pub(crate) async fn list<R: Resource>(cluster: &TenantCluster, mut resource: R, output: &Output) -> anyhow::Result<()> {
    let list = fetch(cluster, &mut resource).await?;

    let detail = output.detail().unwrap_or(Detail::Screen);
    output.show(&json!({ (R::Item::PLURAL): list }), |_| table(&resource, list.iter().map(Deref::deref), detail))
}

pub(crate) fn table<'a, R: Resource<Item: 'a>>(
    resource: &R,
    list: impl IntoIterator<Item = &'a R::Item>,
    detail: Detail,
) {
    let titles = titles::<R>(detail);
    let rows: Vec<_> = list.into_iter().map(|item| resource.row(item, detail, now())).collect();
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
    let mut follower = Follower::new(cluster, cluster.route(&resource.route()?), R::WATCHED)?;
    let detail = output.detail();
    let titles = titles::<R>(detail.unwrap_or(Detail::Screen));
    let mut table = Table::new(&[&["EVENT  "][..], &titles].concat());
    let mut before: Vec<Verbatim<R::Item>> = Vec::new();

    while !output::is_useless() {
        let list = resource.read(cluster, follower.next().await?).await?;

        let now = now();
        match detail {
            Some(detail) => {
                let row = |item: &R::Item| resource.row(item, detail, now);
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

/// Whether two versions of an object are equal, apart from the time of a node's last heartbeat.
fn is_same<T>(old: &Verbatim<T>, new: &Verbatim<T>) -> bool {
    let (Some(old), Some(new)) = (old.json().as_object(), new.json().as_object()) else { return false };
    let count = |object: &Object| object.keys().filter(|key| *key != HEARTBEAT).count();
    count(old) == count(new) && old.iter().all(|(key, value)| key == HEARTBEAT || new.get(key) == Some(value))
}

const HEARTBEAT: &str = field!(Node.last_heartbeat_at);

/// Returns the events between two lists: deletions in the old order, then additions and changes in the new order.
fn changes<'a, T: Listed>(
    old: &'a [Verbatim<T>],
    new: &'a [Verbatim<T>],
    is_same: impl Fn(&Verbatim<T>, &Verbatim<T>) -> bool,
) -> Vec<(&'static str, &'a Verbatim<T>)> {
    let before: HashMap<&str, &Verbatim<T>> = old.iter().map(|item| (item.id(), item)).collect();
    let after: HashSet<&str> = new.iter().map(|item| item.id()).collect();

    let gone = old.iter().filter(|item| !after.contains(item.id())).map(|item| ("deleted", item));
    let rest = new.iter().filter_map(|item| match before.get(item.id()) {
        None => Some(("added", item)),
        Some(old) if is_same(old, item) => None,
        Some(_) => Some(("changed", item)),
    });
    gone.chain(rest).collect()
}

/// Returns the current time in Unix seconds.
pub(crate) fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// How long ago a time in unix seconds was, as kubectl writes it.
pub(crate) fn age(at: u64, now: i64) -> String {
    quilt_objects::views::table::duration_text(now.saturating_sub_unsigned(at))
}

/// A time in unix seconds; `None` if it is out of range.
pub(crate) fn timestamp(at: u64) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_second(at.try_into().ok()?).ok()
}

/// A value as a cell: a dash if it is absent or empty.
pub(crate) fn cell(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::typed;

    #[test]
    fn changes_are_found_by_id() {
        let item = |id: &str, state: &str, heartbeat: u64| -> Verbatim<Node> {
            typed(json!({"id": id, "state": state, "last_heartbeat_at": heartbeat}))
        };
        let old = [item("1", "ready", 5), item("2", "ready", 5), item("3", "ready", 5)];
        let new = [item("4", "registered", 5), item("3", "not_ready", 5), item("1", "ready", 99)];

        let found: Vec<_> = changes(&old, &new, is_same).into_iter().map(|(event, item)| (event, item.id())).collect();
        assert_eq!(found, [("deleted", "2"), ("added", "4"), ("changed", "3")]);
        assert!(changes(&new, &new, is_same).is_empty());
        assert_eq!(changes(&[], &old, is_same).len(), 3);
    }
}
