//! Checks these features with real containers: volumes as a user without root sees them, eviction, GPUs, and what a
//! node reports about itself.

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::tenant::with_fields;
use cluster_tests::wait::until;
use serde_json::{Value, json};

const KUBECTL: &str = "kubectl -n volumes";
const KUBELET_PODS: &str = "/var/lib/kubelet/pods";

/// A Pod that mounts the kubelet's directory of Pods, as Velero's node agent does.
const TOOL: &str = r#"
{apiVersion: v1, kind: Pod, metadata: {name: tool}, spec: {nodeName: host-1, terminationGracePeriodSeconds: 0,
  volumes: [{name: pods, hostPath: {path: /var/lib/kubelet/pods}}],
  containers: [{name: main, image: "nginx:1.21", command: [sleep, "999"],
    volumeMounts: [{name: pods, mountPath: /host_pods, mountPropagation: HostToContainer}]}]}}
"#;

/// The objects under test, all on `host-1`. The init container of `links` makes a link to the host's root, which its
/// main container tries to mount as a `subPath`. `large` exceeds the size limit of its volume.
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

async fn expect_output(hosts: &Hosts, script: &str, expected: &str) -> Result<()> {
    let printed = hosts.run(script).await?;
    ensure!(printed.trim() == expected, "{script}\nprints:\n{printed}\ninstead of:\n{expected}");
    Ok(())
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    hosts.run(&format!("kubectl create namespace volumes; {KUBECTL} create -f - <<'END'{TOOL}END")).await?;
    hosts.run(&format!("{KUBECTL} wait pod/tool --for=condition=Ready --timeout=2m")).await?;
    hosts.run(&format!("{KUBECTL} create -f - <<'END'{OBJECTS}END")).await?;

    check_workload(hosts).await.context("a workload with a GPU")?;
    check_files(hosts).await?;

    let status = |pod: &str, path: &str, value: &str| {
        format!("{KUBECTL} wait pod/{pod} --timeout=2m --for=jsonpath={{.status.{path}}}={value} -o jsonpath=")
    };
    let waiting = "containerStatuses[0].state.waiting";
    let refused = status("links", &format!("{waiting}.reason"), "CreateContainerConfigError");
    let message = "failed to prepare subPath for volumeMount \"v\" of container \"main\": it leads out of its volume";
    expect_output(hosts, &format!("{refused}{{.status.{waiting}.message}}"), message).await?;
    let evicted = status("large", "phase", "Failed") + "'{.status.reason}: {.status.message}'";
    expect_output(hosts, &evicted, "Evicted: Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\".").await?;

    check_host_volumes(hosts).await.context("volumes of the host")?;
    check_removal(hosts).await?;

    let node = hosts.json("kubectl get node host-1 -o json").await?;
    let info = &node["status"]["nodeInfo"];
    let kernel = hosts.run("uname -r").await?;
    let runtime = info["containerRuntimeVersion"].as_str().unwrap_or_default();
    ensure!(info["kernelVersion"] == kernel.trim(), "{info}");
    ensure!(runtime.starts_with("containerd://"), "{info}");
    ensure!(node["metadata"]["annotations"]["quilt.sh/pod-network"] == "true", "{node}");
    hosts.run("kubectl wait node/host-1 --for=condition=DiskPressure=false").await.map(drop)
}

