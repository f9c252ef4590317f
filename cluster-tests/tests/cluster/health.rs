//! Tests how a replica reports its health, in its status, readiness, metrics and log: above all when it has lost
//! contact with the majority.

use std::fs::DirEntry;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client};
use cluster_tests::cluster::{Cluster, Plan, ProxyPlan, Standalone};
use cluster_tests::proxy::{Place, Shape};
use cluster_tests::wait::{LIMIT, until, within};
use reqwest::Method;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};

/// The time in which a replica must notice that it has no majority. It needs six seconds; the rest is for a busy host.
const NOTICED_WITHIN: Duration = Duration::from_secs(30);

/// What happens to the two other replicas, as seen by the *survivor*, the replica that the test observes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Stopped,
    /// The other replicas keep running, but the survivor cannot reach them.
    CutOff,
}

/// The role that the observed replica had before the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Survivor {
    Led,
    Followed,
}

/// Starts three replicas behind proxies, and returns them with the leader's ID.
async fn start() -> Result<(Cluster, u16)> {
    let proxies = Some(ProxyPlan { clients: 1, ..ProxyPlan::default() });
    let cluster = Cluster::launch(Plan { proxies, ..Plan::default() }).await?;
    let leader = cli(&cluster, &[1]).run("status --wait -o jsonpath={.leader}").await?.parse()?;
    Ok((cluster, leader))
}

/// Returns a `quiltd` command line that has the addresses of these replicas, in this order.
fn cli(cluster: &Cluster, ids: &[u16]) -> Cli {
    let routes = cluster.routes(0);
    let addresses = ids.iter().flat_map(|id| routes.iter().filter(move |(of, _)| of == id));
    let addresses: Vec<&str> = addresses.map(|(_, address)| address.as_str()).collect();
    Cli::at(&addresses.join(","), &cluster.directory().join("cp/ca.crt"))
}

/// The metrics that the manual's alerts use.
#[derive(Debug, PartialEq, Eq)]
struct Metrics {
    leader: u64,
    has_leader: u64,
    failures_tolerated: u64,
    alarms: u64,
}

async fn metrics(replica: &Client) -> Result<Metrics> {
    let text = replica.get("/api/admin/metrics").await?.expect(200)?;
    let value = |name: &str| -> Result<u64> {
        let mut lines = text.as_str().unwrap_or_default().lines();
        Ok(lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).context(name.to_owned())?.parse()?)
    };
    Ok(Metrics {
        leader: value("quiltd_raft_leader")?,
        has_leader: value("quiltd_raft_has_leader")?,
        failures_tolerated: value("quiltd_raft_failures_tolerated")?,
        alarms: value("quiltd_alarms")?,
    })
}

/// Waits until a replica has logged a warning with this text, and returns how often it has.
async fn count_warnings(cluster: &Cluster, id: u16, text: &str) -> Result<usize> {
    until(&format!("replica {id} warns: {text}"), || async {
        let log = cluster.log(id)?;
        let count = log.lines().filter(|line| line.contains("WARN") && line.contains(text)).count();
        ensure!(count > 0, "{log}");
        Ok(count)
    })
    .await
}

