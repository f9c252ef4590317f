//! Tests the Quilt API, quiltd's own API of workloads and their *placements* (replicas) on nodes, partly while leaders
//! are killed. A write that one replica has answered is visible on all others at once, every write takes effect once,
//! and clients of running replicas see no error.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Shape, text};
use cluster_tests::tenant::{Node, Tenant, registration, with_fields};
use cluster_tests::wait::until;
use reqwest::Method;
use serde_json::{Value, json};

/// A request with an idempotency key goes to two replicas at once while the leader dies, and again afterwards. It has
/// one effect and one answer, including its secrets.
#[tokio::test(flavor = "multi_thread")]
async fn an_idempotency_key_makes_two_requests_one() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let clients = cluster.tenants(&cluster.others(leader))?;
    let send = |client: &Client, path: &str, key: &str, body: &Value| {
        let request = client.request(Method::POST, path).header("idempotency-key", key).json(body);
        let client = client.clone();
        async move { client.send(request).await?.expect(201) }
    };

    let wanted = json!({"name": "keyed", "pod_cidr": "10.42.0.0/16"});
    let made = send(&clients[0], "/api/clusters", "make", &wanted).await?;
    ensure!(send(&clients[1], "/api/clusters", "make", &wanted).await? == made, "another replica answers the same");

    let base = format!("/api/clusters/{}", text(&made["id"]));
    let tokens = format!("{base}/join-tokens");
    let workloads = format!("{base}/workloads");
    let rounds = async |from: u64, to: u64| -> Result<Vec<(String, Value, Value)>> {
        let mut answers = Vec::new();
        for number in from..to {
            let key = format!("key-{number}");
            let spec = json!({"name": key, "replicas": 1, "command": ["x"]});
            let (one, two, token, twin) = tokio::try_join!(
                send(&clients[0], &workloads, &key, &spec),
                send(&clients[1], &workloads, &key, &spec),
                send(&clients[0], &tokens, &key, &json!({})),
                send(&clients[1], &tokens, &key, &json!({})),
            )?;
            ensure!(one == two, "{key} made {one} and {two}");
            ensure!(token == twin, "{key} made two tokens");
            answers.push((key, one, token));
        }
        Ok(answers)
    };

    let mut answers = rounds(0, 5).await?;
    let (during, killed) = tokio::join!(rounds(5, 15), cluster.kill(leader));
    killed?;
    answers.extend(during?);

    cluster.recover(&[leader]).await?;
    let back = cluster.tenant(leader)?;
    for (key, workload, token) in &answers {
        let spec = json!({"name": key, "replicas": 1, "command": ["x"]});
        ensure!(send(&back, &workloads, key, &spec).await? == *workload, "{key}: the replica that came back differs");
        ensure!(send(&back, &tokens, key, &json!({})).await? == *token, "{key}: another token");
    }

    let listed = Tenant::new(vec![back], &text(&made["id"])).list("workloads").await?;
    let mut shown: Vec<String> = listed.iter().map(|workload| text(&workload["name"])).collect();
    shown.sort();
    let mut expected: Vec<String> = answers.into_iter().map(|(key, ..)| key).collect();
    expected.sort();
    ensure!(shown == expected, "there are {shown:?}");

    cluster.passed();
    Ok(())
}

