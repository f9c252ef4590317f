//! Volumes as a user without root sees them, eviction, GPUs, and what a node reports about itself.

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use serde_json::json;

const KUBECTL: &str = "kubectl -n volumes";

/// All on `host-1`. The init container of `links` makes a link to the root of the host, and its container asks for that.
const OBJECTS: &str = r#"
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {mode: old, gone: soon}}
---
{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {password: secret}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: notes},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  nodeSelector: {kubernetes.io/hostname: host-1}
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000}
  containers:
  - name: main
    image: nginx:1.21
    command: [sleep, "999"]
    env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    volumeMounts:
    - {name: scratch, mountPath: /scratch}
    - {name: scratch, mountPath: /own, subPathExpr: pods/$(POD)}
    - {name: memory, mountPath: /memory}
    - {name: settings, mountPath: /settings}
    - {name: settings, mountPath: /etc/mode, subPath: mode}
    - {name: login, mountPath: /settings/login}
    - {name: notes, mountPath: /notes}
  volumes:
  - {name: scratch, emptyDir: {}}
  - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - {name: settings, configMap: {name: settings}}
  - {name: login, secret: {secretName: login, items: [{key: password, path: key, mode: 0400}]}}
  - {name: notes, persistentVolumeClaim: {claimName: notes}}
