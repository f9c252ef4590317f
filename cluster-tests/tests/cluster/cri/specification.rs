//! Checks a user's first requests, sent with curl: a Pod of nginx, a Deployment, a load balancer, a rolling update and
//! a log. Meanwhile two clients keep requesting nginx's page, and no request may fail. One client is a Pod, which uses
//! the Service's name. The other is a host that is not a node, which uses the load balancer's addresses.

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const WELCOME: &str = "Welcome to nginx on ";
const ROLLOUT: &str = "kubectl rollout status deployment nginx-deployment --timeout=3m";

/// The host and the log file of each client.
const CLIENTS: [(u8, &str); 2] = [(2, "/var/log/client/requests.log"), (3, "/var/log/requests.log")];

/// Returns a client's script. It waits until all addresses answer, and then prints a line for each request to them.
fn client_script(addresses: &str) -> String {
    format!(
        "for to in {addresses}; do until curl -fs -m 1 $to; do sleep 0.2; done; done
        while :; do for to in {addresses}; do curl -fsS -m 30 $to 2>&1 || true; sleep 0.1; done; done"
    )
}

async fn send(hosts: &Hosts, method: &str, path: &str, body: &Value) -> Result<String> {
    let media = if method == "PATCH" { "strategic-merge-patch+json" } else { "json" };
    let body = if body.is_null() { String::new() } else { format!("-d '{body}'") };
    let script = format!(
        r#"curl -sS --fail-with-body --cacert cp/ca.crt -H "Authorization: Bearer $(< cp/admin.key)" \
            -X {method} -H 'Content-Type: application/{media}' {body} 'https://10.0.0.1:6443{path}'"#
    );
    hosts.run(&script).await
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    create_objects(hosts).await.context("the first requests")?;
    start_clients(hosts).await?;

    println!("a rolling update, during which the leader dies");
    let update = json!({"spec": {"template": {"spec": {"containers": [{"name": "nginx", "image": "nginx:1.22"}]}}}});
    let leader: u8 = hosts.run("quiltd status -o jsonpath={.leader}").await?.trim().parse()?;
    send(hosts, "PATCH", &format!("{DEPLOYMENTS}/nginx-deployment"), &update).await?;
    hosts.run_on(leader, "systemctl kill --signal=KILL quiltd").await?;

    let context = format!("--context replica-{}", leader % 3 + 1);
    // The wait reads JSON, because kubectl's table no longer shows a deleted Pod as Terminating once its containers
    // have ended.
    let version = format!(
        "{ROLLOUT} {context} > /dev/null
        while [[ $(kubectl {context} get pods -o json) = *deletionTimestamp* ]]; do sleep 0.2; done
        for pod in $(kubectl {context} get pods -l pod-template-hash -o name); do
            kubectl {context} exec $pod -- sh -c 'echo $NGINX_VERSION'
        done"
    );
    let version = hosts.run(&version).await?;
    ensure!(version == "1.22\n".repeat(3), "the Deployment runs {version}");

    let api = "curl -fsS --retry 5 --retry-all-errors --cacert /var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
    hosts.run(&format!("kubectl {context} exec client -- {api} https://kubernetes.default.svc/readyz")).await?;

    hosts.run_on(leader, "systemctl restart quiltd").await?;
    hosts.run("quiltd status --wait --timeout 2m").await?;
    await_answers(hosts).await?;

    println!("the whole control plane is down, and an agent restarts meanwhile");
    for n in 1..=3 {
        hosts.run_on(n, "systemctl kill --signal=KILL quiltd").await?;
    }
    await_answers(hosts).await?;

    hosts.run_on(2, "systemctl kill --signal=KILL quiltd-agent; systemctl restart quiltd-agent").await?;
    for answers in await_answers(hosts).await? {
        // The Deployment has had three Pods of each version, and there is the single Pod `nginx-pod`.
        let pods: std::collections::BTreeSet<&String> = answers.iter().collect();
        ensure!(pods.len() > 4, "a client has reached only {pods:?}");
        println!("all {} requests were answered", answers.len());
    }
    Ok(())
}

async fn create_objects(hosts: &Hosts) -> Result<()> {
    let labels = json!({"app": "nginx"});
    let mut container = json!({"name": "nginx", "image": "nginx:1.21", "ports": [{"containerPort": 80}]});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "nginx-deployment"},
        "spec": {"replicas": 3, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}});
    container["resources"] =
        json!({"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"cpu": "200m", "memory": "256Mi"}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "nginx-pod", "labels": labels},
        "spec": {"containers": [container]}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "nginx-service"},
        "spec": {"type": "LoadBalancer", "selector": labels,
            "ports": [{"port": 80, "targetPort": 8080, "protocol": "TCP"}]}});

    for (path, body) in [(PODS, pod), (DEPLOYMENTS, deployment), ("/api/v1/namespaces/default/services", service)] {
        send(hosts, "POST", path, &body).await?;
    }
    hosts.run(&format!("kubectl wait --for=condition=Ready pod/nginx-pod --timeout=3m; {ROLLOUT}")).await?;

    let log = format!("{PODS}/nginx-pod/log?container=nginx&tailLines=100");
    cluster_tests::wait::until("the log of nginx", || async {
        let log = send(hosts, "GET", &log, &Value::Null).await?;
        ensure!(log.contains("start worker process"), "it is {log:?}");
        Ok(())
    })
    .await
}

async fn start_clients(hosts: &Hosts) -> Result<()> {
    let script = format!("exec >> /log/requests.log; {}", client_script("nginx-service"));
    let main = json!({"name": "main", "image": "nginx:1.21", "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "log", "mountPath": "/log"}]});
    let log = json!({"name": "log", "hostPath": {"path": "/var/log/client", "type": "DirectoryOrCreate"}});
    let spec = json!({"nodeName": "host-2", "containers": [main], "volumes": [log]});
    send(hosts, "POST", PODS, &json!({"metadata": {"name": "client"}, "spec": spec})).await?;

    let addresses =
        "kubectl wait --for=jsonpath='{.status.loadBalancer.ingress[1].ip}' service/nginx-service > /dev/null
        kubectl get service nginx-service -o jsonpath='{.status.loadBalancer.ingress[*].ip}'";
    let addresses = hosts.run(addresses).await?;
    ensure!(addresses == "10.0.0.1 10.0.0.2", "the load balancer has the addresses {addresses:?}");
    hosts.run_on(3, &format!("({}) >> /var/log/requests.log 2>&1 &", client_script(&addresses))).await?;
    await_answers(hosts).await.map(drop)
}

/// Waits until each client got ten more answers, and fails if a request has failed so far. Returns the Pods that
/// answered.
async fn await_answers(hosts: &Hosts) -> Result<Vec<Vec<String>>> {
    let mut all = Vec::new();
    for (n, file) in CLIENTS {
        let script = format!(
            "until [ -e {file} ]; do sleep 0.1; done; wanted=$(($(wc -l < {file}) + 10))
            until [ $(wc -l < {file}) -ge $wanted ]; do sleep 0.1; done; head -n $wanted {file}"
        );
        let log = hosts.run_on(n, &script).await?;

        let pod = |line: &str| line.strip_prefix(WELCOME).map(str::to_owned);
        let pods = log.lines().map(|line| pod(line).with_context(|| format!("a request from host-{n} failed: {line}")));
        all.push(pods.collect::<Result<_>>()?);
    }
    Ok(all)
}
