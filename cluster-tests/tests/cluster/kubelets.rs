//! Tests that upstream's kubelet, kube-proxy and CoreDNS keep serving nginx in real containers while replicas fail. The
//! manual's commands set up the simulated hosts: replicas on hosts 1 to 3, kubelets on 4 and 5, and an agent on 6.
#![expect(clippy::print_stdout, reason = "a run shows its progress, and the logs if it fails")]

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{items, text};
use cluster_tests::hosts::Hosts;
use cluster_tests::wait::until;
use serde_json::{Value, json};

const PAGES: [&str; 2] = ["docs/start/provisioning.md", "docs/start/kubelets.md"];

const REPLICAS: [u8; 3] = [1, 2, 3];
const KUBELETS: [u8; 2] = [4, 5];
const AGENT: u8 = 6;

/// How nginx's page begins. The name of its Pod follows.
const WELCOME: &str = "Welcome to nginx on ";

/// A client's script. It waits until the Service answers, and then prints a line for each request.
const CLIENT: &str = "until curl -fs -m 1 http://nginx-service; do sleep 0.2; done
    while :; do curl -fsS -m 30 http://nginx-service || echo \"failed with $?\"; sleep 0.2; done";

/// A fault, with the commands that begin and end it on the host of a replica.
struct Fault {
    name: &'static str,
    begin: &'static str,
    end: &'static str,
}

const KILLED: Fault =
    Fault { name: "killed", begin: "systemctl kill --signal=KILL quiltd", end: "systemctl restart quiltd" };

const HUNG: Fault =
    Fault { name: "hung", begin: "systemctl kill --signal=STOP quiltd", end: "systemctl kill --signal=CONT quiltd" };

/// Cuts a replica off from the other replicas. Its clients still reach it, so it has to refuse them.
const CUT_OFF: Fault = Fault {
    name: "cut off from the other replicas",
    begin: "nft 'add table cut; add chain cut in { type filter hook input priority 0; };
        add rule cut in tcp dport 7443 drop; add rule cut in tcp sport 7443 drop'",
    end: "nft delete table cut",
};

const UNPLUGGED: Fault = Fault {
    name: "cut off from all hosts",
    begin: "nft 'add table cut; add chain cut in { type filter hook input priority 0; policy drop; };
        add chain cut out { type filter hook postrouting priority 0; policy drop; }'",
    end: "nft delete table cut",
};

