//! Tests the manual's pages for a new user, on simulated hosts: from the package on empty hosts to an application, and
//! the move from k3s. Each test is a list of [`Step`]s that alternate between a page's commands and checks of their
//! result.

mod from_k3s;

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::pages;

/// The pages whose commands these tests run.
pub(crate) const PAGES: [&str; 8] = [ONE_HOST, APPLICATION, ADD_ONS, CERTIFICATES, OFFLINE, FROM_K3S, NODES, DNS];
const ONE_HOST: &str = "docs/start/one-host.md";
const APPLICATION: &str = "docs/start/application.md";
const ADD_ONS: &str = "docs/operate/add-ons.md";
const CERTIFICATES: &str = "docs/operate/ingress-certificates.md";
const OFFLINE: &str = "docs/start/offline.md";
const FROM_K3S: &str = "docs/start/from-k3s.md";
const NODES: &str = "docs/operate/nodes.md";
const DNS: &str = "docs/reference/dns.md";

/// Removes `quiltd` from the hosts' `/usr/local/bin`, and builds packages that contain only a symbolic link to the
/// program, since the program itself would take long to compress.
const PACK: &str =
    "mkdir -p files/{bin,share/man/man1}; ln -s /mnt/quiltd files/bin; touch files/share/man/man1/quiltd-setup.1.gz
    for architecture in amd64 arm64; do tar -czf target/dist/quiltd-0-linux-$architecture.tar.gz files; done
    (cd target/dist; sha256sum *.gz > SHA256SUMS)
    for host in $(ls /run/hosts); do
        ssh -n $host 'cd /usr/local/bin; touch /mnt/quiltd; mount --bind quiltd /mnt/quiltd; umount quiltd; rm quiltd'
    done";

/// Copies the packages and the settings for the image mirror to the hosts.
const PREPARE: &str = r#"serve-images traefik
    mkdir quiltd; echo 'registries-file: mirror' > quiltd/agent.yaml
    echo 'mirrors: {docker.io: {endpoint: ["http://10.0.0.254:5000"]}}' > quiltd/mirror
    for host in $(ls /run/hosts); do scp -r target/dist root@$host:; scp -r quiltd root@$host:/etc; done"#;

/// `refused CODE TEXT COMMAND…` expects that exit code and text. `eventually COMMAND…` waits until it succeeds.
const FUNCTIONS: &str = r#"refused() { local code=0; "${@:3}" &> said || code=$?; cat said; [ $code = "$1" ]; grep -qF -- "$2" said; }
    eventually() { until "$@"; do [ $SECONDS -lt 150 ] || return 1; sleep 0.5; done; }
    # Succeeds if exactly one Pod of the given app exists, not counting failed Pods. Scripts wait for this after a
    # rollout, because kubectl exec could otherwise choose an old Pod that is being deleted.
    has_one_pod() { [ "$(kubectl get pods -A -l "app=$1" --field-selector status.phase!=Failed -o name | wc -l)" = 1 ]; }"#;

pub(crate) enum Step {
    /// Runs the commands of a page. The second field is `#FROM..TO` to select the part between two headings, or is
    /// empty for the whole page.
    Follow(&'static str, &'static str),
    /// Runs a script, which is the second field. The first is the statement that the script checks.
    Check(&'static str, &'static str),
}
use Step::{Check, Follow};

async fn run(count: u8, steps: &[Step]) -> Result<()> {
    let hosts = Hosts::start(count).await?;
    let installer = include_str!("../../../scripts/install.sh");
    hosts
        .run(&format!("mkdir -p target/dist; cat > target/dist/install.sh <<'INSTALLER'\n{installer}INSTALLER\n{PACK}"))
        .await?;

    follow_steps(&hosts, steps).await
}

/// Runs the steps in order. The simulated administrator's host, on which the scripts run, must have the packages in
/// `target/dist`.
pub(crate) async fn follow_steps(hosts: &Hosts, steps: &[Step]) -> Result<()> {
    hosts.run(PREPARE).await?;

    for step in steps {
        let result = match step {
            Follow(page, part) => hosts.follow_page(&format!("{page}{part}")).await,
            Check(claim, script) => hosts.run(&format!("{FUNCTIONS}\n{script}")).await.map(drop).context(*claim),
        };
        if let Err(error) = result {
            return Err(error.context(hosts.logs(12).await));
        }
    }
    Ok(())
}

