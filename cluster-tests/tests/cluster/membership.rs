//! Membership of the control plane, changed on the command line as an operator does it.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::wait::until;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub(crate) async fn peers(cli: &Cli) -> Result<Value> {
    Ok(serde_json::from_str(&cli.run("operator raft list-peers -o json").await?)?)
}

pub(crate) fn voters(status: &Value) -> Vec<u64> {
    let members = status["members"].as_array().into_iter().flatten();
    members.filter(|member| member["voter"] == true).filter_map(|member| member["id"].as_u64()).collect()
}

/// A replica that was not started by `quiltd dev`. It is killed when dropped.
pub(crate) struct Joined {
    child: Child,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen: String,
    pub(crate) peer: String,
    log: PathBuf,
}

impl Drop for Joined {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A port on which only this test listens: a socket that is bound, but does not listen, keeps it until the process ends.
fn free_port() -> Result<u16> {
    free_port_at(Ipv4Addr::LOCALHOST)
}

/// The same as `IP:PORT`, on the loopback address that ends in `host`.
pub(crate) fn free_address(host: u8) -> Result<String> {
    let ip = Ipv4Addr::new(127, 0, 0, host);
    Ok(format!("{ip}:{}", free_port_at(ip)?))
}

fn free_port_at(ip: Ipv4Addr) -> Result<u16> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &SocketAddrV4::new(ip, 0))?;
    let port = SocketAddrV4::try_from(getsockname(&socket)?)?.port();
    std::mem::forget(socket);
    Ok(port)
}

impl Joined {
    pub(crate) fn start(data_dir: PathBuf, listen: String, peer: String, more: &[&str]) -> Result<Self> {
        let log = data_dir.with_extension("log");
        let file = std::fs::OpenOptions::new().create(true).append(true).open(&log)?;
        let mut command = Command::new(binary::quiltd()?);
        command.arg("server").arg("--data-dir").arg(&data_dir).arg("--listen").arg(&listen);
        command.arg("--peer-listen").arg(&peer).args(more);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn().context("quiltd cannot be started")?;
        Ok(Self { child, data_dir, listen, peer, log })
    }

    /// A new replica that joins through a replica of the cluster.
    pub(crate) fn join(cluster: &Cluster, name: &str, through: u16, token: &str) -> Result<Self> {
        let (listen, peer) = (format!("127.0.0.1:{}", free_port()?), format!("127.0.0.1:{}", free_port()?));
        let url = cluster.replica(through)?.api.clone();
        Self::start(cluster.directory().join(name), listen, peer, &["--join", &url, "--token-file", token])
    }

    pub(crate) fn client(&self, cluster: &Cluster) -> Result<Client> {
        let key = cluster.manifest().admin_token.clone();
        Client::new(&format!("https://{}", self.listen), cluster.ca_pem(), Credential::Bearer(key))
    }

    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) async fn wait_for_output(&self, text: &str) -> Result<()> {
        until(text, || async {
            ensure!(self.output().contains(text), "{}", self.output());
            Ok(())
        })
        .await
    }

    /// Waits until it has ended by itself, and returns its exit code.
    pub(crate) async fn exit_code(&mut self) -> Result<Option<i32>> {
        until("the replica ends", || {
            let status = self.child.try_wait();
            async { Ok(status?.context("it runs")?.code()) }
        })
        .await
    }
}

async fn create(client: &Client, name: &str) -> Result<()> {
    client.post(MAPS, &json!({ "metadata": { "name": name } })).await?.expect(201).map(drop)
}

/// Three replicas join a single one at the same time with one token. Each gets an id of its own, becomes a voter, has
/// the existing objects and accepts writes, and the token is used up. A restarted replica needs no flags to know its
/// identity. The first replica can be lost and removed, and its id is never used again.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_join_at_the_same_time() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    create(&cluster.admin(1)?, "before").await?;
    let token = cluster.directory().join("replica.token");
    std::fs::write(&token, cli.run("token create --uses 3").await?)?;
    let token = token.to_str().context("a path of the test is text")?.to_owned();
    let mut joined = Vec::new();
    for n in 0..3 {
        joined.push(Joined::join(&cluster, &format!("joined-{n}"), 1, &token)?);
    }
    until("four replicas vote", || async {
        let votes = voters(&peers(&cli).await?);
        let output = || joined.iter().map(Joined::output).collect::<Vec<_>>().join("\n--\n");
        ensure!(votes == [1, 2, 3, 4], "voters are {votes:?}\n{}", output());
        Ok(())
    })
    .await?;
    for (n, one) in joined.iter().enumerate() {
        let client = one.client(&cluster)?;
        until("it serves", || async { client.get(&format!("{MAPS}/before")).await?.expect(200).map(drop) }).await?;
        create(&client, &format!("through-{n}")).await?;
    }
    ensure!(!cli.run("token list").await?.contains("of 3"), "the token is not spent");
    let mut late = Joined::join(&cluster, "late", 1, &token)?;
    let status = tokio::task::spawn_blocking(move || late.child.wait().map(|status| (status, late.output()))).await??;
    ensure!(!status.0.success() && status.1.contains("used up"), "{status:?}");

    // Restart one without the flags that it joined with.
    let again = joined.pop().context("three joined")?;
    let (data_dir, listen, peer) = (again.data_dir.clone(), again.listen.clone(), again.peer.clone());
    drop(again);
    let again = Joined::start(data_dir, listen, peer, &[])?;
    let client = again.client(&cluster)?;
    until("it is back", || async { client.get(&format!("{MAPS}/through-0")).await?.expect(200).map(drop) }).await?;
    joined.push(again);

    cluster.kill(1).await?;
    create(&client, "after").await?;
    let gone = || async { client.delete("/api/admin/replicas/1").await?.expect(200).map(drop) };
    until("the lost one is removed", gone).await?;
    let used = client.post("/api/admin/replicas", &json!({"id": 1, "address": "127.0.0.1:9"})).await?.expect(409)?;
    ensure!(used["error"].as_str().is_some_and(|text| text.contains("never used again")), "{used}");
    let status = client.get("/api/admin/status?from=leader").await?.expect(200)?;
    ensure!(voters(&status) == [2, 3, 4], "{status}");
    cluster.passed();
    Ok(())
}