/// The faults of a run, and three minimum durations: of each fault (`fault`), of the stop of all replicas
/// (`full_stop`), and of the wait after they are back (`afterwards`).
struct Plan {
    faults: &'static [Fault],
    fault: Duration,
    full_stop: Duration,
    afterwards: Duration,
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn nginx_is_served_while_replicas_fail() -> Result<()> {
    let faults = &[KILLED, HUNG, CUT_OFF];
    let full_stop = Duration::from_secs(10);
    run(&Plan { faults, fault: Duration::ZERO, full_stop, afterwards: Duration::ZERO }).await
}

/// Each of the plan's durations is longer than the time after which a node is marked as not ready when its kubelet is
/// silent.
#[tokio::test]
#[ignore = "takes a quarter of an hour; needs root, nodes"]
async fn nginx_is_served_through_long_outages() -> Result<()> {
    let faults = &[KILLED, HUNG, CUT_OFF, UNPLUGGED];
    let minute = Duration::from_secs(60);
    run(&Plan { faults, fault: minute, full_stop: 2 * minute, afterwards: minute }).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn hosts_leave_nothing_behind() -> Result<()> {
    let hosts = Hosts::start(1).await?;
    hosts.run_on(1, "systemctl start containerd; test ! -w /proc/sys/vm/swappiness").await?;

    let cgroups = std::fs::read_to_string(format!("/proc/{}/cgroup", hosts.pid()))?;
    let name = cgroups.split('/').rfind(|name| name.starts_with("quiltd-admin-")).context("a cgroup of its own")?;
    let find = || std::process::Command::new("find").args(["/sys/fs/cgroup", "-name", name]).output();
    ensure!(!find()?.stdout.is_empty(), "{name} is not found");

    // Dropping `hosts` has the same effect on them as killing the test. A cgroup can be removed only after its last
    // process has ended, so the absence of their cgroup shows that no process is left.
    drop(hosts);
    ensure!(find()?.stdout.is_empty(), "{name} is left");
    Ok(())
}

async fn run(plan: &Plan) -> Result<()> {
    let hosts = Hosts::start(AGENT).await?;
    let mut run = Run { hosts: &hosts, started: Instant::now(), probes: 0 };
    let result = run.all(plan).await;
    if result.is_err() {
        println!("{}", hosts.logs(40).await);
    }
    result
}

/// One run of the test on its hosts.
struct Run<'a> {
    hosts: &'a Hosts,
    started: Instant,
    /// The number of calls of `probe` so far, which gives the objects of each call a unique name.
    probes: u32,
}

impl Run<'_> {
    async fn all(&mut self, plan: &Plan) -> Result<()> {
        self.set_up().await?;
        let containers = self.containers().await?;

        for n in KUBELETS {
            self.check_access(n).await.with_context(|| format!("access to host-{n}"))?;
        }

        for fault in plan.faults {
            for n in REPLICAS {
                let state = format!("replica {n} is {}", fault.name);
                self.report(&state);
                self.fail_replica(n, fault, plan.fault).await.context(state)?;
            }
        }

        self.report("all replicas are stopped");
        self.stop_all(plan).await.context("all replicas are stopped")?;
        self.check_usage().await?;

        let now = self.containers().await?;
        ensure!(now == containers, "Pods or containers have changed from {containers:#?} to {now:#?}");

        for n in KUBELETS {
            self.hosts.run_on(n, "systemctl is-active quiltd-proxy containerd kubelet kube-proxy").await?;
            let answers = self.answers(n).await?;
            let pods: BTreeSet<&String> = answers.iter().collect();
            ensure!(pods.len() == 3, "the client on host-{n} did not reach all Pods of nginx: {pods:?}");
            self.report(&format!("all {} requests from host-{n} were answered", answers.len()));
        }
        Ok(())
    }

    fn report(&self, state: &str) {
        println!("{:6.1} s  {state}", self.started.elapsed().as_secs_f64());
    }

    /// Follows the manual, and adds Pods without a controller: a client on each kubelet, and an idle Pod on the agent.
    async fn set_up(&self) -> Result<()> {
        for name in PAGES {
            self.report(name);
            self.hosts.follow_page(name).await?;
        }

        self.report("clients start");
        let mut pods = KUBELETS.map(|n| pod("client", n, CLIENT)).to_vec();
        pods.push(pod("client", AGENT, "exec sleep infinity"));
        self.apply(&pods).await?;
        self.hosts.run("kubectl wait --for=condition=Ready pods --all --timeout=3m").await?;
        self.await_answers().await
    }