pub(crate) const TO_THREE_HOSTS: [Step; 12] = [
    Check(
        "a wrong range or a missing program stops setup before anything runs",
        r#"on_3() { ssh -n 10.0.0.3 "$@"; }
        refused 5 'route to 10.0.0.0/24 on eth0' on_3 sh dist/install.sh host --pod-cidr 10.0.0.0/16
        refused 5 'choose another --service-cidr' on_3 quiltd setup host --service-cidr 10.0.0.0/16
        refused 2 'overlaps that of Services' on_3 quiltd setup host --pod-cidr 10.100.0.0/16
        on_3 'mv /usr/sbin/nft .; cd /usr/local/sbin
            printf "\043!/bin/sh\ncase \$* in install*nftables) mv /root/nft /usr/sbin;; esac" > apt-get; chmod +x apt-get'
        refused 1 'nftables; or add --install-packages' on_3 quiltd setup host
        on_3 test ! -e /var/lib/quiltd"#,
    ),
    Follow(ONE_HOST, "#the-first-host..two-more-hosts"),
    Check(
        "kubectl works on the host, and an Ingress names the command that it needs",
        "refused 0 'quiltd addon enable traefik' ssh -n 10.0.0.1 kubectl create ingress a --rule a/=a:80 --dry-run=server",
    ),
    Follow(APPLICATION, "#run-it..survive-the-loss-of-a-host"),
    Follow(ADD_ONS, ""),
    Check(
        "a route that would stop Traefik is refused",
        "refused 1 'requestRedirect is missing' \
            kubectl -n shop patch httproute web --type merge -p 'spec: {rules: [{filters: [{type: RequestRedirect}]}]}'",
    ),
    Check(
        "the Pods are noted",
        "ssh -n 10.0.0.1 'pgrep -o nginx; pgrep traefik; pgrep -of quiltd.serve[r]; pgrep -of quiltd.agen[t]' > before",
    ),
    Follow(ONE_HOST, "#two-more-hosts..settings"),
    Check(
        "nothing has restarted",
        "ssh -n 10.0.0.1 'pgrep -o nginx; pgrep traefik; pgrep -of quiltd.serve[r]; pgrep -of quiltd.agen[t]' | diff before -",
    ),
    Follow(APPLICATION, "#survive-the-loss-of-a-host.."),
    Check(
        "the other two hosts serve without the first",
        r#"quiltd cluster set default --node-timeout 25s
        ip link set host-1 down; kill -9 "$(< /run/hosts/10.0.0.1)"; rm /run/hosts/10.0.0.1
        eventually kubectl wait node host-1 --for=condition=Ready=Unknown --request-timeout 10s
        for n in 2 3; do
            ssh -n 10.0.0.$n kubectl -n shop create configmap written-on-$n
            eventually curl -fs --fail-early -m 2 --cacert shop.crt --resolve shop.example:443:10.0.0.$n 'https://shop.example/?[1-20]'
        done"#,
    ),
    Check(
        "a disabled add-on keeps the routes, and takes over no other installation",
        "kubectl -n kube-system get serviceaccount traefik -o yaml | sed s/kube-system/shop/ | kubectl create -f -
        quiltd addon disable traefik --yes; kubectl -n shop get serviceaccount traefik
        quiltd addon list | grep 'traefik *disabled'; kubectl -n shop get httproute web
        kubectl -n kube-system create serviceaccount traefik
        refused 5 serviceaccount/traefik quiltd addon enable traefik",
    ),
];

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn one_host_grows_to_three_and_is_lost() -> Result<()> {
    run(3, &TO_THREE_HOSTS).await
}

/// Counts the commands from an empty host to an application with TLS and a claim on three hosts. Commands that only
/// look or wait do not count.
#[test]
fn the_way_takes_eleven_commands() -> Result<()> {
    let parts = [
        (ONE_HOST, "#the-first-host..settings"),
        (APPLICATION, "#run-it..update-it"),
        (APPLICATION, "#survive-the-loss-of-a-host.."),
    ];
    let is_change = |line: &&str| {
        ["ssh ", "quiltd ", "kubectl ", "openssl "].iter().any(|program| line.starts_with(program))
            && !line.split(' ').any(|word| ["get", "logs", "status", "wait"].contains(&word))
    };

    let mut count = 0;
    for (page, part) in parts {
        count += pages::load(&format!("{page}{part}"))?
            .blocks
            .iter()
            .flat_map(|block| block.text.lines())
            .filter(is_change)
            .count();
    }

    ensure!(count == 11, "{count} commands");
    Ok(())
}