/// Checks the modes, owners and limits of the volumes of the Pod `user`, and that a changed ConfigMap reaches it.
async fn check_files(hosts: &Hosts) -> Result<()> {
    hosts.run(&format!("{KUBECTL} wait pod/user --for=condition=Ready --timeout=2m")).await?;
    let in_pod = |script: &str| format!("{KUBECTL} exec user -- timeout 120 sh -ec '{script}'");
    let secrets = "/settings/login/key /var/run/secrets/kubernetes.io/serviceaccount/token";

    for (script, expected) in [
        (
            "touch /scratch/a /own/b /memory/c /notes/d; stat -c %a:%g /scratch /scratch/pods/user /memory /notes /notes/d",
            "2777:2000\n2777:2000\n3777:2000\n2777:2000\n644:2000",
        ),
        (&format!("stat -L -c %a:%u:%g {secrets}; stat -f -c %T {secrets}"), "440:0:2000\n640:1000:2000\ntmpfs\ntmpfs"),
        ("head -c 2000000 /dev/zero > /memory/c || stat -c %s /memory/c", "1048576"),
        ("touch /settings/new || cat /settings/mode /etc/mode /settings/login/key", "oldoldsecret"),
    ] {
        expect_output(hosts, &in_pod(script), expected).await?;
    }

    hosts
        .run(&format!(r#"{KUBECTL} patch configmap settings -p '{{"data": {{"mode": "new", "gone": null}}}}'"#))
        .await?;
    let updated = "while [ -L /settings/gone ]; do sleep 0.1; done; cat /settings/mode /settings/..data/mode /etc/mode";
    expect_output(hosts, &in_pod(updated), "newnewold").await
}

/// Creates a non-root Pod that mounts each of `sources` as a PersistentVolume at `/NAME`. Every volume gives the Pod
/// the group 3000.
async fn create_pod_with_volumes(hosts: &Hosts, pod: &str, sources: &[(&str, Value)]) -> Result<()> {
    let object = |kind, name, spec| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let on_host =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["host-1"]}]});

    let mut objects = Vec::new();
    let mut volumes = Vec::new();
    let mut mounts = Vec::new();
    for (name, source) in sources {
        let volume = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_host]}}});
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}},
            "storageClassName": "", "volumeName": name});
        let mut volume = object("PersistentVolume", *name, with_fields(volume, source));
        volume["metadata"]["annotations"] = json!({"pv.beta.kubernetes.io/gid": "3000"});
        objects.push(volume);
        objects.push(object("PersistentVolumeClaim", *name, claim));
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        mounts.push(json!({"name": name, "mountPath": format!("/{name}")}));
    }

    let container = json!({"name": "main", "image": "nginx:1.21", "command": ["sleep", "999"], "volumeMounts": mounts});
    let spec = json!({"terminationGracePeriodSeconds": 0, "securityContext": {"runAsUser": 1000, "fsGroup": 2000},
        "containers": [container], "volumes": volumes});
    objects.push(object("Pod", pod, spec));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    hosts.run(&format!("{KUBECTL} create -f - <<< '{list}'")).await.map(drop)
}

/// Checks `local` and `hostPath` volumes. A missing path keeps its Pod waiting and is not created. The volume's type,
/// `fsGroup` and `mountOptions` take effect.
async fn check_host_volumes(hosts: &Hosts) -> Result<()> {
    const DISK: &str = "/var/lib/disk";
    let local =
        |name: &str, options: &[&str]| json!({"local": {"path": format!("{DISK}/{name}")}, "mountOptions": options});
    let host = |name: &str, kind: &str| json!({"hostPath": {"path": format!("{DISK}/{name}"), "type": kind}});

    let prepare = format!("mkdir -p {DISK}; cd {DISK}; mkdir -m 755 db; mkdir -m 777 ro noexec both");
    hosts.run_on(1, &prepare).await?;

    let sources = [
        ("db", local("db", &[])),
        ("ro", local("ro", &["ro"])),
        ("noexec", local("noexec", &["noexec"])),
        ("both", local("both", &["ro", "noexec"])),
        ("file", host("file", "FileOrCreate")),
    ];
    create_pod_with_volumes(hosts, "present", &sources).await?;

    for (name, source, message) in [
        ("no-disk", local("absent", &[]), "does not exist: mount its disk"),
        ("no-directory", host("absent", "Directory"), "hostPath type check failed"),
    ] {
        create_pod_with_volumes(hosts, name, &[(name, source)]).await?;
        let events = format!("{KUBECTL} get events --field-selector reason=FailedMount,involvedObject.name={name}");
        until(message, || async {
            let events = hosts.run(&events).await?;
            ensure!(events.contains(message), "{events}");
            Ok(())
        })
        .await?;
    }

    hosts.run(&format!("{KUBECTL} wait pod/present --for=condition=Ready --timeout=2m")).await?;
    let script = "touch /db/a; stat -c %a:%g /db; stat -c %F /file; cp /bin/true /noexec
        touch /ro/a 2>&1 | grep -o Read-only";
    let in_pod = |script: &str| format!("{KUBECTL} exec present -- sh -c '{script}'");
    expect_output(hosts, &in_pod(script), "2775:2000\nregular empty file\nRead-only").await?;
    expect_output(hosts, &in_pod("id -G | xargs -n 1 | grep 000"), "2000\n3000").await?;

    // runc clears `noexec` on a read-only mount, and since runc 1.2 on every mount. So only runc 1.1 is expected to
    // enforce the option.
    let is_kept = hosts.run_on(1, "runc --version").await?.starts_with("runc version 1.1.");
    if is_kept {
        expect_output(hosts, &in_pod("/noexec/true 2>&1 | grep -o denied"), "denied").await?;
    }

    let warned = format!(
        "{KUBECTL} get events --field-selector reason=FailedMount,involvedObject.name=present |
        sed -n 's/.*options noexec of volume .\\(.*\\). have no effect: the container runtime clears them/\\1/p' | sort | xargs"
    );
    until("the lost options are named", || expect_output(hosts, &warned, if is_kept { "both" } else { "both noexec" }))
        .await?;

    // The end of the Pod unmounts its volumes, and leaves their files.
    let uid = hosts.run(&format!("{KUBECTL} get pod present -o jsonpath={{.metadata.uid}}")).await?;
    hosts.run_on(1, &format!("ls {KUBELET_PODS}/{uid}/volumes/kubernetes.io~local-volume/db/a")).await?;
    hosts.run(&format!("{KUBECTL} delete pod present no-disk no-directory")).await?;
    let left = format!("test ! -e /var/lib/quilt-agent/pods/{uid}; cd {DISK}; ls db/a noexec/true; test ! -e absent");
    until("only the files are left", || hosts.run_on(1, &left)).await.map(drop)
}

