//! Tests failover with clients that write through all replicas while replicas are killed or paused. No acknowledged
//! write may be lost or applied twice, and clients of running replicas see no more than a pause.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::{Cluster, Plan, Shape};
use cluster_tests::tenant::Tenant;
use cluster_tests::wait::until;
use cluster_tests::watch::Watch;
use cluster_tests::writers::{self, Writers};
use serde_json::json;

use crate::monitoring::wait_for_lines;

/// The leader is killed while three clients write, one through each replica.
///
/// The clients of the other replicas see no error, and every acknowledged write took effect once. A watch on a follower
/// delivers each write exactly once and in order. The killed replica returns and has the same objects.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let live = cluster.others(leader);
    let mut watch = Watch::from_now(&cluster.admin(live[0])?, CONFIG_MAPS).await?;
    let writers = Writers::start(&cluster, &cluster.ids())?;
    writers.progress(&cluster.ids(), 50).await?;

    cluster.kill(leader).await?;
    writers.progress(&live, 50).await?;
    let new_leader = cluster.leader().await?;
    ensure!(new_leader != leader, "the dead replica leads");

    cluster.recover(&[leader]).await?;
    writers.progress(&cluster.ids(), 20).await?;

    let records = writers.stop().await?;
    print!("{}", writers::check_unharmed(&records, &live)?);
    writers::check(&records, &cluster).await?;
    writers::check_watch(&records, &mut watch).await?;

    cluster.passed();
    Ok(())
}

/// The leader is paused in the middle of writes, and resumes when another replica leads. It answers the requests that
/// have waited with current data, writes through it take effect once, and clients of the other replicas see no more
/// than a pause.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_paused() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let paused = cluster.leader().await?;
    let live = cluster.others(paused);
    let own = cluster.admin(paused)?;
    own.get(CONFIG_MAPS).await?.expect(200)?;
    let writers = Writers::start(&cluster, &cluster.ids())?;
    writers.progress(&cluster.ids(), 50).await?;

    cluster.pause(paused)?;
    writers.progress(&live, 50).await?;
    let newest = live.iter().filter_map(|id| writers.record(*id).acknowledged.pop()).max_by_key(|write| write.at);
    let newest = newest.context("writes were acknowledged")?;

    // This read waits in the paused leader's socket, ahead of any message from the other replicas, so it arrives while
    // that replica still believes that it leads.
    let asking = tokio::spawn({
        let own = own.clone();
        let path = format!("{CONFIG_MAPS}/{}", newest.name);
        async move { own.get(&path).await }
    });
    let writing = tokio::spawn({
        let own = own.separate()?;
        async move { own.create_config_map("while-paused").await }
    });
    writers.progress(&live, 20).await?;

    cluster.resume(paused)?;
    asking.await??.expect(200).context("a stale leader answered")?;
    writing.await??;
    for _ in 0..20 {
        let write = writers.record(live[0]).acknowledged.pop().context("writes go on")?;
        own.get(&format!("{CONFIG_MAPS}/{}", write.name)).await?.expect(200).context("a stale leader answered")?;
    }

    writers.progress(&cluster.ids(), 20).await?;
    let records = writers.stop().await?;
    writers::check_unharmed(&records, &live)?;
    writers::check(&records, &cluster).await?;
    for id in cluster.ids() {
        cluster.admin(id)?.get(&format!("{CONFIG_MAPS}/while-paused")).await?.expect(200)?;
    }

    cluster.passed();
    Ok(())
}

