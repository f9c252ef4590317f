//! Tests WireGuard between real Pods on three sites. `host-1` has the replica and a public address. `host-2` is at
//! `home`, whose router lets nothing in and gives each connection a random port. `host-3` is in the `office`, whose
//! router forwards all ports to it. Both have the address 192.168.1.10. The long form adds `host-4` at `home`.
//!
//! The agents use the kernel's WireGuard where there is one, as in the virtual machine of `cargo xtask vm`.

use std::os::fd::OwnedFd;

use anyhow::{Context, Result, anyhow, ensure};
use cluster_tests::hosts::Hosts;
use rustix::net::{AddressFamily, RecvFlags, SocketType, eth, sockopt};

pub(crate) const PAGE: &str = "docs/operate/wireguard.md";

/// All requests and large packets between Pods have this text.
const SECRET: &str = "only-for-the-pods";

/// Shell functions for all scripts. They enter the network of a Pod on its host, so they need no connection to the node.
const FUNCTIONS: &str = r#"
    on() { ssh -n root@10.0.0.$1 "${*:2}"; }
    in_pod() { on $1 "nsenter --net --target \$(pgrep -ox nginx) ${*:2}"; }
    address() { cat /run/pod-$1; }
    await() {
        local end=$((SECONDS + 150))
        until "$@"; do ((SECONDS < end)) || { echo "timed out: $*" >&2; return 1; }; sleep 0.5; done
    }
    not() { ! "$@"; }
    answers() { [[ $(in_pod $1 curl -s --max-time 1 $(address $2)/$secret) = *pod-$2 ]]; }
    all_answer() { local a b; for a; do for b; do [ $a = $b ] || await answers $a $b; done; done; }
    has_link() { on $1 ip -details link show quiltwg 2> /dev/null | grep -w "${2:-quiltwg}" > /dev/null; }
    # condition N TYPE PATTERN
    condition() {
        local path=".status.conditions[?(@.type=='$2')]"
        [[ $(kubectl get node host-$1 -o "jsonpath={$path.status}: {$path.message}") = $3 ]] || { sleep 1; return 1; }
    }
    misses() { condition $1 PeersUnreachable "True: this node cannot reach the Pods of $2"; }
    misses_nobody() { local n; for n; do await condition $n PeersUnreachable 'False: *'; done; }
"#;