/// GPUs are exclusive. A workload runs on a node that has enough free devices, or the devices whose IDs it names. It
/// waits while there are none, and continues when some become free.
#[tokio::test(flavor = "multi_thread")]
async fn devices_are_exclusive() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let tenant = Tenant::create(cluster.tenants(&cluster.ids())?, &json!({"node_timeout_secs": 3600})).await?;
    let token = tenant.create_join_token(&json!({"max_uses": 3})).await?;

    let mut nodes = Vec::new();
    for (name, devices) in [("none", vec![]), ("two", vec!["g0", "g1"]), ("one", vec!["h0"])] {
        let devices: Vec<Value> = devices.iter().map(|id| json!({"id": id, "vendor": "acme"})).collect();
        let body = with_fields(registration(name), &json!({"gpu_devices": devices}));
        let node = tenant.register_with(&token, &body).await?;
        node.beat().await?;
        nodes.push(node);
    }

    let run = async |name: &str, replicas: u64, gpus: Value| {
        let spec = with_fields(json!({"name": name, "replicas": replicas, "command": ["x"]}), &gpus);
        tenant.post("/workloads", &spec, 201).await.map(|made| text(&made["id"]))
    };
    let places = async |workload: &str| -> Result<Vec<Option<usize>>> {
        for node in &nodes {
            // Poll as the node's agent would, because a device is released only once its node has fetched a list of
            // placements in which no Pod uses it.
            node.assigned().await?;
        }
        let list = tenant.list("placements").await?;
        let own = list.iter().filter(|one| one["workload_id"] == workload);
        let mut own: Vec<_> = own.map(|one| nodes.iter().position(|node| one["node_id"] == node.id)).collect();
        own.sort_unstable();
        Ok(own)
    };
    let wait_for_places = async |workload: &str, wanted: &[Option<usize>]| {
        until("placements where they belong", || async {
            let found = places(workload).await?;
            ensure!(found == wanted, "{workload} is at {found:?}, not {wanted:?}");
            Ok(())
        })
        .await
    };

    let pinned = run("pinned", 1, json!({"gpu_count": 1, "gpu_ids": ["g1"]})).await?;
    wait_for_places(&pinned, &[Some(1)]).await.context("the node that holds the id")?;
    let pair = run("pair", 1, json!({"gpu_count": 2})).await?;
    wait_for_places(&pair, &[None]).await.context("no node has two free")?;
    let singles = run("singles", 3, json!({"gpu_count": 1})).await?;
    wait_for_places(&singles, &[None, Some(1), Some(2)]).await.context("one free on each of two nodes")?;
    let twice = run("twice", 1, json!({"gpu_count": 1, "gpu_ids": ["g1"]})).await?;
    wait_for_places(&twice, &[None]).await.context("the device is another's")?;

    let none = run("none", 2, json!({"gpu_count": 0})).await?;
    until("a workload without devices runs anywhere", || async {
        ensure!(places(&none).await?.iter().all(Option::is_some), "not placed");
        Ok(())
    })
    .await?;

    tenant.delete(&format!("/workloads/{singles}")).await?;
    wait_for_places(&pair, &[None]).await.context("g1 is still another's")?;
    tenant.delete(&format!("/workloads/{pinned}")).await?;
    // The workloads `pair` and `twice` both wait for g1, and only one may get it.
    until("one of the two waiting", || async {
        let found = (places(&pair).await?, places(&twice).await?);
        ensure!(found == (vec![Some(1)], vec![None]) || found == (vec![None], vec![Some(1)]), "{found:?}");
        Ok(())
    })
    .await?;

    let first = if places(&pair).await? == [None] { &twice } else { &pair };
    let second = if first == &pair { &twice } else { &pair };
    tenant.delete(&format!("/workloads/{first}")).await?;
    wait_for_places(second, &[Some(1)]).await.context("the devices are free again")?;

    cluster.passed();
    Ok(())
}

/// Registers a node and sends one heartbeat. Returns its state before and after that.
async fn join(tenant: &Tenant, token: &Credential, name: String) -> Result<[String; 2]> {
    // Agents send these fields even if they have no labels and taints.
    let body = with_fields(registration(&name), &json!({"labels_json": "{}", "taints_json": "{}"}));
    let node = tenant.register_with(token, &body).await?;
    let registered = node.state().await?;
    node.beat().await?;
    Ok([registered, node.state().await?])
}

/// Nodes that join take work from their first heartbeat on.
///
/// That holds even if the leader has led for longer than the *node timeout*, after which a node without heartbeats is
/// not ready.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_work_from_their_first_heartbeat() -> Result<()> {
    const NODES: usize = 12;
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let tenant = Tenant::create(cluster.tenants(&[1])?, &json!({"node_timeout_secs": 5})).await?;
    let token = tenant.create_join_token(&json!({"max_uses": NODES + 1})).await?;

    // A node that sends nothing more shows when the node timeout has passed.
    join(&tenant, &token, "silent".into()).await?;
    let is_not_ready = |list: &Value| list["nodes"][0]["state"] == "not_ready";
    tenant.next().wait_until("a silent node is not ready", &tenant.path("/nodes"), is_not_ready).await?;

    let joining = (0..NODES).map(|number| join(&tenant, &token, format!("n{number}")));
    for states in futures::future::try_join_all(joining).await? {
        ensure!(states == ["registered", "ready"], "{states:?}");
    }

    // Raise the node timeout, so that it does not expire for the new nodes, which send no more heartbeats.
    let patient = json!({"node_timeout_secs": 3600});
    cluster.admin(1)?.patch(&format!("/api/admin/clusters/{}", tenant.id), &patient).await?.expect(200)?;
    tenant.run("everywhere", NODES).await?;
    until("every node has work", || async {
        let placements = tenant.list("placements").await?;
        let used: BTreeSet<String> = placements.iter().map(|placement| text(&placement["node_id"])).collect();
        ensure!(used.len() == NODES, "{used:?}");
        ensure!(!used.contains(""), "{used:?}");
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}

/// A node that joins later gets its share of a workload when the tenant posts to `rebalance`.
///
/// The placements move one after the other and keep their ids. The tenant authenticates with a token instead of an API
/// key, and sends each request to the next replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_workload_is_spread_over_a_node_that_joins_later() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let admin = cluster.admin(1)?;
    let issued = admin.post("/api/admin/tenants/default/tokens", &json!({"ttl_secs": 600})).await?.expect(201)?;
    let token = Credential::Bearer(text(&issued["token"]));
    let clients = cluster.tenants(&cluster.ids())?.iter().map(|client| client.with(token.clone())).collect();
    let tenant = Tenant::create(clients, &json!({"node_timeout_secs": 3600})).await?;

    let register = async |name: &str| {
        let node = tenant.register(name).await?;
        node.beat().await.map(|()| node)
    };

    let mut nodes = vec![register("a").await?, register("b").await?];
    let workload = tenant.run("web", 6).await?;
    // This plays the agents: each reports that its placements run. It returns the IDs, and how many placements each
    // node has.
    let run = async |nodes: &[Node<'_>]| -> Result<(BTreeSet<String>, Vec<usize>)> {
        let mut ids = BTreeSet::new();
        let mut counts = Vec::new();
        for node in nodes {
            let placements = node.assigned().await?;
            for placement in &placements {
                // The answer is not checked, since the placement may have moved meanwhile.
                node.report(placement).await?;
            }
            counts.push(placements.len());
            ids.extend(placements);
        }
        Ok((ids, counts))
    };

    let (ids, counts) = run(&nodes).await?;
    ensure!(ids.len() == 6, "{counts:?}");
    ensure!(counts == [3, 3], "{counts:?}");

    nodes.push(register("c").await?);
    let rebalance = format!("/workloads/{workload}/rebalance");
    for moved in [2, 0] {
        let answer = tenant.post(&rebalance, &json!({}), 200).await?;
        ensure!(answer == json!({"success": true, "moved": moved}), "{answer}");
    }
    until("an even spread", || async {
        let (now, counts) = run(&nodes).await?;
        ensure!(counts == [2, 2, 2], "{counts:?}");
        ensure!(now == ids, "a placement got another id");
        Ok(())
    })
    .await?;

    let answer = tenant.post(&rebalance, &json!({}), 200).await?;
    ensure!(answer["moved"] == 0, "{answer}");

    cluster.passed();
    Ok(())
}