/// While a follower is down, the leader retries and logs at a limited rate. The follower catches up when it is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_is_down_for_a_while() -> Result<()> {
    let arguments = vec!["--log=info,openraft=warn".to_owned()];
    let mut cluster = Cluster::launch(Plan { arguments, ..Plan::default() }).await?;
    let (leader, dead) = cluster.leader_and_follower().await?;
    let live = cluster.others(dead);
    let writers = Writers::start(&cluster, &cluster.ids())?;
    writers.progress(&live, 20).await?;

    cluster.kill(dead).await?;
    let before = cluster.log(leader)?.lines().count();
    tokio::time::sleep(Duration::from_secs(3)).await;
    writers.progress(&live, 20).await?;

    let logged = cluster.log(leader)?.lines().count() - before;
    println!("the leader logged {logged} lines in three seconds");
    // The limit allows for about 25 lines a second about missed heartbeats, and some about attempts to replicate.
    // Without backoff there are thousands of lines.
    ensure!(logged < 300, "the leader logged {logged} lines about one dead follower");

    cluster.recover(&[dead]).await?;
    let records = writers.stop().await?;
    for id in &live {
        ensure!(records[id].errors.is_empty(), "a client of replica {id} saw {:?}", records[id].errors);
    }

    cluster.wait_converged(CONFIG_MAPS).await?;
    cluster.passed();
    Ok(())
}

/// All three replicas are killed at once in the middle of writes. After a restart every acknowledged write is there
/// once, and new writes succeed.
#[tokio::test(flavor = "multi_thread")]
async fn all_are_killed_at_once() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let ids = cluster.ids();
    let writers = Writers::start(&cluster, &cluster.ids())?;
    writers.progress(&ids, 50).await?;

    cluster.kill_all(&ids).await?;
    cluster.recover(&ids).await?;
    writers.progress(&ids, 20).await?;

    let records = writers.stop().await?;
    writers::check(&records, &cluster).await?;
    cluster.passed();
    Ok(())
}

/// The followers are killed and restarted in turn, and writers of the other replicas see no error.
#[tokio::test(flavor = "multi_thread")]
async fn followers_are_killed_in_turn() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let followers = cluster.others(leader);
    let writers = Writers::start(&cluster, &[leader])?;

    for follower in followers {
        cluster.kill(follower).await?;
        writers.progress(&[leader], 50).await?;
        cluster.recover(&[follower]).await?;
        cluster.wait_converged("/api/v1/namespaces").await?;
    }

    let records = writers.stop().await?;
    ensure!(records[&leader].errors.is_empty(), "a client of the leader saw {:?}", records[&leader].errors);
    writers::check(&records, &cluster).await?;
    cluster.passed();
    Ok(())
}

/// A write that one replica has answered is visible on every other replica at once. For every pair of replicas, objects
/// are created on one and read, changed and deleted on the other, without a wrong 404 or 401.
#[tokio::test(flavor = "multi_thread")]
async fn an_answer_holds_on_every_replica() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let clients = cluster.ids().into_iter().map(|id| Ok((id, cluster.admin(id)?))).collect::<Result<Vec<_>>>()?;

    for round in (0..20).map(|round| round.to_string()) {
        for (here, first) in &clients {
            for (there, second) in &clients {
                let name = format!("pair-{here}-{there}-{round}");
                let path = format!("{CONFIG_MAPS}/{name}");
                let what = |step: &str| format!("{step} on replica {there} after replica {here} had answered");
                let object = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
                first.post(CONFIG_MAPS, &object).await?.expect(201)?;
                second.get(&path).await?.expect(200).with_context(|| what("GET"))?;

                let change = serde_json::json!({"data": {"round": round}});
                second.patch(&path, &change).await?.expect(200).with_context(|| what("PATCH"))?;
                let read = first.get(&path).await?.expect(200)?;
                ensure!(read["data"]["round"] == round.as_str(), "replica {here} shows an older object: {read}");

                second.delete(&path).await?.expect(200).with_context(|| what("DELETE"))?;
                first.get(&path).await?.expect(404).with_context(|| what("GET of what was deleted"))?;
            }
        }
    }

    cluster.passed();
    Ok(())
}

