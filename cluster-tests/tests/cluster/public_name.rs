//! Tests a control plane under a public name: with a certificate that the replicas choose by SNI, and behind Debian's
//! nginx.

use std::fs;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::generate_key;
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::hosts::Hosts;
use cluster_tests::kubectl::Kubectl;
use cluster_tests::wait::until;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose};

pub(crate) const PAGE: &str = "docs/operate/public-name.md";

/// Prepares what the page assumes: a public CA that all hosts trust, its certificate, the names, and a running nginx.
/// Host 4 cannot connect to the replicas. The certificates `first` and `second` are only for servers. Host 5 also has a
/// forward proxy, which alone knows the name `hidden.example.org` for nginx.
pub(crate) const PREPARE: &str = r#"key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -config /dev/null'
    openssl req -x509 $key -subj '/CN=Public Root' -addext basicConstraints=critical,CA:true \
        -keyout public.key -out public.crt -days 90
    for name in first second; do
        openssl req -x509 $key -subj /CN=$name -CA public.crt -CAkey public.key -keyout $name.key -out $name.crt -days 90 \
            -addext 'subjectAltName=DNS:*.example.org' -addext extendedKeyUsage=serverAuth
    done
    mkdir -p /etc/letsencrypt/live/example.org
    cp first.crt /etc/letsencrypt/live/example.org/fullchain.pem
    cp first.key /etc/letsencrypt/live/example.org/privkey.pem

    trust='mkdir -p /etc/ssl/certs; cat > /etc/ssl/certs/ca-certificates.crt
        printf "10.0.0.1 direct.example.org\n10.0.0.5 api.example.org\n" >> /etc/hosts'
    sh -c "$trust" < public.crt
    ssh 10.0.0.4 "$trust" < public.crt
    ssh -n 10.0.0.4 'nft "add table ip site; add chain ip site out { type filter hook output priority 0; }
        add rule ip site out ip daddr 10.0.0.1-10.0.0.3 tcp dport 6443 drop"
        mkdir -p /etc/quiltd/agent.d
        echo "mirrors: {docker.io: {endpoint: [\"http://10.0.0.254:5000\"]}}" > /etc/quiltd/registries.yaml
        echo "registries-file: /etc/quiltd/registries.yaml" > /etc/quiltd/agent.d/registries.yaml'
    ssh 10.0.0.5 'mkdir -p /etc/nginx/conf.d /var/lib/nginx; cat > /etc/nginx/nginx.conf; nginx &> /dev/null' <<'END'