    /// Checks that logs, commands and forwarded ports reach a kubelet's Pod, and that the Pod reaches the API.
    async fn check_access(&self, n: u8) -> Result<()> {
        self.report(&format!("access to host-{n}"));
        let hosts = self.hosts;
        let log = hosts.run(&format!("kubectl logs client-{n} --tail 1")).await?;
        ensure!(log.starts_with(WELCOME), "the log is {log:?}");

        let count = format!("head -c 1000000 /dev/zero | kubectl exec -v 6 -i client-{n} -- wc -c 2>&1");
        let count = hosts.run(&count).await?;
        ensure!(count.lines().any(|line| line == "1000000"), "wc did not count all: {count}");
        ensure!(!count.contains("POST"), "kubectl fell back from WebSocket to SPDY: {count}");

        let script = format!(
            r#"kubectl exec client-{n} -- sh -c 'cd /var/run/secrets/kubernetes.io/serviceaccount
            curl -fsS --cacert ca.crt -H "Authorization: Bearer $(cat token)" \
                --json "{{\"apiVersion\": \"authentication.k8s.io/v1\", \"kind\": \"SelfSubjectReview\"}}" \
                https://$KUBERNETES_SERVICE_HOST/apis/authentication.k8s.io/v1/selfsubjectreviews'"#
        );
        for script in [script.replace("$KUBERNETES_SERVICE_HOST", "kubernetes.default.svc"), script] {
            let user = &hosts.json(&script).await?["status"]["userInfo"];
            ensure!(user["username"] == "system:serviceaccount:default:default", "the Pod is {user}");
        }

        let list = format!("kubectl get pods -l app=nginx --field-selector spec.nodeName=host-{n} -o json");
        let name = text(&hosts.json(&list).await?["items"][0]["metadata"]["name"]);
        ensure!(!name.is_empty(), "no Pod of nginx runs there");
        let script = format!(
            "exec 3< <(exec kubectl port-forward {name} 800{n}:80); read -r _ <&3; curl -fsS 127.0.0.1:800{n}; kill $!"
        );
        let page = hosts.run(&script).await?;
        ensure!(page.trim() == format!("{WELCOME}{name}"), "the forwarded port answers {page:?}");
        Ok(())
    }

    /// Checks that `kubectl top` shows the memory of all nodes, and of all Pods of nginx.
    async fn check_usage(&self) -> Result<()> {
        self.report("kubectl top");
        let shown = until("the usage of three nodes and three Pods", || async {
            let usage = self.hosts.run("sleep 1; kubectl top node; kubectl top pod -l app=nginx").await?;
            let has_memory = |line: &&str| line.split_whitespace().any(|word| word.ends_with("Mi") && word != "0Mi");
            ensure!(usage.lines().filter(has_memory).count() == 6, "it shows {usage}");
            Ok(())
        });
        shown.await
    }

    async fn fail_replica(&mut self, n: u8, fault: &Fault, duration: Duration) -> Result<()> {
        self.hosts.run_on(n, fault.begin).await?;
        let end = tokio::time::Instant::now() + duration;
        self.probe().await?;

        // This waits until the fault has taken effect.
        self.hosts
            .run(&format!("while curl -fs -m 1 --cacert cp/ca.crt https://10.0.0.{n}:6443/readyz; do sleep 0.2; done"))
            .await?;
        tokio::time::sleep_until(end).await;
        self.await_answers().await?;

        self.hosts.run_on(n, fault.end).await?;
        self.await_replicas().await
    }

    async fn stop_all(&mut self, plan: &Plan) -> Result<()> {
        for n in REPLICAS {
            self.hosts.run_on(n, "systemctl stop quiltd").await?;
        }
        tokio::time::sleep(plan.full_stop).await;
        self.await_answers().await?;

        // Two replicas are a majority.
        for n in [2, 3] {
            self.hosts.run_on(n, "systemctl start quiltd").await?;
        }
        self.report("two replicas are back");
        self.await_ready(&[2, 3]).await?;
        self.probe().await?;

        self.hosts.run_on(1, "systemctl start quiltd").await?;
        self.await_replicas().await?;
        tokio::time::sleep(plan.afterwards).await;
        self.hosts.run("kubectl wait --for=condition=Ready nodes --all --timeout=2m").await?;
        self.await_answers().await
    }

    async fn await_ready(&self, replicas: &[u8]) -> Result<()> {
        for n in replicas {
            let script =
                format!("until curl -fs -m 5 --cacert cp/ca.crt https://10.0.0.{n}:6443/readyz; do sleep 0.2; done");
            self.hosts.run(&script).await?;
        }
        Ok(())
    }

    async fn await_replicas(&self) -> Result<()> {
        self.await_ready(&REPLICAS).await?;
        self.hosts.run("quiltd status --wait --timeout 2m --token-file cp/admin.key").await.map(drop)
    }