/// Takes the majority from one replica, checks what it reports and serves, and checks that it recovers.
async fn lose_the_majority(fault: Fault, survivor: Survivor) -> Result<()> {
    let (mut cluster, leader) = start().await?;
    let id = if survivor == Survivor::Led { leader } else { leader % 3 + 1 };
    let others = cluster.others(id);
    let replica = cluster.admin(id)?;
    let watch = replica.request(Method::GET, &format!("{CONFIG_MAPS}?watch=true")).send().await?.error_for_status()?;
    let logged_before = cluster.log(id)?.len();

    match fault {
        Fault::Killed => cluster.kill_all(&others).await?,
        Fault::Stopped => {
            for other in &others {
                cluster.pause(*other)?;
            }
        }
        Fault::CutOff => cluster.isolate(id),
    }

    let checks =
        within(NOTICED_WITHIN, "it is not ready", || async { replica.get("/readyz").await?.expect(500) }).await?;
    ensure!(checks.to_string().contains("[-]leader failed: this replica has no contact with a majority"), "{checks}");
    replica.get("/livez").await?.expect(200)?;

    let (out, err) = cli(&cluster, &[id]).exits("status", 4).await?;
    ensure!(out.starts_with(&format!("no leader: replica {id} knows of 3 voters")), "{out}");
    ensure!(out.contains(&format!("\nalarm: no leader: replica {id} has no contact with a majority\n")), "{out}");
    ensure!(err.contains("error: no leader"), "{err}");
    let err = cli(&cluster, &[id]).fails("status --wait=1s", 6).await?;
    ensure!(err.contains("is not healthy after 1s: no leader"), "{err}");

    let found = metrics(&replica).await?;
    ensure!(matches!(found, Metrics { leader: 0, has_leader: 0, failures_tolerated: 0, alarms: 1.. }), "{found:?}");

    ensure!(count_warnings(&cluster, id, "no contact with a majority").await? == 1, "it warns more than once");
    let log = cluster.log(id)?;
    ensure!(log[logged_before..].matches("election").count() <= 4, "every attempt is logged: {log}");

    // The replica refuses its clients, except those that allow stale data.
    tokio::time::timeout(LIMIT, watch.bytes()).await.context("the watch stays open")??;
    replica.get(CONFIG_MAPS).await?.expect(503)?;
    replica.get(&format!("{CONFIG_MAPS}?watch=true&resourceVersion=0")).await?.expect(503)?;
    replica.post(CONFIG_MAPS, &json!({"metadata": {"name": "refused"}})).await?.expect(503)?;
    replica.get(&format!("{CONFIG_MAPS}?resourceVersion=0")).await?.expect(200)?;

    let all = cli(&cluster, &[&[id], &others[..]].concat());
    if fault == Fault::CutOff {
        all.run("tenant create elsewhere").await?;
    } else {
        all.fails("tenant list --timeout 2s", 4).await?;
    }

    cluster.network().heal();
    for other in others {
        match fault {
            Fault::Killed => cluster.restart(other)?,
            Fault::Stopped => cluster.resume(other)?,
            Fault::CutOff => {}
        }
    }

    let out = cli(&cluster, &[id]).run("status --wait").await?;
    ensure!(out.starts_with("healthy: "), "{out}");
    replica.get(&format!("{CONFIG_MAPS}/refused")).await?.expect(404)?;
    until("no alert fires", || async {
        let found = metrics(&replica).await?;
        ensure!(matches!(found, Metrics { has_leader: 1, failures_tolerated: 1, alarms: 0, .. }), "{found:?}");
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}

macro_rules! cases {
    ($($test:ident: $fault:ident, $survivor:ident;)*) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $test() -> Result<()> {
            lose_the_majority(Fault::$fault, Survivor::$survivor).await
        })*
    };
}

cases! {
    a_leader_whose_followers_are_killed: Killed, Led;
    a_leader_whose_followers_are_stopped: Stopped, Led;
    a_leader_that_is_cut_off: CutOff, Led;
    a_follower_whose_peers_are_killed: Killed, Followed;
    a_follower_whose_peers_are_stopped: Stopped, Followed;
    a_follower_that_is_cut_off: CutOff, Followed;
}