/// Builds the sites, and starts the replica. `$home` has the hosts of that site.
const START: &str = r#"site add home 10.0.0.101 $home
    site run home nft insert rule ip router postrouting oifname wan masquerade random
    site add office 10.0.0.102 3
    site forward office 192.168.1.10

    quiltd init --initial-cluster 1=10.0.0.1:7443 --out cp
    on 1 install -d -m 700 /var/lib/quiltd
    scp -r cp/replica-1/* root@10.0.0.1:/var/lib/quiltd/
    scp cp/quiltd.service root@10.0.0.1:/etc/systemd/system/quiltd.service
    on 1 systemctl start quiltd
    export QUILTD_ADDRESS=https://10.0.0.1:6443 QUILTD_CA=$PWD/cp/ca.crt QUILTD_TOKEN_FILE=$PWD/cp/admin.key
    export KUBECONFIG=$PWD/cp/admin.kubeconfig
    export -p > /run/variables
    await kubectl get serviceaccount default

    start-agents 1 3 $home
    for n in 1 3 $home; do kubectl run pod-$n --image nginx:1.21 --overrides "{\"spec\": {\"nodeName\": \"host-$n\"}}"; done"#;

const AWAIT_PODS: &str = "kubectl wait --for=condition=Ready pods --all --timeout=2m
    for n in 1 3 $home; do kubectl get pod pod-$n -o 'jsonpath={.status.podIP}' > /run/pod-$n; done";

/// A statement about the network, and the script that checks it.
type Step = (&'static str, &'static str);

const WITHOUT_WIREGUARD: Step = (
    "without WireGuard, each node names the nodes of the other sites",
    "await misses 1 'host-2, host-3, host-4: *switch WireGuard on*'
    await misses 2 'host-1, host-3: *'
    has_event() { kubectl get events -A --field-selector reason=PeersUnreachable | grep node/host-2; }
    await has_event
    answers 2 4; not answers 2 3",
);

const CONNECTED: Step = ("Pods reach each other in all directions", "all_answer 1 3 $home");

const LARGE_PACKETS: Step = (
    "large packets pass, also on a narrow path, and from Pods whose MTU is older than the setting",
    r#"site run home ip route replace 10.0.0.0/24 dev wan mtu lock 1280
    on 3 "mkdir -p /srv; yes $secret | head -c 1000000 > /srv/large"
    in_pod 3 busybox httpd -p 9000 -h /srv
    for n in 1 2; do
        [ "$(in_pod $n curl -sS --max-time 60 $(address 3):9000/large | sha256sum)" = "$(on 3 'sha256sum < /srv/large')" ]
        for size in 1392 1422 8000; do await in_pod $n busybox ping -c 1 -W 1 -s $size $(address 3); done
    done
    all_answer 1 2 3"#,
);

const NO_VXLAN: Step = (
    "VXLAN from a peer is not unpacked, unless the rules for WireGuard are gone",
    r#"send() { on 1 "printf '\x08\0\0\0\x00\x71\x75\0%064d' 0 > /dev/udp/10.0.0.102/4789"; }
    unpacked() { on 3 grep quiltvx /proc/net/dev | { read -r _ _ packets _; echo "$packets"; }; }
    is_unchanged() { [ "$(unpacked)" = "$before" ]; }
    before=$(unpacked)
    send; await answers 1 3; is_unchanged
    on 3 nft flush chain ip quilt wireguard_arriving
    send; await not is_unchanged"#,
);

const BOTH_KINDS: Step = (
    "the kernel's WireGuard is used if there is one, and talks to that of the agent",
    "if on 1 ip link add trial type wireguard; then
        for n in 1 2 3; do has_link $n wireguard; done
        on 2 'systemctl stop quiltd-agent'
        await answers 2 3
        on 2 'ip link delete quiltwg; ip tuntap add quiltwg mode tun; systemctl start quiltd-agent'
        all_answer 1 2 3
    else
        not grep -w quiltd.vm /proc/cmdline
    fi
    has_link 2 tun",
);

const NEW_ADDRESSES: Step = (
    "a site gets another public address",
    // Nothing that the office sends gets into `home`, so its nodes have to learn the address from the control plane.
    "site address office 10.0.0.103; not answers 2 3; all_answer 1 3 $home
    site address home 10.0.0.104; all_answer 1 3 $home",
);

const RESTARTS: Step = (
    "an agent restarts with its key, and restores its link",
    "key=$(on 3 'sha256sum /var/lib/quilt-agent/network/wireguard.key')
    on 3 systemctl restart quiltd-agent; all_answer 1 3 $home
    on 3 ip link delete quiltwg; all_answer 1 3 $home
    [ \"$(on 3 'sha256sum /var/lib/quilt-agent/network/wireguard.key')\" = \"$key\" ]",
);

const NO_SIDE_IS_REACHABLE: Step = (
    "nodes that cannot connect name each other, until one of them is reachable",
    "misses_nobody 1 3 $home
    site run office nft flush chain ip router prerouting; site address office 10.0.0.105
    await misses 3 'host-2, host-4: open or forward the UDP port*'; await misses 2 'host-3: *'
    misses_nobody 1; answers 1 3
    site forward office 192.168.1.10
    all_answer 1 3 $home; misses_nobody 3 $home",
);

const REMOVAL: Step = (
    "the key of a removed node stops working, though that node keeps sending",
    r#"on 3 "nft 'add table cut; add chain cut out { type filter hook output priority 0; }; add rule cut out tcp dport 6443 drop'"
    on 1 "nft 'add table seen; add counter seen encrypted; add counter seen decrypted
        add chain seen in { type filter hook prerouting priority -400; }
        add rule seen in udp dport 51820 udp length > 1000 counter name encrypted
        add rule seen in ip saddr $(address 3) ip protocol icmp counter name decrypted'"
    # Prints the counters for one large packet.
    count() {
        on 1 nft reset counters > /dev/null
        in_pod 3 busybox ping -c 1 -W 1 -s 1000 $(address 1) > /dev/null || true
        on 1 nft list counters | grep -o 'packets [0-9]*' | xargs
    }
    counts() { [ "$(count)" = "$1" ]; }
    await counts 'packets 1 packets 1'
    kubectl delete node host-3 --wait=false
    await counts 'packets 1 packets 0'
    answers 1 2"#,
);

const SWITCHED_OFF: Step = (
    "a reset and the setting remove the link",
    "on 3 'systemctl stop quiltd-agent; quiltd agent reset --yes'; not has_link 3
    quiltd cluster set default --wireguard off
    for n in 1 $home; do await not has_link $n; done
    all_answer $home",
);

const PORT_IN_USE: Step = (
    "a node whose port is taken says so, and sends no plain text",
    r#"on 4 "printf '.:51820 {\n whoami\n}\n' > /tmp/Corefile; coredns -conf /tmp/Corefile > /dev/null 2>&1 &"
    await on 4 'ss -Hlun sport = 51820 | grep .'
    quiltd cluster set default --wireguard on
    await condition 4 NetworkUnavailable 'True: *choose another --wireguard-port'
    not answers 4 2
    on 4 "sed -i 's/--runtime cri/& --wireguard-port 51821/' /etc/systemd/system/quiltd-agent.service"
    on 4 systemctl restart quiltd-agent
    all_answer 1 $home; await condition 4 NetworkUnavailable 'False: *'"#,
);

struct Sites {
    hosts: Hosts,
    /// The numbers of the hosts at `home`.
    home: &'static str,
}

impl Sites {
    async fn run(&self, script: &str) -> Result<String> {
        self.hosts.run(&format!("home='{}' secret={SECRET}\n{FUNCTIONS}\n{script}", self.home)).await
    }

    async fn check(&self, steps: &[Step]) -> Result<()> {
        for &(claim, script) in steps {
            let begun = std::time::Instant::now();
            self.run(script).await.context(claim)?;
            println!("{claim}: {:.0?}", begun.elapsed());
        }
        Ok(())
    }

    /// Runs the steps, and fails if any link between the sites has carried [`SECRET`] meanwhile.
    async fn check_with_capture(&self, steps: &[Step]) -> Result<()> {
        const PLAIN: &str = "for-everybody";

        let capture = self.start_capture()?;
        self.check(steps).await?;
        // The last request is in plain text, to show that the capture would find it, and has had room until the end.
        self.run(&format!("in_pod 2 curl -s 10.0.0.254:5000/{PLAIN}")).await?;

        let mut frame = vec![0; 1 << 16];
        let mut has_plain = false;
        while let Ok((length, _)) = rustix::net::recv(&capture, &mut frame[..], RecvFlags::DONTWAIT) {
            let text = String::from_utf8_lossy(&frame[..length]);
            ensure!(!text.contains(SECRET), "a frame between the sites has plain text: {text:?}");
            has_plain |= text.contains(PLAIN);
        }
        ensure!(has_plain, "the capture has missed a request in plain text");
        Ok(())
    }

    /// Returns a socket that queues the frames on all links of the administrator's host, which connects the sites.
    fn start_capture(&self) -> Result<OwnedFd> {
        let open = || {
            self.hosts.enter_network()?;
            let socket = rustix::net::socket(AddressFamily::PACKET, SocketType::RAW, Some(eth::ALL))?;
            sockopt::set_socket_recv_buffer_size_force(&socket, 256 << 20)?;
            Ok(socket)
        };
        std::thread::scope(|scope| scope.spawn(open).join()).map_err(|_| anyhow!("cannot start the capture"))?
    }

    async fn add_logs(&self, result: Result<()>) -> Result<()> {
        if result.is_err() {
            println!("{}", self.hosts.logs(25).await);
        }
        result
    }
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn sites_are_connected_and_encrypted() -> Result<()> {
    let sites = Sites { hosts: Hosts::start(3).await?, home: "2" };

    let test = async {
        sites.run(START).await?;
        sites.hosts.follow_page(PAGE).await?;
        sites.run(AWAIT_PODS).await?;

        sites.check(&[CONNECTED]).await?;
        sites.check_with_capture(&[LARGE_PACKETS, BOTH_KINDS]).await?;
        sites.check(&[NO_VXLAN, REMOVAL]).await
    };
    sites.add_logs(test.await).await
}

#[tokio::test]
#[ignore = "takes five minutes; needs root, nodes"]
async fn sites_heal_and_name_their_faults_in_the_long_form() -> Result<()> {
    let sites = Sites { hosts: Hosts::start(4).await?, home: "2 4" };

    let test = async {
        sites.run(START).await?;
        sites.run(AWAIT_PODS).await?;
        sites.check(&[WITHOUT_WIREGUARD]).await?;

        sites.hosts.follow_page(PAGE).await?;
        sites.check(&[CONNECTED]).await?;
        sites.check_with_capture(&[NEW_ADDRESSES, RESTARTS, NO_SIDE_IS_REACHABLE]).await?;
        sites.check(&[REMOVAL, SWITCHED_OFF, PORT_IN_USE]).await
    };
    sites.add_logs(test.await).await
}