user root;
error_log /var/log/nginx-error.log warn;
events {}
http { access_log /var/log/nginx-access.log; include /etc/nginx/conf.d/*.conf; }
END
    ssh 10.0.0.5 'printf "10.0.0.1 direct.example.org\n10.0.0.5 hidden.example.org\n" >> /etc/hosts
        cat > connect; chmod +x connect
        setsid busybox nc -ll -p 3128 -e ./connect &> /dev/null < /dev/null &' <<'END'
#!/bin/bash
read -r method target _
while read -r header && [ "$header" != $'\r' ]; do :; done
[[ $method = CONNECT && $target = *.example.org:* ]] || exit
printf 'HTTP/1.1 200 OK\r\n\r\n'
exec busybox nc "${target%:*}" "${target##*:}"
END
    for n in 1 2 3; do
        ssh 10.0.0.$n 'mkdir -p /etc/quiltd; echo "audit-policy-file: audit.yaml" > /etc/quiltd/config.yaml
            cat > /etc/quiltd/audit.yaml' <<< '{apiVersion: audit.k8s.io/v1, kind: Policy,
            rules: [{level: Metadata, resources: [{resources: [configmaps]}]}]}'
    done"#;

/// What holds after the page, each with the script that shows it.
const CHECKS: [(&str, &str); 12] = [
    (
        "an agent without --ca that reaches nginx only through HTTPS_PROXY serves logs, and has the control plane's CA",
        r#"quiltd cluster join-token default -o 'jsonpath={.join_token}' | ssh 10.0.0.4 'cat > join.token
            touch none.yaml
            export HTTPS_PROXY=http://10.0.0.5:3128
            setsid quiltd agent --config none.yaml --server https://hidden.example.org --cluster default --name bare \
                --join-token-file join.token --data-dir bare &> /var/log/bare.log < /dev/null &'
        kubectl wait --for=create node/bare --timeout=2m
        kubectl run hello --image none --overrides '{"spec": {"nodeName": "bare"}}' --command -- sh -c 'echo hi; sleep 999'
        kubectl wait --for=condition=Ready pod/hello --timeout=2m
        until kubectl --kubeconfig public.kubeconfig logs hello | grep -x hi; do sleep 0.2; done
        until quiltd operator certs list -o 'jsonpath={.agents.without}' | grep -x 0; do sleep 0.2; done"#,
    ),
    (
        "gateways lead through HTTPS_PROXY to a replica's own certificate, with and without nginx",
        r#"scp cp/ca.crt root@10.0.0.4:/root/ca.crt
        ssh -n 10.0.0.4 'curl -fsS --cacert ca.crt "https://127.0.0.1:$(cat bare/gateway.port)/readyz"'
        (unset QUILTD_CA; quiltd kubeconfig --failover --address direct.example.org --no-discovery) |
            ssh 10.0.0.4 'cat > direct.kubeconfig
                HTTPS_PROXY=http://10.0.0.5:3128 kubectl --kubeconfig direct.kubeconfig get --raw /readyz'"#,
    ),
    (
        "a kubeconfig has a CA unless its server has a public certificate, even one that is not declared",
        r#"unset QUILTD_CA
        count_cas() { quiltd kubeconfig --no-discovery --address "$1" > printed && grep -c authority printed; }
        [ "$(count_cas direct.example.org)" = 0 ]
        echo '10.0.0.1 kubernetes.default.svc' >> /etc/hosts
        [ "$(SSL_CERT_FILE=cp/ca.crt count_cas kubernetes.default.svc)" = 1 ]"#,
    ),
    ("SPDY passes", "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false kubectl --kubeconfig public.kubeconfig exec web -- true"),
    (
        "a large body passes, and a watch is not held back",
        r#"head -c 1000000 /dev/urandom > large
        kubectl create configmap large --from-file large --dry-run=client -o json |
            kubectl --kubeconfig public.kubeconfig create -f -
        api() { curl -fsSN -H "Authorization: Bearer $(cat cp/admin.key)" "$@"; }
        grep -m 1 ADDED < <(api 'https://api.example.org/api/v1/namespaces?watch&fieldSelector=metadata.name=default')"#,
    ),
    (
        "the audit log has the address of the client, whatever the client claims",
        r#"for server in api.example.org direct.example.org:6443; do
            curl -sS -H "Authorization: Bearer $(cat cp/admin.key)" -H 'X-Forwarded-For: 192.0.2.1' \
                "https://$server/api/v1/namespaces/default/configmaps/asked"
        done
        sources() { for n in 1 2 3; do ssh -n 10.0.0.$n cat /var/lib/quiltd/audit/audit.log; done |
            jq -r 'select(.objectRef.name == "asked" and .stage == "ResponseComplete") | .sourceIPs[]'; }
        until [ "$(sources | wc -l)" = 2 ]; do sleep 0.2; done
        [ "$(sources | sort -u)" = 10.0.0.254 ]"#,
    ),
    (
        "a certificate that would end at the proxy is refused",
        "! quiltd kubeconfig --user joe 2> refusal; grep 'add --failover' refusal",
    ),
    (
        "a login token works on a host that reaches only the proxy",
        "quiltd setup token login | ssh 10.0.0.4 'quiltd login --join-file - && quiltd tenant list && kubectl get nodes'",
    ),
    (
        "tokens for replicas have neither the public name nor the system's CAs, even if they are made by that name",
        r#"for purpose in server host; do
            env -u QUILTD_CA quiltd setup token $purpose --address https://api.example.org | cut -d . -f 2 | tr _- /+ |
                jq -Re '@base64d | fromjson | debug | (.is_public | not) and (.addresses | all(test("//10.0.0.")))'
        done"#,
    ),
    (
        "SSL_CERT_FILE takes the place of the system's CAs",
        "unset QUILTD_CA
        SSL_CERT_FILE=public.crt quiltd tenant list --address direct.example.org --no-discovery
        if SSL_CERT_FILE=second.crt quiltd tenant list --address direct.example.org --no-discovery; then exit 1; fi",
    ),
    (
        "half of a renewal raises an alarm, and the whole one is served",
        r#"serves() { curl -sv https://direct.example.org:6443/readyz 2>&1 | grep "subject: CN=$1"; }
        scp second.crt root@10.0.0.1:/etc/quiltd/fullchain.pem
        until { quiltd status || true; } 2>&1 | grep 'replica 1: .* do not match'; do sleep 0.2; done
        serves first
        scp second.key root@10.0.0.1:/etc/quiltd/privkey.pem
        until serves second; do sleep 0.2; done"#,
    ),
    (
        "nginx serves at once after it has counted all replicas as failed",
        r#"ssh -n 10.0.0.5 'nft "add table ip cut; add chain ip cut out { type filter hook output priority 0; }
            add rule ip cut out tcp dport 6443 reject with tcp reset"'
        until ssh -n 10.0.0.5 'test "$(grep -o "temporarily disabled.*https://10.0.0.[123]" /var/log/nginx-error.log |
            grep -o ".$" | sort -u | wc -l)" = 3'; do
            curl -s https://api.example.org/readyz
        done
        ssh -n 10.0.0.5 nft delete table ip cut
        curl -fsS https://api.example.org/readyz"#,
    ),
];

/// Removes the page's timeout, and waits until nginx has ended two idle polls of a node in one way or another.
const IDLE: &str = r#"sed -i /proxy_read_timeout/d /etc/nginx/conf.d/quiltd.conf
    kill "$(cat /run/nginx.pid)"
    while [ -e /run/nginx.pid ]; do sleep 0.1; done
    rm /var/log/nginx-*.log
    nginx &> /dev/null
    ended() { grep -E 'timeout_secs=300[^"]*" (304|504)' /var/log/nginx-access.log | grep -o 'GET [^?]*'; }
    until ended | sort | uniq -d | grep .; do sleep 1; done
    ! grep -E 'timed out|disabled' /var/log/nginx-error.log"#;

async fn follow_page(hosts: &Hosts) -> Result<()> {
    hosts.run(PREPARE).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    hosts.follow_page(PAGE).await
}

pub(crate) async fn add_logs(hosts: &Hosts, result: Result<()>) -> Result<()> {
    match result {
        Ok(()) => Ok(()),
        Err(error) => Err(error.context(hosts.logs(25).await)),
    }
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_page_works() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    let checked = async {
        follow_page(&hosts).await?;
        for (claim, script) in CHECKS {
            hosts.run(script).await.context(claim)?;
        }
        Ok(())
    };
    add_logs(&hosts, checked.await).await
}

#[tokio::test]
#[ignore = "takes minutes; needs root, nodes"]
async fn idle_agents_survive_the_timeout_of_nginx() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    let checked = async {
        follow_page(&hosts).await?;
        hosts.run_on(5, IDLE).await.map(drop)
    };
    add_logs(&hosts, checked.await).await
}

/// A `serving.crt` like that of a public CA is served only for its name. The clients and the agent of this test connect
/// to an address and know only the control plane's CA, as Pods do.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_serving_certificate_only_for_servers_leaves_nodes_their_ca() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let kubectl = Kubectl::new(&cluster)?;
    kubectl.run(&["run", "p", "--image=none", "--command", "--", "/bin/sh", "-c", "echo hello; sleep 1000"]).await?;

    let mut params = CertificateParams::new(["api.example.org".to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, "public");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = generate_key()?;

    cluster.kill(1).await?;
    let tls = cluster.replica(1)?.data_dir.join("tls");
    fs::write(tls.join("serving.crt"), params.self_signed(&key)?.pem())?;
    fs::write(tls.join("serving.key"), key.serialize_pem())?;
    cluster.recover(&[1]).await?;

    until("the log", || async {
        let log = kubectl.run(&["logs", "p"]).await?;
        ensure!(log.trim() == "hello", "{log}");
        Ok(())
    })
    .await?;
    let listed = Cli::of(&cluster, 1)?.run("operator certs list").await?;
    ensure!(listed.contains("sni api.example.org"), "{listed}");

    cluster.passed();
    Ok(())
}
