//! Tests the commands that bring objects back from files or from the history of their changes: `quiltd undo`,
//! `quiltd restore` and `quiltd cluster export`.

mod backups;
mod clones;
mod commands;
mod sizes;

use std::fs;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Shape, items};
use cluster_tests::hosts::Hosts;
use cluster_tests::watch::Watch;
use cluster_tests::{pages, rules};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

const SECRET: &str = "c2VzYW1lLTQ3MTE=";

async fn start(replicas: u16) -> Result<Cluster> {
    let cluster = Cluster::start(Shape { replicas, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    Ok(cluster)
}

/// Runs a command, which must exit with `code`, and print `part` but no value of a Secret.
async fn expect(cli: &Cli, line: &str, code: i32, part: &str) -> Result<()> {
    let (out, err) = cli.exits(line, code).await?;
    let all = out + &err;
    ensure!(all.contains(part), "{line} shows a Secret, or does not say {part:?}:\n{all}");
    ensure!(!all.contains(SECRET), "{line} shows a Secret, or does not say {part:?}:\n{all}");
    Ok(())
}

/// Returns the path of the namespace `shop` in a cluster.
fn shop(id: &str) -> String {
    format!("/clusters/{id}/api/v1/namespaces/shop")
}

/// Creates a tenant with the cluster `prod`, and in it the namespace `shop` with a ConfigMap and a Secret. Returns a
/// `Cli` with the tenant's key, and the cluster's ID.
async fn create_tenant(cluster: &Cluster, name: &str) -> Result<(Cli, String)> {
    let cli = Cli::of(cluster, 1)?;
    let admin = cluster.admin(1)?;
    let key = cluster.directory().join(format!("{name}.key"));
    fs::write(&key, cli.run(&format!("tenant create {name} -o jsonpath={{.api_key}}")).await?)?;
    let cli = cli.with_key(&key);
    let id = cli.run("cluster create prod --pod-cidr 10.77.0.0/16 --node-cidr-prefix 25 -o jsonpath={.id}").await?;

    admin.post(shop(&id).trim_end_matches("/shop"), &json!({"metadata": {"name": "shop"}})).await?.expect(201)?;
    for (kind, value) in [("configmaps", format!("{name} größe")), ("secrets", SECRET.into())] {
        let object = json!({"metadata": {"name": "web"}, "data": {"k": value}});
        admin.post(&format!("{}/{kind}", shop(&id)), &object).await?.expect(201)?;
    }
    Ok((cli, id))
}

/// Returns the UIDs and the data of the objects that [`create_tenant`] has created.
async fn read_shop(admin: &Client, id: &str) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    for rest in ["", "/configmaps/web", "/secrets/web"] {
        let object = admin.get(&format!("{}{rest}", shop(id))).await?.expect(200)?;
        all.push(json!([object["metadata"]["uid"], object["metadata"]["deletionTimestamp"], object["data"]]));
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_undone_and_nobody_else_notices() -> Result<()> {
    let cluster = start(1).await?;
    let (cli, id) = create_tenant(&cluster, "acme").await?;
    let (stranger, other) = create_tenant(&cluster, "beta").await?;
    let admin = cluster.admin(1)?;

    let maps = format!("{}/configmaps", shop(&id));
    let watch =
        async |id| Watch::from_now(&admin, &format!("{}/configmaps?fieldSelector=metadata.name=web", shop(id))).await;
    let mut own = watch(&id).await?;
    let mut others = watch(&other).await?;
    let before = read_shop(&admin, &id).await?;

    let change = json!({"data": {"k": "b29wcw=="}});
    admin.patch(&format!("{maps}/web"), &change).await?.expect(200)?;
    admin.patch(&format!("{}/secrets/web", shop(&id)), &change).await?.expect(200)?;
    let changed = read_shop(&admin, &id).await?;

    expect(&cli, "restore cm/web -n shop --dry-run", 0, r#"data.k: "b29wcw==" -> "acme größe""#).await?;
    expect(&cli, "restore cm/web -n shop", 5, "change 1 object in cluster 'prod'?").await?;
    expect(&stranger, &format!("restore cm/web -n shop --cluster {id} --yes"), 3, "no cluster").await?;
    expect(&Cli::of(&cluster, 1)?, "restore -n shop --cluster prod --yes", 2, "2 clusters 'prod'").await?;
    ensure!(read_shop(&admin, &id).await? == changed);

    ensure!(cli.run("restore cm/web -n shop --yes -o name").await? == "configmap/web");
    expect(&cli, "restore secret/web -n shop --yes", 0, "updated secret/web at 20").await?;
    ensure!(read_shop(&admin, &id).await? == before);

    admin.post(&maps, &json!({"metadata": {"name": "new"}})).await?.expect(201)?;
    let at = cli.run("history cm/new -n shop -o jsonpath={.changes[0].undo_revision}").await?;
    expect(&cli, &format!("restore cm/new -n shop --at {at} --yes"), 0, "1 to keep (--prune would delete)").await?;
    let revision = cli.run("restore cm/new -n shop --yes -o jsonpath={.undo_revision}").await?;
    admin.get(&format!("{maps}/new")).await?.expect(404)?;
    expect(&cli, &format!("restore --at {revision} --yes"), 0, "restored 1 object;").await?;
    admin.get(&format!("{maps}/new")).await?.expect(200)?;

    // A finalizer on a ConfigMap keeps the deleted namespace in existence, so that a user can write in it once more
    // during its deletion.
    let hold = async |finalizers: &[&str]| {
        admin.patch(&format!("{maps}/new"), &json!({"metadata": {"finalizers": finalizers}})).await?.expect(200)
    };
    hold(&["example.com/hold"]).await?;
    admin.delete(&shop(&id)).await?.expect(200)?;
    admin.patch(&format!("{maps}/new"), &change).await?.expect(200)?;
    hold(&[]).await?;
    admin.wait_for(&shop(&id), 404).await?;

    let undo = format!("restore -n shop --cluster {id} --yes");
    expect(&Cli::of(&cluster, 1)?, &undo, 0, "deleted namespace/shop").await?;
    ensure!(read_shop(&admin, &id).await? == before);

    let last = admin.patch(&format!("{}/configmaps/web", shop(&other)), &change).await?.expect(200)?;
    ensure!(others.until("its own change", |events| events.first().cloned()).await?.object == last);
    own.until("all changes", |events| events.get(3).map(drop)).await?;
    ensure!(own.events().iter().map(|event| &event.kind).eq(["MODIFIED", "MODIFIED", "DELETED", "ADDED"]));
    own.check_order()?;

    // A restore also works while the deletion of the namespace is still under way.
    admin.delete(&shop(&id)).await?.expect(200)?;
    expect(&cli, &undo, 0, "deleted namespace/shop").await?;
    ensure!(read_shop(&admin, &id).await? == before);

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_refused() -> Result<()> {
    let cluster = start(1).await?;
    let cli = Cli::of(&cluster, 1)?;
    for (line, code, error) in [
        ("", 2, "--at, --from or --into is required"),
        ("cm/", 2, "expected KIND or KIND/NAME"),
        ("--at 1m --from x", 2, "cannot be used with"),
        ("--into x --prune", 2, "cannot be used with"),
        ("--at 1m --ttl 1h", 2, "--into"),
        ("--from x --root-key y", 2, "--root-key is for a backup file"),
        ("--at yesterday", 1, "expected a revision, a duration"),
        ("--at 99999999999", 1, "there is no revision"),
        ("--at 0s --cluster none", 3, "no cluster 'none'"),
        ("cm/none", 3, "the history has no change of cm/none"),
        ("cm/none --at 0s", 3, "nothing to restore"),
        ("-n none", 3, "the history has no change in namespace 'none'"),
        ("-n none --into x", 3, "none"),
        ("--from none.json", 3, "file 'none.json' not found"),
        ("--from none.quilt", 3, "backup 'none.quilt' not found"),
        ("--from -", 1, "standard input is not an export"),
        ("--into default", 1, "cluster 'default' exists already"),
        ("--into x --tenant none", 3, "tenant 'none' not found"),
    ] {
        expect(&cli, &format!("restore {line} --yes"), code, error).await?;
    }

    expect(&cli, "cluster export none", 3, "no cluster 'none'").await?;
    expect(&cli, &format!("cluster export default {}", cluster.directory().display()), 2, "not a regular file").await?;
    ensure!(cli.run("cluster list -o name").await? == "default");

    cluster.passed();
    Ok(())
}

/// The leader, which the client talks to, is killed during two restores: for 20 objects as soon as the restore is sent,
/// and for 2,500 objects once the first of them exist. In the end every object was written exactly once.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_is_whole_after_the_death_of_the_leader() -> Result<()> {
    let mut cluster = start(3).await?;
    for (count, is_large) in [(20, false), (2_500, true)] {
        let (leader, follower) = cluster.leader_and_follower().await?;
        let admin = cluster.admin(follower)?;
        let file = cluster.directory().join("list.json");
        let object = |n| {
            let metadata =
                json!({"name": format!("m-{count}-{n}"), "namespace": "default", "labels": {"of": count.to_string()}});
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})
        };
        let objects: Vec<_> = (0..count).map(object).collect();
        fs::write(&file, json!({"kind": "List", "items": objects}).to_string())?;

        let path = format!("/api/v1/configmaps?labelSelector=of={count}");
        let line = format!("restore --yes --from {}", file.display());
        let mut watch = Watch::from_now(&admin, &path).await?;
        let mut command = Cli::of(&cluster, leader)?.with_all_replicas(&cluster).start(&line)?;
        let mut lines = BufReader::new(command.stdout.take().context("a pipe")?).lines();
        while !lines.next_line().await?.context("no plan")?.starts_with("plan: ") {}
        if is_large {
            watch.until("it has begun", |events| events.first().map(drop)).await?;
        }

        cluster.kill(leader).await?;
        let status = command.wait().await?;
        cluster.recover(&[leader]).await?;

        let found = items(&admin.wait_for(&path, 200).await?).count();
        if status.success() {
            ensure!(found == count, "{found} of {count} objects");
        } else {
            // On a slow host the election outlasts the request, so the command may exit with 4 (unavailable) or 6
            // (timed out).
            ensure!(matches!(status.code(), Some(4 | 6)), "{status}");
            if !is_large {
                ensure!(found == 0 || found == count, "{found} of {count} objects");
                Cli::of(&cluster, follower)?.run(&line).await?;
            }
        }

        watch.until("all are there", |events| (events.len() >= count).then_some(())).await?;
        ensure!(watch.events().iter().all(|event| event.kind == "ADDED"), "an object was written twice");
        watch.check_order()?;
    }

    cluster.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_page_brings_an_application_back() -> Result<()> {
    let hosts = Hosts::start(0).await?;
    if let Err(error) = hosts.follow(&rules::on_hosts(pages::load(pages::DELETED_NAMESPACE)?)).await {
        return Err(error.context(hosts.run("tail -n 25 dev.log /tmp/quilt/logs/node-*.log || true").await?));
    }
    Ok(())
}
