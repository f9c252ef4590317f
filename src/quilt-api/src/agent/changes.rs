//! Lets a node's *long poll* for its list of Pods, a GET whose response is held back, wait for a change. Only changes
//! of those Pods, and of the objects that they depend on, wake the request.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, select_all, unfold};
use quilt_kube_api::store::{Head, NODES, PODS, tenant_range};
use quilt_proto::{Event, Key, KeyPrefix, Record, Revision};
use quilt_raft::{EventStream, Replica};
use quilt_values::stored::node_tag;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::Instant;

/// The delay after a change, so that Pods that are bound to the node in quick succession are returned in one response.
pub(super) const SETTLE: Duration = Duration::from_millis(5);
/// How long a response is delayed if only the status of the node's Pods has changed.
///
/// The node's agent reports that status itself. Without the delay, a node that starts a hundred Pods would get a
/// response after each report.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of objects that one poll watches individually.
const WATCHES_MAX: usize = 512;

/// Waits for a change that may affect the node's list of Pods. Returns `false` if a watch has ended, so that changes
/// may have been missed.
pub(crate) async fn wait_for_change(replica: &Replica, node: &Key, dependencies: &[Key], from: Revision) -> bool {
    let cluster = node.cluster();
    let Some(pods) = PODS.prefix(cluster) else { return false };
    let pods = replica.watch_tag(pods, node_tag(node.parts().name), from);
    let others = prefixes_to_watch(dependencies).into_iter().chain([KeyPrefix::exact(node)]);
    let others = others.map(|prefix| replica.watch(prefix, from));
    let entry = watch_entry(replica, cluster, from);
    let mut changes = select_all([pods].into_iter().chain(others).map(batches).chain(entry));

    let mut report_due: Option<Instant> = None;
    loop {
        let next = match report_due {
            Some(at) => tokio::time::timeout_at(at, changes.next()).await,
            None => Ok(changes.next().await),
        };
        let Ok(events) = next else { return true };
        let Some(Some(events)) = events else { return false };

        match events.iter().map(|event| classify_change(event)).max() {
            Some(Impact::Work) => return true,
            Some(Impact::Status) if report_due.is_none() => report_due = Some(Instant::now() + REPORT_DELAY),
            Some(Impact::Status | Impact::None) | None => {}
        }
    }
}

/// Returns the prefixes to watch for these keys. For very many keys, there is only one prefix for each resource and
/// namespace, because a watch takes far more memory than a key.
fn prefixes_to_watch(keys: &[Key]) -> Vec<KeyPrefix> {
    if keys.len() <= WATCHES_MAX {
        return keys.iter().map(KeyPrefix::exact).collect();
    }

    let places: BTreeSet<_> =
        keys.iter().map(Key::parts).map(|key| (key.cluster, key.group, key.resource, key.namespace)).collect();
    let prefix = |(cluster, group, resource, namespace)| KeyPrefix::namespace(cluster, group, resource, namespace).ok();
    places.into_iter().filter_map(prefix).collect()
}

type Batches = BoxStream<'static, Option<Vec<std::sync::Arc<Event>>>>;

/// Turns a watch into a stream of its batches of events, which yields `None` when the watch ends.
pub(super) fn batches(watch: EventStream) -> Batches {
    unfold(watch, |mut watch| async move { Some((watch.next().await.ok().map(|batch| batch.events), watch)) }).boxed()
}

/// Like [`batches`], for the stored record that describes the cluster itself. The stream's batches are empty, and it
/// yields `None` when the cluster is deleted.
pub(super) fn watch_entry(replica: &Replica, cluster: &str, from: Revision) -> Option<Batches> {
    let changes = batches(replica.watch(KeyPrefix::exact(&tenant_range("clusters", "", cluster)?), from));
    Some(changes.map(|events| events?.iter().all(|event| event.record.is_some()).then(Vec::new)).boxed())
}

/// How a change affects the agent of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Impact {
    None,
    /// The status of a Pod changed, mostly because the agent itself reported it.
    Status,
    /// The agent may have something to do.
    Work,
}

