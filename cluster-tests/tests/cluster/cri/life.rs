//! Checks the lifecycle of Pods with real containers: the order of their containers, hooks, a new image, a lost
//! sandbox, and the ways to fail.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

/// `await OBJECT FIELD VALUE` waits for a field of the status, and `field OBJECT FIELD` prints one.
const PRELUDE: &str = r#"kubectl() { command kubectl -n life "$@"; }
    await() { kubectl wait "$1" --for="jsonpath={.status.$2}=$3" --timeout=3m > /dev/null; }
    field() { kubectl get "$1" -o "jsonpath={.status.$2}{'\n'}"; }"#;

/// Creates the Pods. The containers of `order` log their starts and ends to a file of their host. `a-memory` exceeds
/// its limit only after it is reported as running, since containerd misses an OOM kill that comes before it watches the
/// cgroup.
const START: &str = r#"kubectl create namespace life; kubectl create -f - <<'END'
apiVersion: v1
kind: Pod
metadata: {name: order}
spec:
  nodeName: host-1
  volumes: [{name: out, hostPath: {path: /tmp/life, type: DirectoryOrCreate}}]
  initContainers:
  - {name: init, image: "nginx:1.21", command: [sh, -c, "echo init >> /out/log"], volumeMounts: &out [{name: out, mountPath: /out}]}
  - name: first
    image: nginx:1.21
    restartPolicy: Always
    command: [sh, -c, &loop 'trap "echo $0 ends >> /out/log; exit" QUIT; touch /tmp/up; while :; do sleep 0.1; done', first]
    volumeMounts: *out
  - {name: second, image: "nginx:1.21", restartPolicy: Always, command: [sh, -c, *loop, second], volumeMounts: *out}
  containers:
  - name: main
    image: nginx:1.21
    command: [sh, -c, *loop, main]
    volumeMounts: *out
    lifecycle:
      postStart: {exec: {command: [sh, -c, "until [ -e /tmp/up ]; do sleep 0.1; done; echo started $NGINX_VERSION >> /out/log"]}}
      preStop: {exec: {command: [sh, -c, "echo stopping >> /out/log"]}}
---
apiVersion: v1
kind: Pod
metadata: {name: ends}
spec:
  nodeName: host-1
  restartPolicy: Never
  volumes: [{name: out, hostPath: {path: /tmp/life, type: DirectoryOrCreate}}]
  containers:
  - name: a-memory
    image: nginx:1.21
    command: [sh, -c, "until [ -e /out/go ]; do sleep 0.1; done; exec tail /dev/zero"]
    resources: {limits: {memory: 32Mi}}
    volumeMounts: [{name: out, mountPath: /out}]
  - {name: b-program, image: "nginx:1.21", command: [missing]}
  - {name: c-file, image: "nginx:1.21", command: [sh, -c, "printf written > /dev/termination-log"]}
  - {name: d-log, image: "nginx:1.21", command: [sh, -c, "echo logged; exit 3"], terminationMessagePolicy: FallbackToLogsOnError}
---
apiVersion: v1
kind: Pod
metadata: {name: images}
spec:
  containers: [{name: a, image: "nginx:0.0"}, {name: b, image: "Not A Name"}, {name: c, image: absent, imagePullPolicy: Never}]
END
    kubectl create job job --image nginx:1.21 -- true"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 7] = [
    ("await job/job succeeded 1", ""),
    (
        "await pod/ends 'containerStatuses[0].ready' true; ssh -n root@10.0.0.1 touch /tmp/life/go
        await pod/ends phase Failed; field pod/ends 'containerStatuses[*].state.terminated.reason'
        field pod/ends 'containerStatuses[*].state.terminated.exitCode'
        field pod/ends 'containerStatuses[2:].state.terminated.message'",
        "OOMKilled StartError Completed Error\n137 128 0 3\nwritten logged",
    ),
    (
        "await pod/images 'containerStatuses[0].state.waiting.reason' ImagePullBackOff
        await pod/images 'containerStatuses[1].state.waiting.reason' InvalidImageName
        await pod/images 'containerStatuses[2].state.waiting.reason' ErrImageNeverPull
        kubectl delete pod images",
        "pod \"images\" deleted from life namespace",
    ),
    (
        "await pod/order 'containerStatuses[0].ready' true; field pod/order qosClass
        field pod/order 'containerStatuses[0].imageID' | grep -o sha256",
        "BestEffort\nsha256",
    ),
    (
        "kubectl set image pod/order main=nginx:1.22 > /dev/null; await pod/order 'containerStatuses[0].restartCount' 1
        await pod/order 'containerStatuses[0].ready' true; ssh -n root@10.0.0.1 'cat /tmp/life/log'",
        "init\nstarted 1.21\nstopping\nmain ends\nstarted 1.22",
    ),
    (
        r#"uid=$(kubectl get pod order -o jsonpath={.metadata.uid} | tr - .)
        ssh -n root@10.0.0.1 "for pid in \$(busybox pidof pause); do if grep -q $uid /proc/\$pid/cgroup; then kill -9 \$pid; fi; done"
        await pod/order 'containerStatuses[0].restartCount' 2; await pod/order 'containerStatuses[0].ready' true
        field pod/order 'initContainerStatuses[*].restartCount'
        kubectl exec order -c main -- ip address | grep -c "inet $(field pod/order podIP)/""#,
        "1 1 1\n1",
    ),
    (
        "ssh -n root@10.0.0.1 'rm /tmp/life/log'; kubectl delete pod order > /dev/null; ssh -n root@10.0.0.1 'cat /tmp/life/log'",
        "stopping\nmain ends\nsecond ends\nfirst ends",
    ),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    super::run_checks(hosts, PRELUDE, START, &CHECKS).await
}
