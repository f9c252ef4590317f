//! Checks the features of a node that need cgroup v2, the real systemd or containerd 2. It runs in the virtual machine
//! of `cargo xtask vm`, which has all three.

use anyhow::Result;

use super::features::PRELUDE;
use super::{boot, run_checks, with_agents};

/// Restarts the agent of host-2 with a shutdown grace period, and creates the Pods.
const START: &str = r#"kubectl create namespace features
ssh -n root@10.0.0.2 "mkdir -p /srv/outer/inner /srv/log; mount -t tmpfs tmpfs /srv/outer/inner
    sed -i 's/--runtime cri/& --shutdown-grace-period 30s --system-reserved cpu=100m/' /etc/systemd/system/quiltd-agent.service"
cpus=$(field node/host-2 capacity.cpu)
ssh -n root@10.0.0.2 systemctl restart quiltd-agent; await node/host-2 allocatable.cpu $((cpus * 1000 - 100))m
for name in users others; do
    run $name 'touch /v/file' 'volumeMounts: [{name: v, mountPath: /v}]' 'hostUsers: false, volumes: [{name: v, emptyDir: {}}]'
done
run read-only : 'volumeMounts: [{name: v, mountPath: /v, readOnly: true, recursiveReadOnly: Enabled}]' \
    'volumes: [{name: v, hostPath: {path: /srv/outer}}]'
run strict : '' 'securityContext: {runAsUser: 0, runAsGroup: 7, supplementalGroups: [8], supplementalGroupsPolicy: Strict}'
run last 'trap "echo signal >> /v/order; exit" QUIT TERM' \
    'volumeMounts: [{name: v, mountPath: /v}], resources: {limits: {memory: 64Mi}},
     lifecycle: {preStop: {exec: {command: [sh, -c, "sleep 2; echo hook >> /v/order"]}}}' \
    'volumes: [{name: v, hostPath: {path: /srv/log}}]'
kubectl wait --for=condition=Ready pods --all --timeout=3m"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 6] = [
    (
        r#"field node/host-2 nodeInfo.containerRuntimeVersion | cut -d . -f 1
        slice=$(kubectl get pod last -o 'jsonpath={.metadata.uid}' | tr - _)
        ssh -n root@10.0.0.2 "systemctl show --value --property MemoryMax '*pod$slice.slice'""#,
        "containerd://2\n67108864",
    ),
    (
        "for name in users others; do kubectl exec $name -- cat /proc/self/uid_map; done |
            busybox awk '$1 == 0 && $2 >= 65536 && $3 == 65536' | sort -u | wc -l
        kubectl exec users -- sh -c 'touch /v/file; stat -c %u /v/file /bin/sh /var/run/secrets/kubernetes.io/serviceaccount/token'",
        "2\n0\n0\n0",
    ),
    (
        "kubectl exec read-only -- sh -c 'touch /v/inner/file 2>&1 || true'
        field pod/read-only 'containerStatuses[0].volumeMounts[0].recursiveReadOnly'",
        "touch: /v/inner/file: Read-only file system\nEnabled",
    ),
    ("kubectl exec strict -- id -G; field pod/strict 'containerStatuses[0].user.linux.supplementalGroups'", "7 8\n[7,8]"),
    (
        r#"resize last '{"limits": {"memory": "80Mi"}, "requests": {"memory": "80Mi"}}'
        await pod/last 'containerStatuses[0].resources.limits.memory' 80Mi
        ssh -n root@10.0.0.2 systemctl daemon-reload; kubectl exec last -- cat /sys/fs/cgroup/memory.max"#,
        "83886080",
    ),
    // When the host shuts down, the `preStop` hook runs before the container gets its stop signal. Without the agent's
    // handling of the shutdown, systemd would signal the container at once.
    (
        "exec 3< <(ssh -n root@10.0.0.2 'touch /srv/log/order; echo; trap \"\" TERM HUP; exec tail -f -s 0.1 /srv/log/order')
        read -r _ <&3; ssh -n root@10.0.0.2 systemctl poweroff --no-block
        head -n 2 <&3; await pod/last reason Terminated",
        "hook\nsignal",
    ),
];

#[tokio::test]
#[ignore = "uses the virtual machine of cargo xtask vm"]
async fn a_node_uses_systemd_and_containerd_2() -> Result<()> {
    let hosts = boot().await?;
    with_agents(&hosts, "", run_checks(&hosts, PRELUDE, START, &CHECKS)).await
}