/// Checks that nothing stays mounted after the Pods are deleted, and that a claim's data is deleted with its volume.
async fn check_removal(hosts: &Hosts) -> Result<()> {
    let uid = hosts.run(&format!("{KUBECTL} get pod user -o jsonpath={{.metadata.uid}}")).await?;
    let volume = hosts.run(&format!("{KUBECTL} get pvc notes -o jsonpath={{.spec.volumeName}}")).await?;
    let pod = format!("/var/lib/quilt-agent/pods/{uid}");
    let data = format!("/var/lib/quilt-agent/volumes/{volume}");

    hosts.run_on(1, &format!("grep -q {pod} /proc/mounts")).await?;
    check_kubelet_paths(hosts, &uid, &volume).await?;

    hosts.run(&format!("{KUBECTL} delete pods --all --timeout=2m")).await?;
    hosts
        .run_on(
            1,
            &format!(
                "timeout 60 sh -c 'while [ -e {pod} ]; do sleep 0.1; done'; ls {data}/d; ! grep {uid} /proc/mounts"
            ),
        )
        .await?;
    hosts.run_on(1, &format!("test ! -e {KUBELET_PODS}/{uid}")).await?;

    hosts.run(&format!("{KUBECTL} delete pvc notes; kubectl delete pv/{volume} --timeout=2m")).await?;
    hosts.run_on(1, &format!("! ls {data}")).await.map(drop)
}

/// Checks that the Pod `tool`, which is older than the volumes, finds their files at the kubelet's paths, as Velero
/// does.
///
/// It also checks that a new Pod still runs if the agent cannot provide these paths.
async fn check_kubelet_paths(hosts: &Hosts, uid: &str, volume: &str) -> Result<()> {
    let files = format!("*/scratch/a */memory/c */settings/mode */login/key */{volume}/mount/d");
    let script = format!("{KUBECTL} exec tool -- sh -c 'cd /host_pods/{uid}/volumes; ls {files}' | cut -d '~' -f 2");
    let expected = format!(
        "configmap/settings/mode\ncsi/{volume}/mount/d\nempty-dir/memory/c\nempty-dir/scratch/a\nsecret/login/key"
    );
    expect_output(hosts, &script, &expected).await?;

    hosts.run_on(1, &format!("mount -t tmpfs -o ro none {KUBELET_PODS}")).await?;
    let overrides = json!({"spec": {"nodeName": "host-1"}});
    hosts.run(&format!("{KUBECTL} run unshown --image=nginx:1.21 --overrides='{overrides}'")).await?;
    hosts.run(&format!("{KUBECTL} wait pod/unshown --for=condition=Ready --timeout=2m")).await?;
    hosts.run_on(1, &format!("umount {KUBELET_PODS}")).await.map(drop)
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
    expect_output(hosts, &script, "/dev/nvidia1 /dev/nvidiactl live 67108864 50000").await
}
