//! Tests the streams into a running Pod: `kubectl port-forward` and `exec` over SPDY and over WebSocket, `kubectl
//! debug`, and the WebSockets of the clients for Python and JavaScript.

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::programs::Programs;
use cluster_tests::wait::{LIMIT, until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;

/// A forwarded port, until it is dropped.
struct Forward {
    kubectl: Child,
    port: u16,
}

impl Forward {
    async fn start(kubectl: &Kubectl, port: u16) -> Result<Self> {
        let mut kubectl = kubectl.start(&["port-forward", "pod/server", &format!(":{port}")])?;
        let mut line = String::new();
        BufReader::new(kubectl.stdout.as_mut().context("a pipe")?).read_line(&mut line).await?;
        // kubectl prints `Forwarding from 127.0.0.1:41234 -> 8080`.
        let port = line.split(" -> ").next().and_then(|from| from.rsplit(':').next()?.parse().ok());
        Ok(Self { kubectl, port: port.with_context(|| format!("kubectl port-forward prints {line:?}"))? })
    }

    async fn get(&self, path: &str) -> Result<String> {
        let client = reqwest::Client::builder().tls_certs_only([]).no_proxy().build()?;
        let answer = client.get(format!("http://127.0.0.1:{}{path}", self.port)).send().await?;
        Ok(answer.error_for_status()?.text().await?)
    }
}

/// A server in a Pod is reached through a follower, over SPDY and over SPDY in a WebSocket, by many connections at a
/// time. A server outside of the Pod cannot be reached. Then `kubectl exec` runs commands with and without WebSocket,
/// and `kubectl debug` adds containers to the Pod.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients, kubectl"]
async fn kubectl_reaches_into_a_pod() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 1 }).await?;
    let (_, follower) = cluster.leader_and_follower().await?;
    let kubectl = Kubectl::new(&cluster)?.through(cluster.replica(follower)?);
    let programs = Programs::new(&cluster, cluster.replica(follower)?)?;

    let python = programs.command("python", &[]);
    let python = python.as_std().get_program().to_str().context("a path in UTF-8")?.to_owned();
    let serve = format!("seq 100000 > numbers; exec {python} -u -m http.server 0 --bind 127.0.0.1");
    let container = json!({"name": "main", "image": "none", "command": ["sh", "-c", serve]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "server"},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 1}});
    kubectl.run_with(&["create", "-f", "-"], &pod.to_string()).await?;
    let port = until("the server prints its port", || async {
        // Python prints `Serving HTTP on 127.0.0.1 port 41234 (http://127.0.0.1:41234/) ...`.
        let log = kubectl.run(&["logs", "server"]).await?;
        let port = log.split(" port ").nth(1).and_then(|rest| rest.split(' ').next());
        port.with_context(|| log.clone())?.parse::<u16>().context("a port")
    })
    .await?;

    programs.run("python", &["pod_streams.py", &port.to_string()]).await?;
    programs.run("node", &["pod_streams.js", &port.to_string()]).await?;

    let numbers: String = (1..=100_000).map(|number| format!("{number}\n")).collect();
    for with_websocket in ["true", "false"] {
        let kubectl = kubectl.with_variable("KUBECTL_PORT_FORWARD_WEBSOCKETS", with_websocket);
        let forward = Forward::start(&kubectl, port).await?;
        let answers = futures::future::try_join_all((0..20).map(|_| forward.get("/numbers"))).await?;
        ensure!(answers.iter().all(|answer| *answer == numbers), "an answer was damaged");

        drop(forward);
        check_foreign_port_is_refused(&kubectl).await?;
    }

    for with_websocket in ["true", "false"] {
        let kubectl = kubectl.with_variable("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", with_websocket);
        let counted = kubectl.run_with(&["exec", "-i", "server", "--", "wc", "-l"], &numbers).await?;
        ensure!(counted.trim() == "100000", "{counted} lines arrived");

        let received = kubectl.run(&["exec", "server", "--", "seq", "100000"]).await?;
        ensure!(received == numbers, "{} of {} bytes came back", received.len(), numbers.len());

        let fails = ["exec", "server", "--", "sh", "-c", "echo out; echo err >&2; exit 7"];
        let printed = kubectl.prints(&fails, "").await?;
        for part in ["out\n", "err\n", "exit code 7", "exit status: 7"] {
            ensure!(printed.contains(part), "{part:?} is missing in {printed}");
        }

        let name = format!("--container=typing-{with_websocket}");
        let attached = ["debug", "-i", "server", "--image=none", &name, "--", "head", "-n", "1"];
        let printed = kubectl.run_with(&attached, "typed\n").await?;
        ensure!(printed.contains("typed\n"), "{printed}");
    }

    let looks = ["debug", "server", "--image=none", "--container=debugger", "--", "sh", "-c", "echo looks; sleep 600"];
    kubectl.run(&looks).await?;
    until("the debugger runs", || async {
        let pod = kubectl.json(&["get", "pod", "server"]).await?;
        let statuses = pod["status"]["ephemeralContainerStatuses"].as_array().context("no status yet")?;
        let runs = |it: &Value| it["name"] == "debugger" && it["state"]["running"].is_object();
        ensure!(statuses.iter().any(runs), "{statuses:?}");
        ensure!(kubectl.run(&["logs", "server", "-c", "debugger"]).await? == "looks\n", "no log yet");
        Ok(())
    })
    .await?;
    let inside = kubectl.run(&["exec", "server", "-c", "debugger", "--", "sh", "-c", "echo $HOSTNAME"]).await?;
    ensure!(inside == "server\n", "{inside}");

    kubectl.run(&["delete", "pod", "server"]).await?;
    cluster.passed();
    Ok(())
}

/// Checks that a server of the test, which belongs to no Pod, gets no forwarded connection, although it is on the Pod's
/// host.
async fn check_foreign_port_is_refused(kubectl: &Kubectl) -> Result<()> {
    let other = TcpListener::bind("127.0.0.1:0").await?;
    let mut forward = Forward::start(kubectl, other.local_addr()?.port()).await?;
    let mut stream = TcpStream::connect(("127.0.0.1", forward.port)).await?;

    let mut received = Vec::new();
    let refused = tokio::select! {
        accepted = other.accept() => accepted.map(|_| false)?,
        closed = stream.read_to_end(&mut received) => closed.unwrap_or(0) == 0,
    };
    ensure!(refused, "the connection was forwarded");

    let mut errors = BufReader::new(forward.kubectl.stderr.take().context("a pipe")?).lines();
    let reason = async {
        while let Some(line) = errors.next_line().await? {
            if line.contains("connection refused") {
                return Ok(());
            }
        }
        bail!("kubectl gives no reason")
    };
    tokio::time::timeout(LIMIT, reason).await?
}
