//! Tests the life of hosts that have networks of their own: a new address, a private network, a proxy, and the page on
//! replacing and removing a host.

use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;

use super::REFUSED;

pub(crate) const PAGE: &str = "docs/operate/hosts.md";

/// `eventually COMMAND…` waits until it succeeds. `reinstall N` gives a host a program that can be removed, and no data.
/// Its agent runs processes, which costs less than containers.
const FUNCTIONS: &str = r#"eventually() { until "$@"; do [ $SECONDS -lt 120 ] || return 1; sleep 0.2; done; }
    on() { ssh -n "10.0.0.$1" "set -e; ${*:2}"; }
    reinstall() {
        on "$1" 'rm -rf /var/lib/quilt* /etc/quiltd /etc/systemd/system/quiltd* .config .kube .local
            cd /usr/local/bin; [ -e /mnt/quiltd ] || { touch /mnt/quiltd; mount --bind quiltd /mnt/quiltd; umount -l quiltd; }
            ln -sf /mnt/quiltd .; mkdir /etc/quiltd; echo runtime: process > /etc/quiltd/agent.yaml'
    }"#;

/// The proxy does not exist, and the host needs none to reach itself.
const NEW_ADDRESS: &str = r#"move() { on 1 "ip address flush eth0; ip address add $1/24 dev eth0; ip route add default via 10.0.0.254"; }
    move 10.0.0.101
    on 1 SUDO_USER=ann HTTPS_PROXY=http://10.0.0.254:1 quiltd setup host --pod-cidr 10.42.0.0/22 > said
    grep -F 'log in as ann with: sudo quiltd setup token login | quiltd login' said
    on 1 'systemctl stop quiltd-agent quiltd'; move 10.0.0.1; on 1 'systemctl start quiltd quiltd-agent'

    has_moved() {
        on 1 kubectl get nodes,endpoints -o wide > all && grep -E ' Ready .* 10\.0\.0\.1 ' all && grep -F ' 10.0.0.1:6443' all
    }
    eventually has_moved
    on 1 quiltd operator raft list-peers > peers; grep -F ' 10.0.0.1:7443' peers
    on 1 quiltd setup token login | quiltd login --join-file - --name admin

    on 1 'HTTPS_PROXY= quiltd setup host; ! grep -r 10.0.0.101 /etc/quiltd .kube/config .config/quiltd'
    on 1 test ! -e /etc/quiltd/agent-proxy.env"#;

/// The default route of host 2 has a public address, which no other host can reach.
const PRIVATE_NETWORK: &str = r#"reinstall 2; reinstall 3
    on 2 'ip address add 192.0.2.2/32 dev eth0; ip route replace default via 10.0.0.254 src 192.0.2.2'
    refused 2 'does not have the address 10.0.0.9' on 2 quiltd setup host --node-ip 10.0.0.9
    quiltd setup token host | ssh 10.0.0.2 quiltd setup host --join-file - --node-ip 10.0.0.2
    quiltd setup token host | ssh 10.0.0.3 quiltd setup host --join-file -
    kubectl get endpoints kubernetes -o yaml > endpoints; grep -F 'ip: 10.0.0.2' endpoints"#;

/// Host 4 can reach only the proxy. The second setup has no variables, as after `sudo`.
const BEHIND_A_PROXY: &str = r#"reinstall 4
    on 4 'nft "add table ip wall; add chain ip wall out { type filter hook output priority 0; }"
        nft add rule ip wall out tcp dport 6443 reject with tcp reset'
    quiltd setup token agent | ssh 10.0.0.4 'cat > token'
    refused 4 'through HTTPS_PROXY' on 4 "https_proxy=http://ann:wrong@$proxy quiltd setup agent --join-file token"
    refused 2 apostrophe on 4 "HTTPS_PROXY=\"http://ann:it's@$proxy\" quiltd setup agent --join-file token"
    on 4 "https_proxy='http://ann:pa\$\$@$proxy' NO_PROXY=.corp quiltd setup agent --join-file token"
    on 4 quiltd setup agent --wait-timeout 1m
    kubectl wait --for=condition=Ready node/host-4 --timeout=1m
    [ "$(on 4 'grep -rlF "ann:pa" /etc | xargs stat -c %a')" = 600 ]"#;