/// Leadership is transferred to the requested replica. A voter is demoted and promoted again. A change that would leave
/// too few voters is refused with a hint. A lost replica is removed, and removing it again changes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_changes_the_voters() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let leader = cluster.leader().await?;
    let [a, b] = cluster.ids().into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        anyhow::bail!("there are not three")
    };
    let (on_a, on_b) = (Cli::of(&cluster, a)?, Cli::of(&cluster, b)?);
    let table = on_a.run("operator raft list-peers").await?;
    ensure!(table.contains("leader") && table.contains("TRAILS LEADER BY"), "{table}");
    let output = on_b.run(&format!("operator raft transfer-leadership {a}")).await?;
    ensure!(output.contains(&format!("replica {a} leads")), "{output}");
    ensure!(peers(&on_b).await?["leader"] == a);

    let demote = format!("operator raft demote {b}");
    let asked = on_a.fails(&demote, 2).await?;
    ensure!(asked.contains("voters 3 -> 2") && asked.contains("--yes"), "{asked}");
    ensure!(voters(&peers(&on_a).await?).len() == 3, "nothing was agreed to");
    on_a.run(&format!("{demote} --yes")).await?;
    ensure!(voters(&peers(&on_a).await?).len() == 2);
    create(&cluster.admin(b)?, "through-a-learner").await?;
    on_b.run(&format!("operator raft promote {b}")).await?;
    ensure!(voters(&peers(&on_a).await?).len() == 3);

    cluster.kill(b).await?;
    until("the loss is noticed", || async {
        ensure!(peers(&on_a).await?["failures_tolerated"] == 0);
        Ok(())
    })
    .await?;
    let refusal = on_a.fails(&format!("operator raft remove {leader} --yes"), 5).await?;
    ensure!(
        refusal.contains("1 of 2 voters would be reachable") && refusal.contains(&format!("remove {b}")),
        "{refusal}"
    );
    for _ in 0..2 {
        on_a.run(&format!("operator raft remove {b} --yes")).await?;
    }
    ensure!(voters(&peers(&on_a).await?).len() == 2);
    let unknown = on_a.fails("operator raft remove 77 --yes", 3).await?;
    ensure!(unknown.contains("no replica 77"), "{unknown}");
    create(&cluster.admin(a)?, "after").await?;
    cluster.passed();
    Ok(())
}

/// A data directory of another control plane cannot join, and continues to serve its own. A replica that has joined may
/// keep its flags, even if the token is used up and its file deleted.
#[tokio::test(flavor = "multi_thread")]
async fn a_used_directory_cannot_join_another_control_plane() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let token = cluster.directory().join("replica.token");
    std::fs::write(&token, cli.run("token create").await?)?;
    let token = token.to_str().context("a path of the test is text")?.to_owned();
    let url = cluster.replica(1)?.api.clone();
    let flags = ["--join", &url, "--token-file", &token];

    let (listen, peer) = (format!("127.0.0.1:{}", free_port()?), format!("127.0.0.1:{}", free_port()?));
    let lone = Joined::start(cluster.directory().join("lone"), listen.clone(), peer.clone(), &[])?;
    let authority = lone.data_dir.join("tls/ca.crt");
    let serves = || async {
        let client =
            Client::new(&format!("https://{listen}"), &std::fs::read_to_string(&authority)?, Credential::None)?;
        client.get("/readyz").await?.expect(200).map(drop)
    };
    until("the lone replica serves", serves).await?;
    let data_dir = lone.data_dir.clone();
    drop(lone);
    let mut refused = Joined::start(data_dir.clone(), listen.clone(), peer.clone(), &flags)?;
    let (code, output) =
        tokio::task::spawn_blocking(move || refused.child.wait().map(|status| (status.code(), refused.output())))
            .await??;
    ensure!(
        code == Some(5) && output.contains("belongs to control plane") && output.contains("(replica 1)"),
        "{code:?} {output}"
    );
    ensure!(voters(&peers(&cli).await?) == [1] && cli.run("token list").await?.contains("of 1"), "it was let in");
    let lone = Joined::start(data_dir, listen.clone(), peer, &[])?;
    until("the lone replica serves again", serves).await?;
    drop(lone);

    let joined = Joined::join(&cluster, "joined", 1, &token)?;
    let client = joined.client(&cluster)?;
    let ready = || async { client.get("/readyz").await?.expect(200).map(drop) };
    until("the new replica serves", ready).await?;
    let (data_dir, listen, peer) = (joined.data_dir.clone(), joined.listen.clone(), joined.peer.clone());
    drop(joined);
    std::fs::remove_file(&token)?;
    let _joined = Joined::start(data_dir, listen, peer, &flags)?;
    until("it serves again with the flags it joined with", ready).await?;
    ensure!(voters(&peers(&cli).await?) == [1, 2]);
    cluster.passed();
    Ok(())
}

