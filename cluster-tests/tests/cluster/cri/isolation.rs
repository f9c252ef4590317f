//! Checks what a real container sees from inside: its limits, its user, its privileges and its namespaces.

use anyhow::{Result, ensure};
use cluster_tests::hosts::Hosts;
use serde_json::{Value, json};

const KUBECTL: &str = "kubectl --namespace isolation";

/// A script that prints one line `NAME=VALUE` for each property. It tries the file names of both cgroup v1 and v2.
const PROBES: &str = r#"
    status() { echo "$1=$(sed -n "s/^$1:\s*//p" /proc/self/status)"; }
    status CapBnd; status NoNewPrivs; status Seccomp
    echo "user=$(id -u):$(id -G)"
    echo "pid=$$"
    echo "host=$(hostname)"
    echo "root=$(awk '$2 == "/" { print substr($4, 1, 2) }' /proc/mounts)"
    echo "masked=$(grep -c ' /proc/keys ' /proc/mounts)"
    echo "sys=$(grep -c ' /proc/sys proc ro' /proc/mounts)"
    echo "bridges=$(grep -c quilt0 /proc/net/dev)"
    echo "ports=$(cut -f 1 /proc/sys/net/ipv4/ip_local_port_range)"
    cd /sys/fs/cgroup
    echo "memory=$(cat memory.max memory/memory.limit_in_bytes 2> /dev/null)"
    echo "quota=$(cat cpu.max cpu/cpu.cfs_quota_us 2> /dev/null | cut -d ' ' -f 1)"
"#;

fn pod(name: &str, script: &str, mut spec: Value, mut container: Value) -> Value {
    container["name"] = json!("main");
    container["image"] = json!("nginx:1.21");
    // Kubernetes turns `$$` in a command into `$`.
    container["command"] = json!(["sh", "-c", script.replace("$$", "$$$$")]);

    spec["containers"] = json!([container]);
    spec["restartPolicy"] = json!("Never");
    spec["nodeName"] = json!("host-1");
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    let limits = json!({"limits": {"cpu": "500m", "memory": "32Mi"}});
    let sysctls = |name| json!([{"name": name, "value": "20000 30000"}]);
    let user = json!({
        "runAsUser": 1000, "runAsGroup": 2000, "fsGroup": 3000, "sysctls": sysctls("net.ipv4.ip_local_port_range"),
    });
    let restricted = json!({
        "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]},
    });

    let pods = [
        pod("plain", PROBES, json!({}), json!({})),
        pod(
            "strict",
            PROBES,
            json!({"securityContext": user}),
            json!({"resources": limits, "securityContext": restricted}),
        ),
        pod("host", PROBES, json!({"hostNetwork": true}), json!({})),
        pod(
            "greedy",
            "until [ -e /gate/open ]; do sleep 0.1; done; exec dd if=/dev/zero of=/dev/null bs=100M",
            json!({"volumes": [{"name": "gate", "hostPath": {"path": "/tmp/gate", "type": "DirectoryOrCreate"}}]}),
            json!({"resources": limits, "volumeMounts": [{"name": "gate", "mountPath": "/gate"}]}),
        ),
        pod("root", "true", json!({"securityContext": {"runAsNonRoot": true}}), json!({})),
        pod("unsafe", "true", json!({"securityContext": {"sysctls": sysctls("net.ipv4.tcp_mem")}}), json!({})),
    ];

    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods});
    hosts.run(&format!("kubectl create namespace isolation; {KUBECTL} create -f - <<'END'\n{list}\nEND")).await?;

    let wait = |pod: &str, field: &str, value: &str| {
        format!("{KUBECTL} wait pod/{pod} --timeout=120s --for='jsonpath={{.status.{field}}}={value}' > /dev/null")
    };
    for (pod, expected) in [
        ("plain", "user=0:0,pid=1,host=plain,root=rw,masked=1,sys=1,bridges=0,Seccomp=2,CapBnd=00000000a80425fb"),
        (
            "strict",
            "user=1000:2000 3000,root=ro,NoNewPrivs=1,CapBnd=0000000000000400,ports=20000,memory=33554432,quota=50000",
        ),
        ("host", "host=host-1,bridges=1,pid=1,masked=1"),
    ] {
        let log = hosts.run(&format!("{}; {KUBECTL} logs {pod}", wait(pod, "phase", "Succeeded"))).await?;
        for line in expected.split(',') {
            ensure!(log.lines().any(|printed| printed == line), "{pod} does not print {line}:\n{log}");
        }
    }

    // Let `greedy` exceed its memory limit only once it is reported as running, because containerd misses an OOM kill
    // that comes before it watches the cgroup.
    hosts.run(&wait("greedy", "phase", "Running")).await?;
    hosts.run_on(1, "touch /tmp/gate/open").await?;
    hosts.run(&wait("greedy", "containerStatuses[0].state.terminated.reason", "OOMKilled")).await?;

    hosts.run(&wait("root", "containerStatuses[0].state.waiting.reason", "CreateContainerConfigError")).await?;
    hosts.run(&wait("unsafe", "reason", "SysctlForbidden")).await?;

    hosts.run("kubectl delete namespace isolation --wait=false").await?;
    Ok(())
}
