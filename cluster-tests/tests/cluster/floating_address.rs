//! Tests the floating address: a virtual IP address (VIP) that one replica, the *holder*, adds to its host, and that
//! moves when the holder fails. The tests run on simulated hosts with networks of their own, and observe their kernels
//! and a client.

use std::time::Instant;

use anyhow::{Result, bail, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::wait::until;

const ALL: [u8; 3] = [1, 2, 3];
const SET: &str = "quiltd operator endpoint set --vip";

/// Installs three replicas. Replicas 1 and 2 listen on their own address, replica 3 on all addresses. The client never
/// refreshes a MAC address that it knows, so only a gratuitous ARP redirects it.
const INSTALL: &str = r"
    quiltd init --initial-cluster 1=10.0.0.1:7443,2=10.0.0.2:7443,3=10.0.0.3:7443 --out cp
    echo QUILTD_LISTEN=0.0.0.0:6443 >> cp/replica-3/server.env
    for n in 1 2 3; do
        ssh -n root@10.0.0.$n install -d -m 700 /var/lib/quiltd
        scp -r cp/replica-$n/* root@10.0.0.$n:/var/lib/quiltd/
        scp cp/quiltd.service root@10.0.0.$n:/etc/systemd/system/quiltd.service
        ssh -n root@10.0.0.$n systemctl start quiltd
    done
    echo 3600 > /proc/sys/net/ipv4/neigh/lan/delay_first_probe_time
    export QUILTD_ADDRESS=10.0.0.1,10.0.0.2,10.0.0.3 QUILTD_CA=cp/ca.crt QUILTD_TOKEN_FILE=cp/admin.key
    export -p > /run/variables
    quiltd status --wait";

/// Runs a test on three replicas, and adds their logs to its error.
async fn with_replicas(test: impl AsyncFnOnce(&Hosts) -> Result<()>) -> Result<()> {
    let hosts = Hosts::start(3).await?;
    let outcome = async {
        hosts.run(INSTALL).await?;
        test(&hosts).await
    };
    match outcome.await {
        Ok(()) => Ok(()),
        Err(error) => bail!("{error:#}\n{}", hosts.logs(25).await),
    }
}

/// Returns the hosts whose kernel has the floating address.
async fn holders(hosts: &Hosts) -> Result<Vec<u8>> {
    let script = r#"for n in 1 2 3; do [ -z "$(ssh -n 10.0.0.$n ip address show to 10.0.0.100)" ] || echo $n; done"#;
    Ok(hosts.run(script).await?.lines().map(str::parse).collect::<Result<_, _>>()?)
}

/// Returns the replica that a client reaches at the floating address.
async fn answering(hosts: &Hosts) -> Result<u8> {
    let curl = r#"curl -fsS -m 2 --cacert cp/ca.crt -H "Authorization: Bearer $(< cp/admin.key)""#;
    let mut status = hosts.json(&format!("{curl} https://10.0.0.100:6443/api/admin/status")).await?;
    Ok(serde_json::from_value(status["id"].take())?)
}

/// Waits until one host has the address and answers there, and that host is none of `except`.
async fn wait_for_holder(hosts: &Hosts, except: &[u8]) -> Result<u8> {
    until(&format!("a replica other than {except:?} holds the address"), || async {
        let holders = holders(hosts).await?;
        ensure!(matches!(holders[..], [one] if !except.contains(&one)), "the holders are {holders:?}");
        ensure!(holders == [answering(hosts).await?], "another replica answers");
        Ok(holders[0])
    })
    .await
}

async fn wait_for_script(hosts: &Hosts, script: &str) -> Result<()> {
    until("the script succeeds", || hosts.run(script)).await.map(drop)
}

async fn make_leader(hosts: &Hosts, n: u8) -> Result<()> {
    let leads = format!(r#"[ "$(quiltd status -o 'jsonpath={{.leader}}')" = {n} ]"#);
    wait_for_script(hosts, &format!("{leads} || quiltd operator raft transfer-leadership {n} --yes")).await
}

/// The faults of a holder: a name, and the scripts for its host that begin and end the fault.
const FAULTS: [(&str, &str, &str); 5] = [
    ("killed", "systemctl kill --signal=KILL quiltd", "systemctl restart quiltd"),
    ("hung", "systemctl kill --signal=STOP quiltd", "systemctl kill --signal=CONT quiltd"),
    (
        "cut off from the other replicas",
        "for n in 1 2 3; do ip route add blackhole 10.0.0.$n; done",
        "ip route flush type blackhole",
    ),
    ("without its link", "ip link set eth0 down", "ip link set eth0 up"),
    ("stopped", "systemctl kill quiltd", "systemctl restart quiltd"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, nodes"]
async fn the_address_leaves_a_holder_that_fails() -> Result<()> {
    with_replicas(async |hosts| {
        hosts.run(&format!("{SET} 10.0.0.100; quiltd kubeconfig > vip.kubeconfig")).await?;
        hosts.run("grep 'server: https://10.0.0.100:6443' vip.kubeconfig").await?;

        for (round, (_, begin, end)) in FAULTS.into_iter().enumerate() {
            let holder = wait_for_holder(hosts, &[]).await?;
            make_leader(hosts, if round % 2 == 0 { holder } else { holder % 3 + 1 }).await?;

            hosts.run_on(holder, begin).await?;
            wait_for_holder(hosts, &[holder]).await?;

            let write = format!("kubectl --kubeconfig vip.kubeconfig label --overwrite ns default round={round}");
            wait_for_script(hosts, &write).await?;

            hosts.run_on(holder, end).await?;
            hosts.run(&format!("quiltd status --wait --address 10.0.0.{holder}")).await?;
        }

        check_elections(hosts).await?;

        hosts.run("quiltd operator endpoint remove 10.0.0.100 --yes").await?;
        until("no host has the address", || async {
            ensure!(holders(hosts).await?.is_empty());
            hosts.run_on(1, r#"[ -z "$(ss -Hltn src 10.0.0.100)" ]"#).await.map(drop)
        })
        .await
    })
    .await
}

/// Checks that elections do not move the address: every replica leads once, and meanwhile no replica takes or releases
/// the address. The check makes up to three attempts, because on a slow machine a holder that gets no CPU time for a
/// second rightly loses the address.
async fn check_elections(hosts: &Hosts) -> Result<()> {
    let changes = "for n in 1 2 3; do ssh -n 10.0.0.$n 'sed -n \"/floating address/p\" /var/log/quiltd.log'; done";
    for _ in 0..3 {
        wait_for_holder(hosts, &[]).await?;
        let before = hosts.run(changes).await?;
        ensure!(before.contains("took the floating address"));

        for n in ALL {
            make_leader(hosts, n).await?;
            wait_for_script(hosts, "quiltd operator endpoint list | grep 'replica [123]$'").await?;
        }

        if hosts.run(changes).await? == before {
            return Ok(());
        }
    }
    bail!("elections move the address")
}

async fn check_refused(hosts: &Hosts, ip: &str, code: u8, why: &str) -> Result<()> {
    let printed = hosts.run(&format!("{SET} {ip} 2>&1 || echo exit $?")).await?;
    ensure!(printed.contains(why), "{ip}: {printed}");
    ensure!(printed.ends_with(&format!("exit {code}\n")), "{ip}: {printed}");
    Ok(())
}

async fn wait_for_alarm(hosts: &Hosts, n: u8, why: &str) -> Result<()> {
    let alarm = format!("replica {n}: cannot hold the floating address .*{why}");
    wait_for_script(hosts, &format!("quiltd status -o json | grep '{alarm}'")).await
}

/// Restarts a replica with no other capabilities than these.
async fn restart_with(hosts: &Hosts, n: u8, capabilities: &str) -> Result<()> {
    let start = format!("ExecStart=setpriv --bounding-set=-all{capabilities} quiltd server");
    let edit = format!("sed -i 's/^ExecStart=.*/{start}/' /etc/systemd/system/quiltd.service");
    hosts.run_on(n, &format!("{edit}; systemctl restart quiltd")).await?;
    hosts.run(&format!("quiltd status --wait --address 10.0.0.{n}")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, nodes"]
async fn an_address_that_cannot_be_held_is_refused_or_an_alarm() -> Result<()> {
    with_replicas(async |hosts| {
        for (ip, code, why) in [
            ("127.0.0.2", 2, "it is a loopback address"),
            ("10.0.0.2", 5, "it is the address of replica 2"),
            ("10.0.0.255", 5, "the last address of the network 10.0.0.0/24"),
            ("10.0.0.254", 5, "the host with the MAC address 02:00:00:00:00:fe has it"),
            ("10.0.1.100", 1, "replica 3 cannot hold 10.0.1.100: its host has no interface in that network"),
            ("10.0.0.100", 5, "10.0.1.100 is the floating address already"),
        ] {
            check_refused(hosts, ip, code, why).await?;
        }

        ensure!(!hosts.run("quiltd kubeconfig").await?.contains("10.0.1.100"), "nobody holds it");
        wait_for_alarm(hosts, 2, "no interface").await?;
        hosts.run("quiltd operator endpoint remove 10.0.1.100 --yes").await?;

        // Without Linux capabilities, replica 1 cannot send an ARP probe, and so accepts the address of another host as
        // the floating address. Replicas 2 and 3 can probe, and so do not take that address.
        restart_with(hosts, 1, "").await?;
        check_refused(hosts, "10.0.0.254 --address 10.0.0.1 --no-discovery", 1, "no replica can hold").await?;
        wait_for_alarm(hosts, 3, "02:00:00:00:00:fe has it").await?;
        hosts.run("quiltd operator endpoint remove 10.0.0.254 --yes").await?;

        restart_with(hosts, 2, "").await?;
        hosts.run(&format!("{SET} 10.0.0.100 api.example; quiltd kubeconfig | grep //api.example:6443")).await?;
        wait_for_holder(hosts, &[1, 2]).await?;
        wait_for_alarm(hosts, 1, "10.0.0.100: it needs CAP_NET_ADMIN").await?;

        // The capabilities that the systemd drop-in grants are enough.
        let drop_in = include_str!("../../../src/quiltd/systemd/floating-address.conf");
        let granted: String = drop_in.lines().filter_map(|line| line.strip_prefix("AmbientCapabilities=")).collect();
        restart_with(hosts, 1, &granted.replace(' ', "").replace("CAP_", ",+").to_lowercase()).await?;
        hosts.run_on(3, "systemctl stop quiltd").await?;
        wait_for_holder(hosts, &[2, 3]).await?;
        wait_for_script(hosts, r#"status=$(quiltd status -o json); [[ $status != *"replica 1: cannot hold"* ]]"#).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, nodes"]
async fn the_page_works() -> Result<()> {
    let hosts = Hosts::start(4).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    hosts.follow_page(cluster_tests::pages::FLOATING_ADDRESS).await
}

/// Prints the time from each fault until a new connection reaches another replica.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement; needs root, nodes"]
async fn measure_the_move() -> Result<()> {
    with_replicas(async |hosts| {
        hosts.run(&format!("{SET} 10.0.0.100")).await?;
        for (fault, begin, end) in FAULTS {
            for leads in [false, true].repeat(3) {
                let holder = wait_for_holder(hosts, &[]).await?;
                make_leader(hosts, if leads { holder } else { holder % 3 + 1 }).await?;

                let script = format!(
                    r#"mac() {{ ip neighbour show 10.0.0.100 | cut -d ' ' -f 5; }}; old=$(mac)
                    ssh -n 10.0.0.{holder} '{begin}'
                    while [ "$(mac)" = "$old" ]; do sleep 0.02; done
                    curl -fsS --cacert cp/ca.crt https://10.0.0.100:6443/readyz"#
                );

                let started = Instant::now();
                hosts.run(&script).await?;
                println!("{fault}, leads: {leads}: {:.1?}", started.elapsed());

                hosts.run_on(holder, end).await?;
                hosts.run(&format!("quiltd status --wait --address 10.0.0.{holder}")).await?;
            }
        }
        Ok(())
    })
    .await
}
