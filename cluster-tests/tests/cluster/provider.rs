//! Tests the page of a provider with two customers on three sites, whose nodes are behind NAT and have the same private
//! addresses. The replicas are behind Debian's nginx, and reach the nodes only through their tunnels.

use anyhow::{Context, Result};
use cluster_tests::hosts::Hosts;

use crate::public_name;

pub(crate) const PAGE: &str = "docs/operate/provider.md";

/// Builds the sites of the page. No site can connect to a replica, and the office cannot even resolve the name of nginx.
const SITES: &str = r#"for n in 6 7 8; do
        ssh 10.0.0.$n 'mkdir -p /etc/ssl/certs /etc/quiltd/agent.d; cat > /etc/ssl/certs/ca-certificates.crt
            echo "mirrors: {docker.io: {endpoint: [\"http://10.0.0.254:5000\"]}}" > /etc/quiltd/registries.yaml
            echo "registries-file: /etc/quiltd/registries.yaml" > /etc/quiltd/agent.d/registries.yaml' < public.crt
    done
    for n in 6 7; do ssh -n 10.0.0.$n 'echo 10.0.0.5 api.example.org >> /etc/hosts'; done

    site add shop 10.0.0.101 6
    site add depot 10.0.0.102 7
    site add office 10.0.0.103 8
    ssh -n 10.0.0.7 'ip -4 address flush dev eth0; ip address add 192.168.1.200/24 dev eth0
        ip route add default via 192.168.1.1'
    site run depot nft add rule ip router prerouting iifname wan udp dport 51820 dnat to 192.168.1.200
    for site in shop depot; do site run $site nft add rule ip router forward ip daddr 10.0.0.1-10.0.0.3 drop; done
    site run office nft add rule ip router forward iifname lan ip daddr != 10.0.0.254 drop

    printf 'Port 3128\nListen 192.168.1.1\nConnectPort 443\nLogFile "/var/log/tinyproxy.log"\n' > tinyproxy.conf
    site run office tinyproxy -c tinyproxy.conf
    for pair in shop:acme office:globex; do
        mkdir "${pair#*:}"
        echo "the intranet of ${pair#*:}" > "${pair#*:}/index.html"
        site run "${pair%:*}" busybox httpd -p 192.168.1.1:8088 -h "${pair#*:}"
    done"#;

/// Gives each customer a Pod `backend` with a webhook and an aggregated API, whose answers name the customer.
const BACKENDS: &str = r#"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -config /dev/null \
        -subj /CN=backend -CA public.crt -CAkey public.key -addext subjectAltName=DNS:backend.default.svc \
        -keyout tls.key -out tls.crt
    for pair in acme:host-6 globex:host-8; do
        sed "s/CUSTOMER/${pair%:*}/" > nginx.conf <<'END'
user root;
events {}
http {
    access_log off;
    default_type application/json;
    map $request_body $uid { '~"uid":"([^"]+)","(kind|userInfo)"' $1; }
    server {
        listen 443 ssl;
        ssl_certificate /backend/tls.crt;
        ssl_certificate_key /backend/tls.key;
        location /review { proxy_pass http://127.0.0.1; proxy_set_header Uid $uid; }
        location /apis {
            return 200 '{"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "demo.example.org/v1",
                "resources": [], "owner": "CUSTOMER"}';
        }
    }
    server {
        location /review {
            return 200 '{"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1",
                "response": {"uid": "$http_uid", "allowed": true, "warnings": ["reviewed by CUSTOMER"]}}';
        }
        location /owner { return 200 "CUSTOMER\n"; }
    }
}
END
        "${pair%:*}" create secret generic backend --from-file nginx.conf --from-file tls.crt --from-file tls.key
        "${pair%:*}" apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: backend, labels: {app: backend}}
spec:
  nodeName: ${pair#*:}
  containers:
  - name: main
    image: nginx:1.22
    command: [sh, -c, "echo ${pair%:*} | tee /tmp/owner; exec nginx -c /backend/nginx.conf -g 'daemon off;'"]
    readinessProbe: {tcpSocket: {port: 443}, periodSeconds: 1}
    volumeMounts: [{name: backend, mountPath: /backend}]
  volumes: [{name: backend, secret: {secretName: backend}}]
---
apiVersion: v1
kind: Service
metadata: {name: backend}
spec: {selector: {app: backend}, ports: [{port: 443}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: backend}
webhooks:
- name: backend.example.org
  clientConfig: {service: {namespace: default, name: backend, path: /review}, caBundle: $(base64 -w 0 public.crt)}
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]
  sideEffects: None
  admissionReviewVersions: [v1]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.demo.example.org}
spec: {group: demo.example.org, version: v1, groupPriorityMinimum: 100, versionPriority: 1,
  service: {namespace: default, name: backend}, caBundle: $(base64 -w 0 public.crt)}
END
    done
    for customer in acme globex; do $customer wait --for=condition=Available apiservice/v1.demo.example.org --timeout=2m; done"#;