/// A removed replica reports it in its status and its log, with what to do about it, also after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_replica_reports_it() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let token = cluster.directory().join("replica.token");
    std::fs::write(&token, cli.run("token create").await?)?;
    let joined = Joined::join(&cluster, "joined", 1, token.to_str().context("a path of the test is text")?)?;
    until("it votes", || async {
        ensure!(voters(&peers(&cli).await?) == [1, 2], "{}", joined.output());
        Ok(())
    })
    .await?;
    cli.run("operator raft remove 2 --yes").await?;
    let client = joined.client(&cluster)?;
    let reports_damage = || async {
        let status = client.get("/api/admin/status?from=leader").await?.expect(200)?;
        let alarm = status["alarms"].to_string().contains("stop it; to use its host again, empty the data directory");
        ensure!(
            status["summary"].as_str().is_some_and(|text| text.starts_with("removed: replica 2")) && alarm,
            "{status}"
        );
        Ok(())
    };
    until("the replica reports it", reports_damage).await?;
    ensure!(joined.output().contains("this replica was removed from the control plane"), "{}", joined.output());
    let (data_dir, listen, peer) = (joined.data_dir.clone(), joined.listen.clone(), joined.peer.clone());
    drop(joined);
    let _again = Joined::start(data_dir, listen, peer, &[])?;
    until("the replica reports it again", reports_damage).await?;
    cluster.passed();
    Ok(())
}

/// A replica serves even if its log file cannot be written, as on a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_runs_without_its_log_file() -> Result<()> {
    let directory = tempfile::tempdir()?;
    std::os::unix::fs::symlink("/dev/full", directory.path().join("lone.log"))?;
    let (listen, peer) = (format!("127.0.0.1:{}", free_port()?), format!("127.0.0.1:{}", free_port()?));
    let mut lone = Joined::start(directory.path().join("lone"), listen.clone(), peer, &[])?;
    let authority = lone.data_dir.join("tls/ca.crt");
    until("it serves", || async {
        let client =
            Client::new(&format!("https://{listen}"), &std::fs::read_to_string(&authority)?, Credential::None)?;
        client.get("/readyz").await?.expect(200).map(drop)
    })
    .await?;
    ensure!(lone.child.try_wait()?.is_none(), "it has ended");
    // The admin key could not be printed, so it stays in its file.
    until("the key is kept", || async { Ok(std::fs::metadata(lone.data_dir.join("admin.key")).map(drop)?) }).await
}

/// A replica joins with an address at which nobody reaches it. The status and its own log say what to do, also after a
/// restart with the right one, and the next replica joins meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_peer_address_is_reported() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let token = cluster.directory().join("replica.token").display().to_string();
    std::fs::write(&token, cli.run("token create --uses 2").await?)?;
    let (dir, listen, peer) = (cluster.directory().join("wrong"), free_address(1)?, free_address(1)?);
    let wrong = free_address(1)?;
    let flags = ["--join", &cluster.replica(1)?.api, "--token-file", &token, "--peer-advertise", &wrong];
    let unreached = Joined::start(dir.clone(), listen.clone(), peer.clone(), &flags)?;
    unreached.wait_for_output("as replica 2").await?;
    let _next = Joined::join(&cluster, "next", 1, &token)?;
    until("the next one votes, and the status names the other", || async {
        let status = peers(&cli).await?;
        let alarm = format!("replica 2 has not answered at {wrong}");
        ensure!(voters(&status) == [1, 3] && status["alarms"].to_string().contains(&alarm), "{status}");
        Ok(())
    })
    .await?;
    unreached.wait_for_output(&format!("waiting for the leader to connect to {wrong}")).await?;
    drop(unreached);
    let again = Joined::start(dir, listen, peer.clone(), &[])?;
    again.wait_for_output(&format!("other replicas dial {wrong}, not {peer}")).await?;
    cli.run("operator raft remove 2 --yes").await?;
    ensure!(!peers(&cli).await?["alarms"].to_string().contains("replica 2"), "the alarm stays");
    cluster.passed();
    Ok(())
}
