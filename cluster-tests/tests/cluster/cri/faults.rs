//! Checks how a node with real containers copes with faults: a stopped agent, a foreign firewall, a cloned host, a new
//! address, and Pods that misbehave.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

/// Shell functions for all scripts. `expect TEXT COMMAND…` waits until the command prints the text.
const PRELUDE: &str = r#"on() { ssh -n "root@10.0.0.$1" "${@:2}"; }
    get() { kubectl get "$1" -o "jsonpath={$2}"; }
    expect() {
        local found
        for _ in {1..500}; do found=$("${@:2}" 2>&1) || true; [[ $found == $1 ]] && return; sleep 0.3; done
        echo "${*:2}: expected '$1', found '$found'" >&2; return 1
    }
    results() { on 1 'tail -n 3 /tmp/client/log' | sort -u | xargs; }
    await_results() { on 1 ': > /tmp/client/log'; expect 3 on 1 'head -n 3 /tmp/client/log | wc -l'; expect 'ok 200' results; }
    network_of() { get "node/$1" ".status.conditions[?(@.type=='NetworkUnavailable')].$2"; }
    events() { kubectl get events -A --field-selector "reason=$1" -o 'jsonpath={.items[*].message}'; }"#;

/// Creates the Pods. The Pod `client` keeps querying the API and DNS, and logs each result to a file of its host, since
/// `kubectl exec` would need the agent.
const START: &str = r#"kubectl create -f - <<'END'
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: host-1
  volumes: [{name: out, hostPath: {path: /tmp/client, type: DirectoryOrCreate}}]
  containers:
  - name: main
    image: nginx:1.21
    volumeMounts: [{name: out, mountPath: /out}]
    command:
    - sh
    - -c
    - |
      while sleep 0.3; do
        api=$(curl -s -m 1 --cacert /var/run/secrets/kubernetes.io/serviceaccount/ca.crt https://10.96.0.1/livez)
        echo "$api" $(curl -s -m 1 -o /dev/null -w '%{http_code}' web.default.svc.cluster.local.) >> /out/log
      done
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: host-2
  terminationGracePeriodSeconds: 600
  containers:
  - name: main
    image: nginx:1.21
    readinessProbe: {exec: {command: [sh, -c, "[ ! -e /tmp/unready ]"]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1}
    lifecycle: {preStop: {exec: {command: [sh, -c, "until [ -e /tmp/end ]; do sleep 0.2; done"]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: shim}
spec:
  nodeName: host-2
  containers: [{name: main, image: "nginx:1.21", command: [sh, -c, "until [ -e /tmp/end ]; do sleep 0.5; done"]}]
END
    kubectl expose pod web --port 80
    kubectl wait --for=condition=Ready pods --all --timeout=3m"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 10] = [
    // With containerd 1, a container that cannot reach the shim process of its sandbox gets a shim of its own, which
    // this script provokes. With containerd 2 such a container would not start, so the script only restarts the
    // container. The last check verifies that this container has survived.
    (
        r#"id=$(get pod/shim '.status.containerStatuses[0].containerID') own=0
        if [[ $(get node/host-2 .status.nodeInfo.containerRuntimeVersion) = containerd://1.* ]]; then
            own=1; on 2 "rm \$(sed s,unix://,, /run/quilt/*/state/*/k8s.io/${id##*/}/address)"
        fi
        kubectl exec shim -- touch /tmp/end || true
        expect '1 true' get pod/shim ".status.containerStatuses[0]['restartCount', 'ready']"
        id=$(get pod/shim '.status.containerStatuses[0].containerID'); expect $own on 2 "pgrep -cf '[-]id ${id##*/}'"
        on 2 'echo nobody > $(dirname $(find /run /var/lib/quilt-agent -name "last_reserved_ip*"))/192.0.2.1'"#,
        "",
    ),
    // The API and DNS stay reachable for Pods while the agent is paused or stopped.
    (
        "await_results; expect '*10.244.*' on 1 nft list map ip quilt standby_with_1
        on 1 systemctl kill --signal=STOP quiltd-agent; await_results; on 1 systemctl kill --signal=CONT quiltd-agent
        on 1 systemctl stop quiltd-agent; await_results; on 1 systemctl start quiltd-agent; await_results",
        "",
    ),
    // A host port cannot take over the address of another Pod.
    (
        r#"kubectl run thief --image nginx:1.21 --overrides '{"spec": {"nodeName": "host-1", "containers": [{"name": "main",
            "image": "nginx:1.21", "ports": [{"containerPort": 80, "hostPort": 80, "hostIP": "'$(get pod/web .status.podIP)'"}]}]}}' >&2
        kubectl wait --for=condition=Ready pod/thief --timeout=2m >&2
        kubectl exec client -- curl -s $(get pod/web .status.podIP) | sed 's/.* //'"#,
        "web",
    ),
    // Writes to `/etc/hosts` and similar files count as ephemeral storage.
    (
        r#"kubectl run greedy --image nginx:1.21 --overrides '{"spec": {"containers": [{"name": "main", "image": "nginx:1.21",
            "command": ["sh", "-c", "head -c 1500000 /dev/zero | tee -a /etc/hosts /etc/hostname /etc/resolv.conf > /dev/termination-log; exec sleep 1000"],
            "resources": {"limits": {"ephemeral-storage": "5Mi"}}}], "terminationGracePeriodSeconds": 1}}' >&2
        expect Evicted get pod/greedy .status.reason"#,
        "",
    ),
    (
        r#"if [ "$(get node/host-1 '.status.runtimeHandlers[0].features.userNamespaces')" != true ]; then
            kubectl run isolated --image nginx:1.21 --overrides '{"spec": {"hostUsers": false}}' >&2
            expect '*runtime does not support user namespaces' events FailedCreatePodSandBox
            [ $(get pod/isolated .status.phase) = Pending ]
        fi
        kubectl patch configmap kube-root-ca.crt -n kube-system -p '{"data": {"ca.crt": "x"}}' >&2
        expect '-----BEGIN*' kubectl get configmap kube-root-ca.crt -n kube-system -o 'jsonpath={.data.ca\.crt}'"#,
        "",
    ),
    // A terminating Pod serves until it is no longer ready.
    (
        "serving() { kubectl get endpointslices -l kubernetes.io/service-name=web -o \"jsonpath={..conditions['terminating', 'serving']}\"; }
        kubectl delete pod web --wait=false >&2; expect '*Stopping container main*' events Killing
        expect 'true true' serving; await_results; serving
        kubectl exec web -- touch /tmp/unready; expect 'true false' serving; kubectl exec web -- touch /tmp/end || true",
        "true true",
    ),
    // Another program's firewall that drops forwarded packets is reported in a condition, an Event and a taint of the
    // node.
    (
        r#"on 1 "nft 'add table ip other; add chain ip other forward { type filter hook forward priority 0; policy drop; }'"
        on 1 systemctl restart quiltd-agent
        expect '*drops the packets of pods*nft insert rule*' network_of host-1 message
        expect '*drops the packets of pods*' events NetworkUnavailable
        expect '*network-unavailable*' get node/host-1 .spec.taints; on 1 nft delete table ip other"#,
        "",
    ),
    // host-3 gets a copy of the files of host-2's agent, and so claims to be the same node. Its agent is refused.
    (
        "on 2 tar -cf - --exclude containerd --exclude 'pods/*' /etc/quilt-agent /etc/systemd/system/quiltd-agent.service \
            /var/lib/quilt-agent 2> /dev/null | ssh root@10.0.0.3 tar -xf - -C /
        on 3 systemctl start quiltd-agent; expect '*A second host*quiltd agent reset*' events DuplicateNode
        expect refused on 3 ls /var/lib/quilt-agent '|' grep refused
        get node/host-2 '.status.addresses[0].address'; on 3 'pgrep -x pause || true'",
        "10.0.0.2",
    ),
    // A node follows a change of its host's address.
    (
        "on 3 'systemctl stop quiltd-agent; quiltd agent reset --yes' >&2; start-agents 3 < /dev/null >&2
        on 3 'ip address del 10.0.0.3/24 dev eth0; ip address add 10.0.0.13/24 dev eth0'
        expect 10.0.0.13 get node/host-3 '.status.addresses[0].address'; expect False network_of host-1 status",
        "",
    ),
    (
        "expect '' on 2 find /run /var/lib/quilt-agent -name 192.0.2.1
        kubectl exec shim -- true; get pod/shim '.status.containerStatuses[0].restartCount'",
        "1",
    ),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    super::run_checks(hosts, PRELUDE, START, &CHECKS).await
}