/// Classifies a change of a Pod of the list, or of an object that the list depends on. The status of a Pod's owner is
/// irrelevant, and so are all changes of the Node object except for its deletion.
fn classify_change(event: &Event) -> Impact {
    let (Some(now), Some(before)) = (&event.record, &event.previous) else { return Impact::Work };

    let place = event.key.parts();
    if (place.group, place.resource) == (NODES.group, NODES.resource) {
        return Impact::None;
    }

    let is_pod = (place.group, place.resource) == (PODS.group, PODS.resource);
    let same = match (Head::read(&event.key, now), Head::read(&event.key, before)) {
        (Ok(now_is), Ok(was)) if is_pod => now_is == was && spec(now).is_some_and(|now| Some(now) == spec(before)),
        (Ok(now_is), Ok(was)) => now_is.generation.is_some() && now_is == was,
        _ => false,
    };

    match (same, is_pod) {
        (false, _) => Impact::Work,
        (true, true) => Impact::Status,
        (true, false) => Impact::None,
    }
}

/// Returns the spec of an object, as JSON text.
fn spec(record: &Record) -> Option<&str> {
    #[derive(Deserialize)]
    struct Whole<'a> {
        #[serde(borrow)]
        spec: &'a RawValue,
    }
    serde_json::from_slice(&record.value).ok().map(|whole: Whole<'_>| whole.spec.get())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quilt_proto::{EventKind, Key, Revision};
    use serde_json::{Value, json};

    use super::*;

    /// Changes that need action by the agent wake its poll at once: changes of Pods, of the objects they refer to and
    /// of the spec of a Pod's owner, and the deletion of the agent's Node. A changed Pod status wakes the poll later,
    /// and the status of an owner never does.
    #[test]
    fn changes_are_classified_by_impact() {
        let record = |value: &Value| Some(Arc::new(Record { value: value.to_string().into(), ..Record::default() }));
        let impact = |resource: &str, before: &Value, now: Option<&Value>| {
            classify_change(&Event {
                revision: Revision::new(2),
                txn_end: Revision::new(2),
                key: Key::new("c", "", resource, "near", "x").expect("a key"),
                kind: EventKind::Update,
                record: now.and_then(record),
                previous: record(before),
            })
        };

        let workload = |generation: u64, running: u64| json!({"metadata": {"generation": generation, "uid": "u"}, "status": {"running": running}});
        let mut deleted = workload(1, 1);
        deleted["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let plain = json!({"metadata": {"uid": "u"}});
        let pod = |node: Value, phase: &str| json!({"metadata": {"uid": "u"}, "spec": {"nodeName": node}, "status": {"phase": phase}});
        let settings = |value: &str| json!({"data": {"a": value}, "metadata": {"uid": "u"}});

        for (resource, before, now, expected) in [
            ("pods", &pod(json!("n"), "Pending"), Some(&pod(json!("n"), "Running")), Impact::Status),
            ("pods", &pod(Value::Null, "Pending"), Some(&pod(json!("n"), "Pending")), Impact::Work),
            ("pods", &pod(json!("n"), "Running"), None, Impact::Work),
            ("pods", &workload(1, 1), Some(&deleted), Impact::Work),
            ("nodes", &plain, Some(&plain), Impact::None),
            ("nodes", &plain, None, Impact::Work),
            ("configmaps", &settings("1"), Some(&settings("2")), Impact::Work),
            ("secrets", &plain, Some(&plain), Impact::Work),
            ("workloads", &workload(1, 1), Some(&workload(1, 2)), Impact::None),
            ("workloads", &workload(1, 1), Some(&workload(2, 1)), Impact::Work),
            ("workloads", &workload(1, 1), Some(&deleted), Impact::Work),
            ("workloads", &workload(1, 1), None, Impact::Work),
        ] {
            assert_eq!(impact(resource, before, now), expected, "{resource} {before} {now:?}");
        }
    }
}