/// The loss of one voter raises an alarm on both other replicas, which stay ready. A follower that restarts alone does
/// not report the replica that it last voted for as the leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_voter_is_an_alarm() -> Result<()> {
    let (mut cluster, leader) = start().await?;
    let lost = leader % 3 + 1;
    let follower = (leader + 1) % 3 + 1;

    let mut watching = cli(&cluster, &[leader]).start("status --watch")?;
    let mut lines = BufReader::new(watching.stdout.take().context("it is piped")?).lines();
    let mut wait_for_line = async |start: &str| {
        let found = async {
            while !lines.next_line().await?.context("it has ended")?.starts_with(start) {}
            anyhow::Ok(())
        };
        tokio::time::timeout(LIMIT, found).await.with_context(|| format!("no line begins with {start}"))?
    };

    wait_for_line("healthy: ").await?;
    cluster.kill(lost).await?;
    wait_for_line("degraded: ").await?;
    wait_for_line(&format!("alarm: degraded: replica {lost} does not answer")).await?;
    drop(watching);

    for id in [leader, follower] {
        count_warnings(&cluster, id, "a voter does not answer").await?;
        let found = metrics(&cluster.admin(id)?).await?;
        ensure!(matches!(found, Metrics { has_leader: 1, failures_tolerated: 0, alarms: 1.., .. }), "{found:?}");
        cluster.check_ready(id).await?;
    }

    cluster.kill_all(&[leader, follower]).await?;
    cluster.restart(follower)?;
    let status = until("it answers", || cluster.status(follower)).await?;
    ensure!(status["leader"].is_null(), "{status}");
    ensure!(status["failures_tolerated"] == 0, "{status}");

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_relies_on_a_voter_that_only_answers_heartbeats() -> Result<()> {
    let (cluster, leader) = start().await?;
    let behind = leader % 3 + 1;
    let good = behind % 3 + 1;
    for from in [leader, good] {
        let link = cluster.network().link(Place::Replica(from), Place::Replica(behind));
        link.set(Shape { packet_bytes_max: Some(8_000), ..Shape::default() });
    }

    let large = json!({"metadata": {"name": "large"}, "data": {"k": "x".repeat(100_000)}});
    cluster.admin(leader)?.post(CONFIG_MAPS, &large).await?.expect(201)?;

    // The voter `behind` gets heartbeats, but not the large entry. The first command runs before that voter has noticed
    // that it lags behind the leader's log.
    let cli = cli(&cluster, &[leader]);
    for command in [format!("demote {good}"), format!("remove {good}"), format!("transfer-leadership {behind}")] {
        let refusal = cli.run(&format!("operator raft {command} --yes")).await.err().context("it was accepted")?;
        ensure!(format!("{refusal:#}").contains("does not keep up with the log"), "{command}: {refusal:#}");
    }

    cluster.wait_for_status(leader, "a voter is behind", |status| status["unready_voters"] == json!([behind])).await?;
    let preview = cli.fails(&format!("operator raft remove {good} --dry-run"), 5).await?;
    ensure!(preview.contains(&format!("alarm: degraded: replica {behind}")), "{preview}");

    cli.run(&format!("operator raft remove {behind} --yes")).await?;
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_replica_saves_its_state_and_refuses_connections_until_its_repair() -> Result<()> {
    let (mut cluster, _) = start().await?;
    cluster.wait_all_ready().await?;
    cluster.stop(1, LIMIT).await?;
    cluster.kill_all(&[2, 3]).await?;
    let data = cluster.replica(1)?.data_dir.clone();
    std::fs::write(data.join("log/REVERTED"), "by a test")?;

    // The marker file `REVERTED` says that the replica's data was reverted to an older copy. An offline command then
    // moves the Raft log to `damaged-log`, and the operator deletes that directory.
    cluster.operator(&["recover", "collect", "--data-dir", &data.to_string_lossy()]).await?;
    std::fs::remove_dir_all(data.join("damaged-log"))?;

    cluster.restart(1)?;
    cluster.process(1)?.wait_for_output("fetching the state of a peer").await?;
    let error = TcpStream::connect(cluster.flag(1, "listen")?).err().context("the connection was accepted")?;
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    cluster.recover(&[2, 3]).await?;
    cluster.wait_ready(1).await?;

    let is_saved_state = |file: &DirEntry| file.file_name().to_string_lossy().starts_with("reverted-");
    let saved = data.read_dir()?.flatten().find(is_saved_state).context("the state was not saved")?;
    cluster.operator(&["snapshot", "inspect", &saved.path().to_string_lossy()]).await?;

    cluster.passed();
    Ok(())
}

#[tokio::test]
async fn the_watchdog_of_systemd_is_on_while_a_replica_serves() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("notify");
    let systemd = tokio::net::UnixDatagram::bind(&path)?;
    let receive = async || {
        let mut message = [0; 64];
        let length = tokio::time::timeout(LIMIT, systemd.recv(&mut message)).await??;
        anyhow::Ok(String::from_utf8_lossy(&message[..length]).into_owned())
    };

    let mut process = Standalone::start(dir.path().join("data"), &[])?.process;
    process.wait_for_output("this replica leads").await?;
    process.stop(LIMIT).await?;

    process.environment.insert("NOTIFY_SOCKET".into(), path.into());
    process.environment.insert("WATCHDOG_USEC".into(), "600000".into());
    process.start()?;

    for expected in ["READY=1", "WATCHDOG_USEC=600000", "WATCHDOG=1", "WATCHDOG=1"] {
        assert_eq!(receive().await?, expected);
    }

    let switched_off = async {
        while receive().await? != "WATCHDOG_USEC=0" {}
        Ok(())
    };
    tokio::try_join!(process.stop(LIMIT), switched_off).map(drop)
}
