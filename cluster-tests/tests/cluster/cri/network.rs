//! Checks the traffic between real Pods, through Services and under network policies. `host-1` forces VXLAN and has an
//! egress limit; `host-2` has neither.

use anyhow::{Context, Result};
use cluster_tests::hosts::Hosts;
use serde_json::{Value, json};

/// Shell functions for all scripts. `answer COMMAND…` prints the name of the Pod that answers, `refused` or `dropped`.
/// `expect TEXT COMMAND…` waits until the command prints the text.
const FUNCTIONS: &str = r#"
    kubectl() { command kubectl --namespace network "$@"; }
    get() { kubectl get "$1" -o "jsonpath={$2}"; }
    node_port() { get "service/$1" '.spec.ports[0].nodePort'; }
    answer() { "$@" -s --connect-timeout ${connect_timeout:-1} 2> /dev/null | sed 's/.* //' || case $? in 7) echo refused;; 28) echo dropped;; esac; }
    outside() { answer curl "$@"; }
    from() { answer kubectl exec "$1" -- curl "${@:2}"; }
    # Opens 30 connections to the address in the last argument, and prints the names of the Pods that answer.
    spread() { "${@:1:$#-1}" -H Connection:close "${!#}/[1-30]" | sort -u | xargs; }
    expect() {
        local found
        for _ in {1..100}; do found=$("${@:2}") && [ "$found" = "$1" ] && return; sleep 0.2; done
        echo "${*:2}: expected '$1', found '$found'" >&2; return 1
    }
    client_of() { kubectl logs "$1" -c main | grep -F "GET /$2 " | cut -d ' ' -f 1 | sort -u; }
"#;

/// Restarts an agent with VXLAN and an egress limit. The new settings have to apply to Pods that already run.
const RESTART: &str = "sed -i 's/--runtime cri/& --force-vxlan --egress-limit-mbit 1000/' \
    /etc/systemd/system/quiltd-agent.service; systemctl restart quiltd-agent";

/// Sends a packet that is too large for the path to the Pod `two`, so that the kernel caches a route to that Pod with
/// the learnt MTU. The restarted agent must not mistake that route for a conflict with the Pods' address range.
const LEARN_MTU: &str = "busybox ping -c 2 -i 0.1 -W 1 -s 1470 $two || true; ip route show cache | grep -F $two";

/// Statements about the network, each with the script that checks it. `$one` and `$two` are the addresses of the Pods
/// with these names.
const STEPS: [(&str, &str); 9] = [
    (
        "Pods reach each other with their own addresses, one way by VXLAN",
        r#"link_to() { ssh -n root@10.0.0.$1 "ip route get $2" | grep -o 'dev [^ ]*'; }
        expect 'dev quiltvx' link_to 1 $two; expect 'dev eth0' link_to 2 $one
        expect two from one $two/direct; expect $one client_of two direct
        expect one from two $one/direct; expect $two client_of one direct
        limited() {
            from one $two > /dev/null
            ssh -n root@10.0.0.1 'tc -s qdisc show dev quiltout' | xargs | grep -c 'tbf .* rate 1Gbit .* Sent [1-9][0-9]\{3\}'
        }
        expect 1 limited"#,
    ),
    (
        "a Service spreads connections, also back to the client",
        r#"expect 'one two' spread from one both
        expect 'one two' spread outside 10.0.0.1:$(node_port both)
        expect 'one two' spread answer ssh -n root@10.0.0.2 curl 127.0.0.1:$(node_port both)"#,
    ),
    ("a Service without endpoints refuses", "expect refused from one empty"),
    (
        "a client keeps its endpoint",
        "answers() { from client sticky | grep -cxE 'one|two'; }
        expect 1 answers; connect_timeout=30; [[ $(spread from client sticky) =~ ^(one|two)$ ]]",
    ),
    (
        "the traffic policy Local keeps the client's address",
        r#"expect two outside 10.0.0.2:8089/local; expect 10.0.0.254 client_of two local
        expect dropped outside 10.0.0.1:$(node_port local)
        health() { curl -s -o /dev/null -w '%{http_code}' $1:$(get service/local .spec.healthCheckNodePort)/healthz; }
        expect 503 health 10.0.0.1; expect 200 health 10.0.0.2"#,
    ),
    (
        "a load balancer answers only on the nodes of its pool, and another pool has the same port",
        r#"kubectl expose pod one --name pooled --type LoadBalancer --port 8090 --target-port 80
        expect one outside 10.0.0.1:8090
        kubectl label service pooled svccontroller.k3s.cattle.io/lbpool=inside
        kubectl label node host-2 svccontroller.k3s.cattle.io/{enablelb=true,lbpool=inside}
        kubectl label node host-1 svccontroller.k3s.cattle.io/enablelb=true
        expect refused outside 10.0.0.1:8090; expect one outside 10.0.0.2:8090
        kubectl label node host-1 svccontroller.k3s.cattle.io/lbpool=outside
        kubectl expose pod two --name other --type LoadBalancer --port 8090 --target-port 80 \
            --labels svccontroller.k3s.cattle.io/lbpool=outside
        expect two outside 10.0.0.1:8090; expect one outside 10.0.0.2:8090"#,
    ),
    ("a host port leads to its Pod", "expect one outside 10.0.0.1:8088; expect refused outside 10.0.0.2:8088"),
    (
        "a UDP flow moves to the new endpoint",
        r#"exec 3<> /dev/udp/10.0.0.1/$(node_port udp)
        # Sends a DNS query on the open UDP socket. Prints IN who if the Pod in the argument has logged such a query.
        reaches() { printf '\0\1\1\0\0\1\0\0\0\0\0\0\3who\0\0\1\0\1' >&3; kubectl logs $1 -c dns | grep -o 'IN who' | uniq; }
        expect 'IN who' reaches one; timeout 20 head -c 1 <&3 > /dev/null
        kubectl patch service udp -p '{"spec": {"selector": {"name": "two"}}}'
        expect 'IN who' reaches two"#,
    ),
    (
        "policies deny and allow",
        r#"policy() {
            kubectl apply -f - <<< "---
            {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $1}, spec: $2}"
        }
        policy in '{podSelector: {matchLabels: {name: one}}, ingress: [{from: [{podSelector: {matchLabels: {name: two}}}]}]}'
        expect dropped from client $one; expect one from two $one; expect dropped outside 10.0.0.1:8088
        expect one answer ssh -n root@10.0.0.1 curl $one
        policy out '{podSelector: {matchLabels: {name: client}}, policyTypes: [Egress], egress: [
            {to: [{podSelector: {matchLabels: {name: two}}}], ports: [{port: 80}]}, {ports: [{port: 53, protocol: UDP}]}]}'
        expect dropped from client $two:8080; expect two from client local:8089; expect dropped from client 10.0.0.1:6443"#,
    ),
];