---
apiVersion: v1
kind: Pod
metadata: {name: links}
spec:
  nodeName: host-1
  initContainers: [{name: link, image: "nginx:1.21", command: [ln, -s, /, /v/root], volumeMounts: [{name: v, mountPath: /v}]}]
  containers: [{name: main, image: "nginx:1.21", volumeMounts: [{name: v, mountPath: /v, subPath: root}]}]
  volumes: [{name: v, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: large}
spec:
  nodeName: host-1
  containers:
  - {name: main, image: "nginx:1.21", command: [sh, -c, "head -c 2000000 /dev/zero > /v/file; sleep 999"],
    volumeMounts: [{name: v, mountPath: /v}]}
  volumes: [{name: v, emptyDir: {sizeLimit: 1Mi}}]
"#;

/// Gives `host-2` two GPUs, which are null devices. Its agent finds them when it starts.
pub(super) async fn prepare(hosts: &Hosts) -> Result<()> {
    hosts.run_on(2, "for name in nvidia0 nvidia1 nvidiactl; do mknod -m 666 /dev/$name c 1 3; done").await.map(drop)
}

async fn expect(hosts: &Hosts, script: &str, expected: &str) -> Result<()> {
    let printed = hosts.run(script).await?;
    ensure!(printed.trim() == expected, "{script}\nprints:\n{printed}\ninstead of:\n{expected}");
    Ok(())
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    hosts.run(&format!("kubectl create namespace volumes; {KUBECTL} create -f - <<'END'{OBJECTS}END")).await?;
    check_workload(hosts).await.context("a workload with a GPU")?;
    check_files(hosts).await?;

    let status = |pod: &str, path: &str, value: &str| {
        format!("{KUBECTL} wait pod/{pod} --timeout=2m --for=jsonpath={{.status.{path}}}={value} -o jsonpath=")
    };
    let waiting = "containerStatuses[0].state.waiting";
    let refused = status("links", &format!("{waiting}.reason"), "CreateContainerConfigError");
    let message = "failed to prepare subPath for volumeMount \"v\" of container \"main\": it leads out of its volume";
    expect(hosts, &format!("{refused}{{.status.{waiting}.message}}"), message).await?;
    let evicted = status("large", "phase", "Failed") + "'{.status.reason}: {.status.message}'";
    expect(hosts, &evicted, "Evicted: Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\".").await?;

    check_removal(hosts).await?;

    let node = hosts.json("kubectl get node host-1 -o json").await?;
    let (info, kernel) = (&node["status"]["nodeInfo"], hosts.run("uname -r").await?);
    let runtime = info["containerRuntimeVersion"].as_str().unwrap_or_default();
    ensure!(info["kernelVersion"] == kernel.trim() && runtime.starts_with("containerd://"), "{info}");
    ensure!(node["metadata"]["annotations"]["quilt.sh/pod-network"] == "true", "{node}");
    hosts.run("kubectl wait node/host-1 --for=condition=DiskPressure=false").await.map(drop)
}

async fn check_files(hosts: &Hosts) -> Result<()> {
    hosts.run(&format!("{KUBECTL} wait pod/user --for=condition=Ready --timeout=2m")).await?;
    let in_pod = |script: &str| format!("{KUBECTL} exec user -- timeout 120 sh -ec '{script}'");
    let secrets = "/settings/login/key /var/run/secrets/kubernetes.io/serviceaccount/token";
    for (script, expected) in [
        (
            "touch /scratch/a /own/b /memory/c /notes/d; stat -c %a:%g /scratch /scratch/pods/user /memory /notes /notes/d",
            "2777:2000\n2777:2000\n2777:2000\n2777:2000\n644:2000",
        ),
        (&format!("stat -L -c %a:%u:%g {secrets}; stat -f -c %T {secrets}"), "440:0:2000\n640:1000:2000\ntmpfs\ntmpfs"),
        ("head -c 2000000 /dev/zero > /memory/c || stat -c %s /memory/c", "1048576"),
        ("touch /settings/new || cat /settings/mode /etc/mode /settings/login/key", "oldoldsecret"),
    ] {
        expect(hosts, &in_pod(script), expected).await?;
    }
    hosts
        .run(&format!(r#"{KUBECTL} patch configmap settings -p '{{"data": {{"mode": "new", "gone": null}}}}'"#))
        .await?;
    let updated = "while [ -L /settings/gone ]; do sleep 0.1; done; cat /settings/mode /settings/..data/mode /etc/mode";
    expect(hosts, &in_pod(updated), "newnewold").await
}

/// Nothing stays mounted, and the data of the claim goes with it.
async fn check_removal(hosts: &Hosts) -> Result<()> {
    let uid = hosts.run(&format!("{KUBECTL} get pod user -o jsonpath={{.metadata.uid}}")).await?;
    let volume = hosts.run(&format!("{KUBECTL} get pvc notes -o jsonpath={{.spec.volumeName}}")).await?;
    let (pod, data) = (format!("/var/lib/quilt-agent/pods/{uid}"), format!("/var/lib/quilt-agent/volumes/{volume}"));
    hosts.run_on(1, &format!("grep -q {pod} /proc/mounts")).await?;
    hosts.run(&format!("{KUBECTL} delete pods --all --timeout=2m")).await?;
    hosts
        .run_on(
            1,
            &format!(
                "timeout 60 sh -c 'while [ -e {pod} ]; do sleep 0.1; done'; ls {data}/d; ! grep {uid} /proc/mounts"
            ),
        )
        .await?;
    hosts.run(&format!("{KUBECTL} delete pvc notes; kubectl wait --for=delete pv/{volume} --timeout=2m")).await?;
    hosts.run_on(1, &format!("! ls {data}")).await.map(drop)
}

async fn check_workload(hosts: &Hosts) -> Result<()> {
    let workload = json!({
        "apiVersion": "quilt.sh/v1", "kind": "Workload", "metadata": {"name": "gpu"},
        "spec": {"name": "gpu", "replicas": 1, "image": "nginx:1.21", "environment": {"MODE": "live"}, "labels": {"app": "gpu"},
            "memory_limit_mb": 64, "cpu_limit_percent": 50, "gpu_count": 1, "gpu_ids": ["nvidia1"]},
    });
    let script = format!(
        "{KUBECTL} create -f - <<< '{workload}' >&2
        {KUBECTL} wait workloads.quilt.sh/gpu --for=jsonpath={{.status.running}}=1 --timeout=2m >&2
        {KUBECTL} exec $({KUBECTL} get pods -l app=gpu -o name) -- sh -ec 'cd /sys/fs/cgroup; cat /dev/nvidia1
            echo /dev/nvidia* $MODE $(cat memory.max memory/memory.limit_in_bytes) $(cut -d \" \" -f 1 cpu.max cpu/cpu.cfs_quota_us)'
        {KUBECTL} delete workloads.quilt.sh/gpu >&2"
    );
    expect(hosts, &script, "/dev/nvidia1 /dev/nvidiactl live 67108864 50000").await
}
