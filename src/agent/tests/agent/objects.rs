//! Tests how an agent downloads its Pods and the objects that they refer to, such as ConfigMaps.

use std::net::SocketAddr;
use std::time::Duration;

use quilt_agent::{AgentOptions, OnShutdown};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{Agent, FakeControlPlane, State};

/// Returns the specification of a Pod with a volume that has one key of the ConfigMap `large` at `paths` different
/// paths.
fn spec_with_volume(paths: usize) -> Value {
    let items: Vec<Value> = (0..paths).map(|at| json!({"key": "k", "path": format!("f{at}")})).collect();
    json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["sleep", "1000"]}],
        "volumes": [{"name": "v", "configMap": {"name": "large", "items": items}}],
    })
}

/// An object is downloaded once, however many Pods use it and whichever replica the agent asks. A Pod waits if the
/// copies of the object in its volume would exceed the size limit of 32 MiB, and the other Pods run.
#[tokio::test]
async fn each_object_is_read_once() {
    let plane = FakeControlPlane::start(2).await;
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let large = json!({"configmaps/default/large": {"data": {"k": "x".repeat(100 << 10)}}});

    plane.place_spec("greedy", spec_with_volume(1_000), large.clone());
    plane.place_spec("first", spec_with_volume(2), large.clone());
    plane.report("first", "running", |report| report["state"] == "running").await;
    plane.report("greedy", "waiting", |report| report.to_string().contains("exceed 32 MiB")).await;

    plane.servers[0].kill();
    plane.place_spec("second", spec_with_volume(2), large);
    plane.report("second", "running", |report| report["state"] == "running").await;

    let mut fetched = plane.state(|state| state.fetched.clone());
    fetched.sort();
    assert_eq!(
        fetched,
        ["configmaps/default/large", "pods/default/first", "pods/default/greedy", "pods/default/second"]
    );
    agent.stop().await.expect("stops");
}

/// While the replicas run quiltd 0.3.0, which lacks the routes for downloading Pods and objects, the agent keeps its
/// Pods. After their upgrade it receives new Pods again.
#[tokio::test]
async fn an_agent_waits_for_the_upgrade_of_a_replica() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("agent"));
    plane.place("p", "Always", &["sleep", "1000"]);
    let first = plane.report("p", "running", |report| report["state"] == "running").await;
    agent.stop().await.expect("stops");

    plane.change(|state| {
        state.is_outdated = true;
        state.requests.clear();
    });
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let count_polls = |state: &mut State| state.requests.iter().filter(|it| it.2.ends_with("/revisions")).count();
    plane.until("it asks again", |state| (count_polls(state) > 2).then_some(())).await;

    plane.change(|state| state.is_outdated = false);
    plane.place("next", "Always", &["sleep", "1000"]);
    plane.report("next", "running", |report| report["state"] == "running").await;

    let last = plane.state(|state| state.reports["p"].last().cloned()).expect("a report");
    assert_eq!(last["state"], first["state"]);
    assert_eq!(last["container_id"], first["container_id"]);
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn only_the_pods_that_need_an_object_wait_for_it() {
    let plane = FakeControlPlane::start(1).await;
    plane.change(|state| state.withheld = Some("configmaps/default/large".to_owned()));
    let large = json!({"configmaps/default/large": {"data": {"k": "x"}}});
    plane.place_spec("waiting", spec_with_volume(1), large.clone());
    plane.place_spec("deleted", spec_with_volume(1), large);
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });

    let mut spec = spec_with_volume(1);
    spec["volumes"][0]["configMap"]["name"] = json!("small");
    plane.place_spec("other", spec, json!({"configmaps/default/small": {"data": {"k": "x"}}}));
    plane.report("other", "running", |report| report["state"] == "running").await;

    plane.terminate("deleted");
    plane.until("its end", |state| (!state.assignments.contains_key("deleted")).then_some(())).await;

    let is_warning = |event: &&Value| event["name"] == "waiting" && event["type"] == "Warning";
    let warning = plane.until("a warning", |state| state.events.iter().find(is_warning).cloned()).await;
    assert_eq!(warning["reason"], "FailedMount");
    assert!(warning.to_string().contains("configmaps/default/large has not arrived yet"), "{warning}");

    plane.change(|state| state.withheld = None);
    plane.report("waiting", "running", |report| report["state"] == "running").await;
    agent.stop().await.expect("stops");
}

