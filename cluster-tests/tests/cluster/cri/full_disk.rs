//! Checks hosts whose disks really fill up: one that a replica shares with a node, and one that only a replica uses.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

/// `free N` prints the free MiB of a host. `status TEXT` waits until the status contains the text.
const PRELUDE: &str = r#"on() { ssh -n "root@10.0.0.$1" "${@:2}"; }
    free() { on $1 df -m --output=avail /var/lib | tail -n 1; }
    status() {
        local found
        for _ in {1..200}; do found=$(quiltd status 2>&1) || true; [[ $found == *"$1"* ]] && return; sleep 0.3; done
        echo "expected '$1', found '$found'" >&2; return 1
    }
    pod() {
        kubectl run $1 --image nginx:1.21 --restart Never --overrides '{"spec": {"nodeName": "host-1",
            "terminationGracePeriodSeconds": 1, "volumes": [{"name": "v", "emptyDir": {}}], "containers": [{"name": "main",
            "image": "nginx:1.21", "command": ["sh", "-c", "'"$2"'; exec sleep 1000"],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}}' >&2
    }"#;

/// Leaves 1,500 MiB free on host-1, of which 5 % are far less than the replica's reserve.
const START: &str = "pod idle true; kubectl wait --for=condition=Ready pod/idle --timeout=2m
    used=$(on 1 df -m --output=used /var/lib | tail -n 1)
    on 1 mount -o remount,size=$((used + 1500))m /var/lib";

const CHECKS: &[(&str, &str)] = &[
    // A Pod's temporary files get it evicted while the replica still has its reserve.
    (
        "pod greedy 'head -c 350m /dev/zero > /v/file'
        kubectl wait pod/greedy --for=jsonpath={.status.reason}=Evicted --timeout=2m >&2
        kubectl wait node/host-1 --for=condition=DiskPressure >&2
        status healthy:; kubectl get pod idle -o jsonpath={.status.phase}",
        "Running",
    ),
    // Another program leaves a replica a third of its reserve. That replica steps aside, also if it leads.
    (
        "quiltd operator raft transfer-leadership 3 >&2
        on 3 mount -o remount,size=900m /var/lib; on 3 fallocate -l $(($(free 3) - 200))MiB /var/lib/filler
        status 'replica 3 answers, but does not serve'; status '0 failures tolerated'
        kubectl --context replica-2 create configmap meanwhile >&2
        on 3 rm /var/lib/filler; status healthy:
        kubectl --context replica-3 get configmap meanwhile -o name",
        "configmap/meanwhile",
    ),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    super::run_checks(hosts, PRELUDE, START, CHECKS).await
}