pub(crate) const THE_MOVE: [Step; 24] = [
    Follow(OFFLINE, ""),
    Check("the old cluster runs an application", from_k3s::OLD_CLUSTER),
    Follow(FROM_K3S, "#check-what-will-break..start-the-new-cluster"),
    Check("the check only reads, and finds all obstacles", from_k3s::CHECK_AS_READER),
    Follow(FROM_K3S, "#start-the-new-cluster..move-a-namespace"),
    Check("the host has the taint of a server", "kubectl taint node host-1 CriticalAddonsOnly=true:NoExecute"),
    Check("the CA runs", from_k3s::START_CA),
    Follow(CERTIFICATES, "#enable-the-add-on..ask-for-a-certificate"),
    Follow(CERTIFICATES, "#use-another-ca.."),
    Check(
        "the host serves the old certificate in spite of its taint",
        "eventually curl -s --resolve blog.example:443:10.0.0.1 https://blog.example/
        kubectl taint node host-1 CriticalAddonsOnly-",
    ),
    Check("a namespace with a finding does not move", from_k3s::REMEDIES),
    Check(
        "the move is killed after one claim, when the files of the other are written but not compared",
        r#"kill_move "*migrate-$(printf posts | sha256sum | cut -c -10) -- sync *" blog --ignore helm-chart"#,
    ),
    Follow(FROM_K3S, "#move-a-namespace..go-back"),
    Check("nothing is lost, and Helm goes on", from_k3s::MOVED),
    Follow(CERTIFICATES, "#ask-for-a-certificate..use-another-ca"),
    Follow(FROM_K3S, "#go-back.."),
    Check(
        "the old application has its data, and its copy is outdated",
        "refused 5 outdated quiltd migrate namespace blog --from k3s.yaml --yes
        old rollout status deployment/blog; old exec deployment/blog -- ls /posts/first",
    ),
    Follow(DNS, ""),
    Check(
        "a node rejects a sysctl that it does not allow",
        r#"kubectl create deployment tuned --image nginx:1.21 --dry-run=client -o json |
            jq '.spec.template.spec.securityContext.sysctls = [{name: "net.core.somaxconn", value: "777"}]' | kubectl create -f -
        eventually sh -c 'kubectl get pods | grep SysctlForbidden'"#,
    ),
    Follow(NODES, ""),
    Check(
        "the settings of the node and of DNS reach a Pod",
        r#"kubectl rollout restart deployment tuned; kubectl rollout status deployment tuned; eventually has_one_pod tuned
        kubectl describe node host-1 | grep slow:PreferNoSchedule
        inside() { kubectl exec deployment/tuned -- "$@"; }
        [ "$(inside cat /proc/sys/net/core/somaxconn /sys/class/net/eth0/mtu | xargs)" = '777 1300' ]
        printf '.:5353 {\n hosts {\n 10.43.255.255 wiki.corp.example\n }\n}\n' > Corefile; coredns &> /dev/null &
        inside nslookup -type=a nas.example. | grep 192.0.2.7; inside nslookup -type=a host-1. | grep -w 10.0.0.1
        eventually inside curl -fs -m 5 blog.example
        # The last address of the Service range is never given to a Service, so Pods must reach a host that has it.
        ip address add 10.43.255.255 dev lan
        eventually inside curl -fs -m 5 wiki.corp.example:5000/v2/library/nginx/manifests/1.21
        refused 7 'Failed to connect' inside curl -sS -m 20 blog.blog:81
        refused 7 'Failed to connect' ssh -n 10.0.0.1 curl -sS -m 20 10.43.0.1:81"#,
    ),
    Check(
        "settings can be removed, and the API of a cluster with its own range has a valid certificate",
        r#"quiltd cluster create own --pod-cidr 10.60.0.0/16 --service-cidr 10.61.0.0/24
        ssh -n 10.0.0.1 'sed -i /^node-/d /etc/quiltd/agent.d/00-setup.yaml; quiltd setup host'
        is_plain() { kubectl get node host-1 -o json > node && ! grep -E 'ssd|PreferNoSchedule|192.0.2.1' node; }
        eventually is_plain
        eventually curl -fs --cacert ~/.config/quiltd/contexts/quilt/ca.crt --connect-to ::10.0.0.1:6443 https://10.61.0.1/livez"#,
    ),
    Follow(ONE_HOST, "#uninstall.."),
    Check(
        "only the data is left, and a new installation goes on with it",
        // The distribution's own containerd service has no arguments, and keeps running.
        r#"left=$(ssh -n 10.0.0.1 'pgrep -a -r R,S,D "containerd|nginx|traefik" | grep -v " /usr/bin/containerd$"
            nft list ruleset; ip link | grep -E "quilt|veth"
            grep /var/lib/quilt /proc/mounts; find /usr/local /etc/systemd -name "*quiltd*"'); echo "$left"; [ -z "$left" ]
        ssh -n 10.0.0.1 'ls /var/lib/disk/quilt-volumes/*/first && sh dist/install.sh host'
        eventually new exec deployment/blog -- ls /posts/first"#,
    ),
];

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn an_application_moves_with_its_data() -> Result<()> {
    run(2, &THE_MOVE).await
}