/// The subnets of four nodes fill the range.
const NO_SUBNET: &str = r#"quiltd setup token host > token
    refused 5 'no /24 subnet is left' ssh 10.0.0.5 quiltd setup host --join-file - < token
    on 5 test ! -e /var/lib/quiltd -a ! -e /etc/quiltd/host"#;

/// Binds a claim to a volume on host 1, which then loses its disk.
const LOSS: &str = r#"kubectl create namespace shop; kubectl create -f - <<'END'
kind: PersistentVolume
apiVersion: v1
metadata: {name: disk}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  local: {path: /srv}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [host-1]}]}]}
---
kind: PersistentVolumeClaim
apiVersion: v1
metadata: {name: files, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: "", volumeName: disk}
END
    kubectl wait --for=jsonpath={.status.phase}=Bound pv/disk
    on 1 cat /var/lib/quiltd/admin.key > lost.key
    on 1 'systemctl stop quiltd-agent quiltd; quiltd agent reset --yes'; reinstall 1

    eventually quiltd setup token host > token
    refused 5 'quiltd host remove host-1' ssh 10.0.0.1 quiltd setup host --join-file - < token"#;

const ONE_KEY_EACH: &str = r#"refused 1 'a valid credential is required' quiltd tenant list --token-file lost.key
    quiltd operator keys list > keys; [ "$(grep -o 'root@host-.' keys | sort | xargs)" = 'root@host-1 root@host-2 root@host-3' ]"#;

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn hosts_move_join_and_are_replaced() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    let proxy = start_proxy(&hosts)?;
    let check = async |script| hosts.run(&format!("proxy={proxy}\n{REFUSED}\n{FUNCTIONS}\n{script}")).await.map(drop);

    let steps = async {
        for script in [NEW_ADDRESS, PRIVATE_NETWORK, BEHIND_A_PROXY, NO_SUBNET] {
            check(script).await?;
        }
        hosts.follow_page(&format!("{PAGE}#..replace-a-lost-host")).await?;
        check(LOSS).await?;
        hosts.follow_page(&format!("{PAGE}#replace-a-lost-host..take-a-host-out")).await?;
        check(ONE_KEY_EACH).await?;
        hosts.follow_page(&format!("{PAGE}#take-a-host-out..")).await
    };

    match steps.await {
        Ok(()) => Ok(()),
        Err(error) => Err(error.context(hosts.logs(12).await)),
    }
}

/// Starts an HTTP proxy on the administrator's host, and returns its address. It ends with the test's process.
fn start_proxy(hosts: &Hosts) -> Result<String> {
    let (sender, address) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        // Threads stay in the network of the thread that starts them.
        let started = scope.spawn(|| {
            hosts.enter_network()?;
            let listener = TcpListener::bind("10.0.0.254:0")?;
            sender.send(listener.local_addr()?)?;
            std::thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    std::thread::spawn(move || relay(&client));
                }
            });
            anyhow::Ok(())
        });
        started.join().ok().context("the proxy has panicked")?
    })?;
    Ok(address.recv()?.to_string())
}

/// Serves one `CONNECT` of the user `ann` with the password `pa$$`.
fn relay(mut client: &TcpStream) -> Result<()> {
    let mut from_client = BufReader::new(client);
    let head: Vec<_> = (&mut from_client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let target = head.first().and_then(|line| line.split(' ').nth(1)).context("no request")?;
    ensure!(head.iter().any(|line| line.ends_with(": Basic YW5uOnBhJCQ=")), "wrong credentials");

    let server = TcpStream::connect(target)?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _ended = std::io::copy(&mut &server, &mut client);
            client.shutdown(Shutdown::Both)
        });
        let _ended = std::io::copy(&mut from_client, &mut &server);
        Ok(server.shutdown(Shutdown::Both)?)
    })
}
