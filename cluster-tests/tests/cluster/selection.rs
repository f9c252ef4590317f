//! Tests lists and watches with label selectors on a replica whose state has changed by a snapshot or a restart,
//! instead of by its Raft log. Its indexes of labels must still be right.

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{CONFIG_MAPS, Client};
use cluster_tests::cluster::{Cluster, Plan, ProxyPlan, items, text};
use cluster_tests::wait::until;
use cluster_tests::watch::{Event, Watch};
use serde_json::{Value, json};

/// Enough objects for a replica to build an index of labels.
const OBJECTS: usize = 400;
const GROUPS: usize = 20;

fn select(group: usize) -> String {
    format!("{CONFIG_MAPS}?labelSelector=group%3D{group}")
}

/// Gives every seventh object another value of the label `group`, and returns the last revision.
async fn relabel(client: &Client, round: usize) -> Result<u64> {
    let mut revision = String::new();
    for number in (round..OBJECTS).step_by(7) {
        let change = json!({"metadata": {"labels": {"group": ((number + round) % GROUPS).to_string()}}});
        let changed = client.patch(&format!("{CONFIG_MAPS}/map-{number}"), &change).await?.expect(200)?;
        revision = text(&changed["metadata"]["resourceVersion"]);
    }
    Ok(revision.parse()?)
}

/// Checks on each replica that a list by label has exactly the matching objects of the whole list, now and at an
/// earlier revision.
async fn check_lists(cluster: &Cluster, earlier: u64) -> Result<()> {
    for id in cluster.ids() {
        let client = cluster.admin(id)?;
        for at in [String::new(), format!("resourceVersion={earlier}&resourceVersionMatch=Exact")] {
            let all = client.get(&format!("{CONFIG_MAPS}?{at}")).await?.expect(200)?;
            for group in 0..GROUPS {
                let listed = client.get(&format!("{}&{at}", select(group))).await?.expect(200)?;
                let is_selected = |item: &&Value| text(&item["metadata"]["labels"]["group"]) == group.to_string();
                ensure!(items(&listed).next().is_some(), "group {group} is empty");
                ensure!(items(&listed).eq(items(&all).filter(is_selected)), "replica {id}, group {group}, {at:?}");
            }
        }
    }
    Ok(())
}

/// A follower with an index of labels and an open watch misses changes of labels, and gets a Raft snapshot instead.
/// Then the follower restarts.
#[tokio::test(flavor = "multi_thread")]
async fn selectors_hold_after_a_snapshot_and_a_restart() -> Result<()> {
    let arguments = vec!["--log-keep=64KiB".to_owned()];
    let mut cluster =
        Cluster::launch(Plan { arguments, proxies: Some(ProxyPlan::default()), ..Plan::default() }).await?;
    let (leader, follower) = cluster.leader_and_follower().await?;
    let writer = cluster.admin(leader)?;

    let create = async |metadata: Value, bytes: usize| {
        writer.post(CONFIG_MAPS, &json!({"metadata": metadata, "data": {"a": "x".repeat(bytes)}})).await?.expect(201)
    };
    for number in 0..OBJECTS {
        create(json!({"name": format!("map-{number}"), "labels": {"group": (number % GROUPS).to_string()}}), 1).await?;
    }

    let before = relabel(&writer, 1).await?;
    check_lists(&cluster, before).await?;
    let held = Watch::open(&cluster.admin(follower)?, &select(0), &before.to_string()).await?;

    cluster.pause(follower)?;
    // Fill the socket buffers of the paused follower, so that the changes of labels below do not reach it.
    for _ in 0..10 {
        let filler = create(json!({"generateName": "filler-"}), 1_000_000).await?;
        writer.delete(&format!("{CONFIG_MAPS}/{}", text(&filler["metadata"]["name"]))).await?.expect(200)?;
    }

    let missed = relabel(&writer, 2).await?;
    let last = cluster.status(leader).await?["last_log_index"].as_u64().context("a last index")?;
    until("the others have purged what the follower lacks", || async {
        create(json!({"generateName": "filler-"}), 10_000).await?;
        for id in cluster.others(follower) {
            ensure!(cluster.status(id).await?["purged_index"].as_u64() > Some(last), "replica {id} has not");
        }
        Ok(())
    })
    .await?;

    cluster.resume(follower)?;
    until("the follower has a snapshot", || async {
        ensure!(cluster.log(follower)?.contains("installed a snapshot"), "its log says nothing of one");
        cluster.check_ready(follower).await
    })
    .await?;
    check_lists(&cluster, before).await?;

    let mut watches = Vec::new();
    for id in cluster.ids() {
        watches.push(Watch::open(&cluster.admin(id)?, &select(0), &before.to_string()).await?);
    }
    relabel(&writer, 3).await?;
    let end = create(json!({"name": "end", "labels": {"group": "0"}}), 1).await?;

    let summarize = |events: &[Event]| events.iter().map(|event| (event.kind.clone(), event.revision())).collect();
    let mut seen: Vec<Vec<_>> = Vec::new();
    for watch in &mut watches {
        let has_ended = |events: &[Event]| events.last().is_some_and(|event| event.object == end);
        seen.push(watch.until("the last object", |events| has_ended(events).then(|| summarize(events))).await?);
    }

    ensure!(seen[0].first().is_some_and(|(_, revision)| *revision <= missed), "nothing was missed: {seen:?}");
    ensure!(seen.iter().all(|events| *events == seen[0]), "the replicas differ: {seen:?}");
    // The watch that was open on the paused follower may have ended early, but must not have skipped an event.
    ensure!(seen[0].starts_with(&summarize(&held.events())), "{:?} instead of {seen:?}", held.events());

    cluster.kill(follower).await?;
    relabel(&writer, 4).await?;
    cluster.recover(&[follower]).await?;
    check_lists(&cluster, missed).await?;

    cluster.passed();
    Ok(())
}