/// Uses everything that needs the tunnel once, for both customers, through each replica and through nginx.
const EVERY_WAY: &str = r#"for pair in acme:host-6 globex:host-8; do
        customer=${pair%:*}
        for server in 10.0.0.{1,2,3}:6443 api.example.org; do
            echo "$customer through $server"
            sed "s|api.example.org[:0-9]*|$server|" $customer.kubeconfig > one.kubeconfig
            cat public.crt cp/ca.crt > both.crt
            use=(kubectl --kubeconfig one.kubeconfig --certificate-authority both.crt)

            "${use[@]}" logs backend | grep -x $customer
            "${use[@]}" exec backend -- cat /tmp/owner | grep -x $customer
            "${use[@]}" get --raw /api/v1/namespaces/default/pods/backend:80/proxy/owner | grep -x $customer
            "${use[@]}" get --raw /api/v1/namespaces/default/services/intranet:80/proxy/ | grep "of $customer"
            "${use[@]}" get --raw "/api/v1/nodes/${pair#*:}/proxy/metrics/resource" | grep node_memory_working_set_bytes
            "${use[@]}" get --raw /apis/demo.example.org/v1 | grep "\"$customer\""
            "${use[@]}" create secret generic new --dry-run=server 2>&1 | grep "reviewed by $customer"

            exec {forwarded}< <(exec "${use[@]}" port-forward backend :80)
            read -r _ _ address _ <&$forwarded
            curl -fsS "http://$address/owner" | grep -x $customer
            kill $!
        done
        until $customer top pod backend; do sleep 0.2; done
    done"#;

/// Kills each replica in turn, and so that of each tunnel. No command is repeated.
const KILLS: &str = r"for n in 1 2 3; do
        ssh -n 10.0.0.$n 'pkill -KILL -x quiltd; systemctl stop quiltd'
        for customer in acme globex; do $customer exec backend -- cat /tmp/owner | grep -x $customer; done
        ssh -n 10.0.0.$n systemctl start quiltd
        quiltd status --wait
    done
    for customer in acme globex; do
        $customer get pods -o json | jq -e '[.items[].status.containerStatuses[].restartCount] | max == 0'
    done";

/// Makes nginx drop the upgrade of tunnels, as a proxy without WebSockets does, and then repairs it.
const NO_WEBSOCKETS: &str = r#"restart() {
        ssh -n 10.0.0.5 "$1"'; pkill -x nginx; while pgrep -x nginx; do sleep 0.1; done; nginx &> /dev/null'
    }
    restart 'sed -i.whole "/proxy_set_header Upgrade/d" /etc/nginx/conf.d/quiltd.conf'
    acme wait --for=condition=TunnelUnavailable node/host-6 --timeout=2m
    if acme logs backend 2> refusal; then exit 1; fi
    grep 'pass on the headers Connection and Upgrade' refusal

    restart 'mv /etc/nginx/conf.d/quiltd.conf{.whole,}'
    while acme get node host-6 -o json | grep TunnelUnavailable; do sleep 0.2; done
    acme logs backend"#;

/// Copies a file in both directions over a line of 4 Mbit/s, which takes 24 s each. The agent sends a heartbeat 10 s after
/// the answer to the last one, and nginx logs each with its second.
const SLOW_COPY: &str = r#"for link in wan lan; do
        site run shop tc qdisc add dev $link root tbf rate 4mbit burst 16kb latency 200ms
    done
    head -c 12000000 /dev/urandom > large
    ssh -n 10.0.0.5 ': > /var/log/nginx-access.log'
    acme cp large backend:/tmp/large
    acme cp backend:/tmp/large copy
    cmp large copy

    ssh -n 10.0.0.5 cat /var/log/nginx-access.log | grep '^10.0.0.101 .*/heartbeat' | tee heartbeats
    jq -Rse '[splits("\n") | capture("\\[(?<at>\\S+) .* 200 ").at | strptime("%d/%b/%Y:%T") | mktime]
        | length >= 4 and ([.[1:], .[:-1]] | transpose | all(.[0] - .[1] <= 11))' heartbeats"#;

/// Follows the page, and then runs each script with what it shows.
async fn follow_page_and_check(checks: &[(&str, &str)]) -> Result<()> {
    let hosts = Hosts::start(8).await?;
    let checked = async {
        hosts.run(public_name::PREPARE).await?;
        hosts.follow_page("docs/start/provisioning.md").await?;
        hosts.follow_page(&format!("{}#..nodes", public_name::PAGE)).await?;
        hosts.run(SITES).await?;
        hosts.follow_page(PAGE).await?;

        hosts.run(BACKENDS).await?;
        for &(claim, script) in checks {
            hosts.run(script).await.context(claim.to_owned())?;
        }
        Ok(())
    };
    public_name::add_logs(&hosts, checked.await).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_page_works() -> Result<()> {
    follow_page_and_check(&[
        ("each customer reaches its own Pods through every replica", EVERY_WAY),
        ("exec works at once after the loss of a replica", KILLS),
    ])
    .await
}

#[tokio::test]
#[ignore = "takes minutes; needs root, nodes"]
async fn tunnels_survive_bad_proxies_and_slow_lines() -> Result<()> {
    follow_page_and_check(&[
        ("a node says that it has no tunnel", NO_WEBSOCKETS),
        ("a large copy holds up no heartbeat", SLOW_COPY),
    ])
    .await
}