/// Places a Pod that takes its variables from tiny ConfigMaps.
fn place_with_maps(plane: &FakeControlPlane, pod: &str, numbers: std::ops::Range<usize>) {
    let sources: Value = numbers.clone().map(|at| json!({"configMapRef": {"name": format!("m{at}")}})).collect();
    let container = json!({"name": "main", "command": ["sleep", "1000"], "envFrom": sources});
    let maps = numbers.map(|at| (format!("configmaps/default/m{at}"), json!({"data": {"k": "x"}}))).collect();
    plane.place_spec(pod, json!({"terminationGracePeriodSeconds": 1, "containers": [container]}), maps);
}

#[tokio::test]
async fn small_objects_share_requests() {
    let plane = FakeControlPlane::start(1).await;
    place_with_maps(&plane, "first", 0..400);
    place_with_maps(&plane, "second", 0..400);

    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    for pod in ["first", "second"] {
        plane.report(pod, "running", |report| report["state"] == "running").await;
    }

    let queries = plane.state(|state| state.object_queries.clone());
    let sizes: Vec<_> = queries.iter().map(|it| it.matches("configmaps/").count()).filter(|size| *size > 0).collect();
    assert_eq!(sizes, [1, 2, 4, 8, 16, 32, 64, 64, 64, 64, 64, 17]);
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn a_pod_does_not_wait_for_the_rest_of_a_batch() {
    let plane = FakeControlPlane::start(1).await;
    plane.change(|state| state.withheld = Some("configmaps/default/m2".to_owned()));
    place_with_maps(&plane, "waiting", 0..3);
    let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });
    let batch = "ids=configmaps/default/m1,configmaps/default/m2";
    plane.until("the batch", |state| state.object_queries.iter().find(|it| *it == batch).cloned()).await;

    place_with_maps(&plane, "other", 1..2);
    plane.report("other", "running", |report| report["state"] == "running").await;

    // The agent has requested `m1` and `m2` together, as one batch. Check that `other` did not start only because that
    // request timed out: the agent would then have requested `m2` a second time.
    plane.change(|state| state.withheld = None);
    plane.report("waiting", "running", |report| report["state"] == "running").await;
    assert_eq!(plane.state(|state| state.object_queries.iter().filter(|it| it.ends_with("/m2")).count()), 1);
    agent.stop().await.expect("stops");
}

/// Relays a connection to a replica, and slows the responses down to 50 kB/s.
async fn relay_slowly(client: TcpStream, replica: SocketAddr) -> std::io::Result<()> {
    let (mut requests, mut to_client) = client.into_split();
    let (mut responses, mut to_replica) = TcpStream::connect(replica).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_replica).await });

    let mut buffer = vec![0; 4_096];
    while let bytes @ 1.. = responses.read(&mut buffer).await? {
        to_client.write_all(&buffer[..bytes]).await?;
        tokio::time::sleep(Duration::from_micros(20 * bytes as u64)).await;
    }
    Ok(())
}

/// Returns the URL of a slow link to a replica.
async fn open_slow_link(replica: SocketAddr) -> String {
    let link = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let url = format!("https://{}", link.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((client, _)) = link.accept().await {
            tokio::spawn(relay_slowly(client, replica));
        }
    });
    url
}

/// The download of the large object takes 16 s, which is longer than any time limit of a request. Meanwhile the other
/// replica answers health probes sooner than the busy replica does.
#[tokio::test]
async fn a_slow_download_is_not_repeated_and_lets_others_pass() {
    let plane = FakeControlPlane::start(2).await;
    let servers = futures::future::join_all(plane.servers.iter().map(|server| open_slow_link(server.address))).await;
    let agent = Agent::start(AgentOptions { servers, on_shutdown: OnShutdown::StopPods, ..plane.options("agent") });

    let id = "configmaps/default/large";
    plane.place_spec("large", spec_with_volume(1), json!({id: {"data": {"k": "x".repeat(800_000)}}}));
    plane.until("the download", |state| state.fetched.iter().find(|it| *it == id).cloned()).await;

    plane.place("small", "Always", &["sleep", "1000"]);
    plane.report("large", "running", |report| report["state"] == "running").await;

    let is_start = |event: &&Value| event["reason"] == "Started";
    let first = plane.until("a start", |state| state.events.iter().find(is_start).cloned()).await;
    assert_eq!(first["name"], "small");
    assert_eq!(plane.state(|state| state.fetched.iter().filter(|it| *it == id).count()), 1);
    agent.stop().await.expect("stops");
}