/// A replica without a leader answers from its own state if the client accepts stale data, and marks the answer with
/// the header `x-quilt-stale`.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_a_leader_answers_stale_reads() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let ids = cluster.ids();
    let (left, others) = ids.split_first().context("a replica")?;
    let tenant = cluster.tenant(*left)?;
    let made = serde_json::json!({"name": "kept", "pod_cidr": "10.42.0.0/16"});
    let id = tenant.post("/api/clusters", &made).await?.expect(201)?["id"].clone();
    let path = format!("/api/clusters/{}", id.as_str().context("an id")?);
    tenant.get(&path).await?.expect(200)?;

    cluster.kill_all(others).await?;

    let answer = tenant.request(reqwest::Method::GET, &format!("{path}?consistency=stale")).send().await?;
    ensure!(answer.status() == 200, "{}", answer.status());
    ensure!(answer.headers().get("x-quilt-stale").is_some_and(|stale| stale == "true"), "{:?}", answer.headers());
    ensure!(answer.json::<serde_json::Value>().await?["id"] == id, "another cluster");

    cluster.passed();
    Ok(())
}

/// A leader is elected although each sync takes 1.1 s. With real storage a vote takes two syncs. The tests of the crate
/// `quilt-raft` cannot show that, because a vote takes only one sync there.
#[tokio::test]
async fn a_leader_is_elected_on_slow_disks() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let ids = cluster.ids();
    cluster.kill_all(&ids).await?;
    for id in &ids {
        cluster.attach_shim(*id, &cluster_tests::binary::shim()?)?;
    }
    cluster.recover(&ids).await?;
    let leader = cluster.leader().await?;

    for id in &ids {
        cluster.loaded_shim(*id)?.slow_syncs(Duration::from_millis(1_100))?;
    }
    cluster.kill(leader).await?;

    let admin = cluster.admin(leader % 3 + 1)?;
    let object = json!({"metadata": {"generateName": "after-"}});
    until("a write succeeds", || async { admin.post(CONFIG_MAPS, &object).await?.expect(201) }).await?;
    cluster.passed();
    Ok(())
}

/// Every replica keeps the in-memory indexes of the controllers and the scheduler for a tenant's cluster that has Pods,
/// and none for an idle cluster. A new leader serves both clusters. A restarted replica says that it is loading until
/// it has its indexes again.
#[tokio::test(flavor = "multi_thread")]
async fn followers_keep_indexes_unless_a_cluster_is_idle() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let live = cluster.others(leader);
    let idle = Tenant::create(cluster.tenants(&live)?, &json!({"name": "idle"})).await?;
    let busy = Tenant::create(cluster.tenants(&live)?, &json!({"name": "busy", "node_timeout_secs": 3_600})).await?;
    let node = busy.register("node").await?;
    node.beat().await?;
    busy.run("before", 1).await?;

    let indexed =
        [r#"quiltd_clusters_indexed{index="controllers"} 1"#, r#"quiltd_clusters_indexed{index="scheduler"} 1"#];
    for id in cluster.ids() {
        wait_for_lines(&cluster.admin(id)?, "/metrics", &indexed).await?;
    }

    cluster.kill(leader).await?;
    busy.run("after", 1).await?;
    until("both Pods are bound", || async {
        ensure!(node.assigned().await?.len() == 2, "one is not");
        Ok(())
    })
    .await?;

    let namespace = json!({"metadata": {"name": "new"}});
    idle.next().post(&idle.kubernetes_path("/api/v1/namespaces"), &namespace).await?.expect(201)?;
    idle.next().wait_for(&idle.kubernetes_path("/api/v1/namespaces/new/serviceaccounts/default"), 200).await?;

    // Without a leader the restarted replica cannot catch up, and so cannot begin to load.
    live.iter().try_for_each(|id| cluster.pause(*id))?;
    cluster.restart(leader)?;
    let restarted = cluster.admin(leader)?;
    let status = until("it answers", || async { restarted.get("/api/admin/status").await?.expect(200) }).await?;
    ensure!(status["loading_voters"] == json!([leader]), "{status}");

    live.iter().try_for_each(|id| cluster.resume(*id))?;
    let loading = Cli::of(&cluster, leader)?.run("status --wait -o jsonpath={.loading_voters}").await?;
    ensure!(loading == "[]", "{loading}");
    wait_for_lines(&restarted, "/metrics", &[indexed[0], indexed[1], "quiltd_indexes_loading 0"]).await?;

    cluster.passed();
    Ok(())
}