/// Builds a manifest of 50 documents: a CustomResourceDefinition, objects of its kind, and ConfigMaps.
fn manifest(round: usize) -> String {
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("r{round}s.example.com")},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": format!("r{round}s"), "kind": format!("R{round}")},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
                {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}});
    let object = |number: usize| match number % 2 {
        0 => json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{number}")}}),
        _ => {
            json!({"apiVersion": "example.com/v1", "kind": format!("R{round}"), "metadata": {"name": format!("o{number}")}})
        }
    };
    std::iter::once(definition).chain((1..50).map(object)).map(|object| object.to_string()).collect()
}

/// A manifest of 50 objects is applied through one replica while the leader dies. All of them are stored, or none, and
/// every replica serves them at once, although their kind is new. Controllers leave them alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_is_applied_as_a_whole() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    for round in 0..4 {
        let id = Tenant::create(cluster.tenants(&[1])?, &json!({"name": format!("applied{round}")})).await?.id;
        let leader = cluster.leader().await?;
        let living = cluster.others(leader);
        let here = cluster.tenant(living[round % 2])?;
        let there = cluster.tenant(living[(round + 1) % 2])?;
        let body = json!({"cluster_id": id, "application": "shop", "manifest": manifest(round)});

        // The leader dies a little later each time.
        let kill = async {
            tokio::time::sleep(std::time::Duration::from_millis(15 * u64::try_from(round)?)).await;
            cluster.kill(leader).await
        };
        let (applied, killed) = tokio::join!(here.post("/api/k8s/apply", &body), kill);
        killed?;
        let applied = applied?.expect(202)?;
        ensure!(applied["summary"]["created"] == 50, "{applied}");

        let path = format!("/api/k8s/applies/{}?cluster_id={id}", text(&applied["operation_id"]));
        ensure!(there.get(&path).await?.expect(200)? == applied, "another replica has another report");

        let objects = format!("/clusters/{id}/apis/example.com/v1/namespaces/default/r{round}s");
        let definition = format!(
            "/clusters/{id}/{}/r{round}s.example.com",
            "apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        );
        let stored = (there.get(&objects).await?.expect(200)?, there.get(&definition).await?.expect(200)?);
        ensure!(stored.0["items"].as_array().map(Vec::len) == Some(25), "{}", stored.0);

        // Create a second definition and wait until it is established. By then the controller of definitions has
        // processed the manifest's definition too, so any change to it would show.
        let mut other = stored.1.clone();
        other["metadata"] = json!({"name": "others.example.com"});
        other["spec"]["names"] = json!({"plural": "others", "kind": "Other"});
        let definitions = definition.rsplit_once('/').context("a path")?.0;
        here.post(definitions, &other).await?.expect(201)?;
        until("another definition is established", || async {
            here.get(&objects.replace(&format!("r{round}s"), "others")).await?.expect(200)
        })
        .await?;

        let now = (here.get(&objects).await?.expect(200)?, here.get(&definition).await?.expect(200)?);
        ensure!(now.0["items"] == stored.0["items"], "a controller changed {}", now.1);
        ensure!(now.1 == stored.1, "a controller changed {}", now.1);

        let again = there.post("/api/k8s/apply", &body).await?.expect(202)?;
        ensure!(again["summary"]["unchanged"] == 50, "{again}");
        cluster.recover(&[leader]).await?;
    }

    cluster.passed();
    Ok(())
}