    /// Checks that the administrator's unchanged kubeconfig works at the first attempt, and that all nodes still follow
    /// the control plane. Each node runs a new Pod to its end. On a kubelet, that Pod has to reach a new Service.
    async fn probe(&mut self) -> Result<()> {
        self.probes += 1;
        let name = format!("probe-{}", self.probes);
        self.hosts.run("kubectl get nodes").await?;

        let spec = json!({"selector": {"app": "nginx"}, "ports": [{"port": 80}]});
        self.apply(&[json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})]).await?;
        let address = self.hosts.run(&format!("kubectl get service {name} -o jsonpath={{.spec.clusterIP}}")).await?;
        let fetch = format!("until curl -fs -m 1 {address}; do sleep 0.2; done");

        let mut pods = KUBELETS.map(|n| pod(&name, n, &fetch)).to_vec();
        pods.push(pod(&name, AGENT, "true"));
        for pod in &mut pods {
            pod["spec"]["restartPolicy"] = json!("Never");
        }
        self.apply(&pods).await?;

        let wait = format!("kubectl wait --for=jsonpath={{.status.phase}}=Succeeded pods -l role={name} --timeout=3m");
        self.hosts.run(&wait).await.map(drop)
    }

    /// Applies objects, with one retry. A write gets no answer if `quiltd proxy`, which forwards it, meanwhile gives up
    /// on the failed replica, and kubectl itself repeats only reads.
    async fn apply(&self, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        let apply = "kubectl apply --validate=false -f objects.json";
        self.hosts.run(&format!("cat > objects.json <<'END'\n{list}\nEND\n{apply} || {apply}")).await.map(drop)
    }

    /// Returns the Pod that answered each request of the client on a host. The log is read on that host, so this needs
    /// no replica.
    async fn answers(&self, n: u8) -> Result<Vec<String>> {
        let log = self.hosts.run_on(n, "cat /var/log/pods/default_client-*/main/0.log").await?;
        let complete = log.rsplit_once('\n').map_or("", |(complete, _)| complete);
        let pods = complete.lines().map(|line| {
            let (_, pod) =
                line.split_once(WELCOME).with_context(|| format!("a request from host-{n} failed: {line}"))?;
            Ok(pod.to_owned())
        });
        pods.collect()
    }

    /// Waits until each client got another answer, and fails if any request has failed so far.
    async fn await_answers(&self) -> Result<()> {
        for n in KUBELETS {
            self.hosts
                .run_on(
                    n,
                    "log=$(echo /var/log/pods/default_client-*/main/0.log); size=$(stat -c %s $log)
                while [ $(stat -c %s $log) = $size ]; do sleep 0.1; done",
                )
                .await?;
            self.answers(n).await?;
        }
        Ok(())
    }

    /// Returns the identity of each Pod that should keep running, with the current run of its container.
    async fn containers(&self) -> Result<BTreeSet<String>> {
        let pods = self.hosts.json("kubectl get pods --all-namespaces -o json").await?;
        let pods = items(&pods).filter(|pod| pod["spec"]["restartPolicy"] == "Always");
        let described = pods.map(|pod| {
            let metadata = &pod["metadata"];
            let container = &pod["status"]["containerStatuses"][0];
            ensure!(container["restartCount"] == 0, "a container has restarted: {pod}");
            ensure!(metadata["deletionTimestamp"].is_null(), "a Pod is being deleted: {pod}");
            Ok(format!("{} {} {} {}", metadata["name"], metadata["uid"], container["containerID"], container["state"]))
        });

        let described: BTreeSet<String> = described.collect::<Result<_>>()?;
        ensure!(described.len() == 8, "expected three Pods of nginx, two of CoreDNS and three clients: {described:#?}");
        Ok(described)
    }
}

/// Builds the Pod `ROLE-N`, which runs a script on `host-N`.
fn pod(role: &str, n: u8, script: &str) -> Value {
    let container = json!({"name": "main", "image": "nginx:1.21", "command": ["sh", "-c", script]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("{role}-{n}"), "labels": {"role": role}},
        "spec": {"nodeSelector": {"kubernetes.io/hostname": format!("host-{n}")}, "containers": [container],
            "tolerations": [{"key": "runtime", "operator": "Exists"}]}})
}