/// Builds a Pod with nginx. With `dns_image` it is a server, and also runs CoreDNS, which logs each query.
fn pod(name: &str, node: &str, ports: &Value, dns_image: Option<&str>) -> Value {
    let mut containers = vec![json!({"name": "main", "image": "nginx:1.21", "ports": ports})];
    if let Some(image) = dns_image {
        containers.push(json!({"name": "dns", "image": image}));
    }

    let labels = json!({"name": name, "role": if dns_image.is_some() { "server" } else { "client" }});
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels},
        "spec": {"nodeName": node, "containers": containers},
    })
}

/// Builds a Service. It has TCP port 80, unless `spec` has other ports.
fn service(name: &str, mut spec: Value) -> Value {
    if spec["ports"].is_null() {
        spec["ports"] = json!([{"port": 80}]);
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    let dns_image = hosts.run("coredns -version | sed -n 's,^CoreDNS-,coredns/coredns:,p'").await?;
    let dns_image = Some(dns_image.trim());

    let servers = json!({"role": "server"});
    let local = json!({
        "type": "LoadBalancer", "externalTrafficPolicy": "Local", "selector": {"name": "two"},
        "ports": [{"port": 8089, "targetPort": 80}],
    });
    let items = [
        service("both", json!({"type": "NodePort", "selector": servers})),
        service("empty", json!({"selector": {"name": "nobody"}})),
        service("sticky", json!({"sessionAffinity": "ClientIP", "selector": servers})),
        service("local", local),
        service(
            "udp",
            json!({"type": "NodePort", "selector": {"name": "one"}, "ports": [{"port": 53, "protocol": "UDP"}]}),
        ),
        pod("one", "host-1", &json!([{"containerPort": 80, "hostPort": 8088}]), dns_image),
        pod("two", "host-2", &json!([]), dns_image),
        pod("client", "host-1", &json!([]), None),
    ];

    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    let create = format!(
        "{FUNCTIONS} kubectl create namespace network >&2; kubectl create -f - >&2 <<'END'\n{list}\nEND
        kubectl wait --for=condition=Ready pod --all --timeout=120s >&2
        echo one=$(get pod/one .status.podIP) two=$(get pod/two .status.podIP)"
    );
    let addresses = hosts.run(&create).await?;

    hosts.run_on(1, &format!("{addresses}{LEARN_MTU}")).await?;
    hosts.run_on(1, RESTART).await?;

    for (claim, script) in STEPS {
        hosts.run(&format!("{FUNCTIONS}{addresses}{script}")).await.context(claim)?;
    }
    Ok(())
}
