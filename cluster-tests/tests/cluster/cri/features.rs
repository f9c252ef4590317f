//! Checks the features of Pods that `cargo xtask compare --node` cannot check.
//!
//! That command runs the same Pods on an upstream kubelet and on an agent, and compares the results. It cannot cover
//! features that this kubelet's release or runtime lacks, or that need several Pods or the node itself.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

/// Shell functions for all scripts. `run NAME SCRIPT CONTAINER [SPEC]` creates a Pod on host-2, with further fields for
/// its container and its spec.
pub(super) const PRELUDE: &str = r#"kubectl() { command kubectl -n features "$@"; }
    await() { kubectl wait "$1" --for="jsonpath={.status.$2}=$3" --timeout=3m > /dev/null; }
    field() { kubectl get "$1" -o "jsonpath={.status.$2}{'\n'}"; }
    resize() { kubectl patch pod "$1" --subresource resize -p '{"spec": {"containers": [{"name": "main", "resources": '"$2"'}]}}' > /dev/null; }
    run() {
        kubectl create -f - > /dev/null <<END
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: host-2, ${4:+$4,} containers: [{name: main,
  image: "nginx:1.21", command: [sh, -c, 'trap exit QUIT; $2; while :; do sleep 100 & wait; done'] ${3:+, $3}}]}}
END
    }"#;

const START: &str = r#"kubectl create namespace features
run image : 'volumeMounts: [{name: v, mountPath: /whole}, {name: v, mountPath: /part, subPath: etc/nginx}]' \
    'volumes: [{name: v, image: {reference: "nginx:1.22"}}]'
run no-image : 'volumeMounts: [{name: v, mountPath: /whole}]' 'volumes: [{name: v, image: {reference: "absent:1", pullPolicy: Never}}]'
run all 'echo main >> /v/log; [ $(wc -l < /v/log) = 4 ] || exit 42' \
    'volumeMounts: &v [{name: v, mountPath: /v}], restartPolicy: Never,
     restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]' \
    'restartPolicy: Never, volumes: [{name: v, emptyDir: {}}],
     initContainers: [{name: init, image: "nginx:1.21", command: [sh, -c, "echo init >> /v/log"], volumeMounts: [{name: v, mountPath: /v}]}]'
run port : 'ports: [{containerPort: 80, hostPort: 8099}]'
run full 'head -c 20971520 /dev/zero > /dev/shm/file; touch /tmp/full' 'resources: {requests: {memory: 1Mi}, limits: {memory: 64Mi}}'
run users : 'volumeMounts: [{name: v, mountPath: /v, readOnly: true, recursiveReadOnly: IfPossible}]' \
    'hostUsers: false, volumes: [{name: v, emptyDir: {}}]'
run claims : '' 'resourceClaims: [{name: gpu, resourceClaimName: gpu}]' 2> warning
kubectl patch node host-2 --subresource status --type merge -p '{"status": {"capacity": {"example.com/dongle": "4"}}}'"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 11] = [
    // A client replaces all annotations of a Pod that the scheduler has placed. The scheduler's annotation
    // `quilt.sh/replica-index` stays.
    (
        r#"kubectl create deployment stuck --image nginx:1.21 --replicas 0 > /dev/null
        kubectl patch deployment stuck -p '{"spec": {"replicas": 1, "template": {"spec": {"terminationGracePeriodSeconds": 0}}}}' > /dev/null
        kubectl rollout status deployment stuck > /dev/null; pod=$(kubectl get pods -l app=stuck -o name)
        kubectl patch $pod --type json -p '[{"op": "add", "path": "/metadata/annotations", "value": {"a": "b"}}]' -o 'jsonpath={.metadata.annotations}'
        kubectl delete deployment stuck --cascade=foreground > /dev/null"#,
        r#"{"a":"b","quilt.sh/replica-index":"0"}"#,
    ),
    (
        "await pod/image phase Running; kubectl exec image -- sh -c 'ls /whole/usr/sbin /part; touch /whole/a /part/a 2>&1 || true'
        await pod/no-image 'containerStatuses[0].state.waiting.reason' ErrImageNeverPull",
        "/part:\nnginx.conf\n\n/whole/usr/sbin:\nnginx\ntouch: /whole/a: Read-only file system\ntouch: /part/a: Read-only file system",
    ),
    (
        "await pod/all 'containerStatuses[0].restartCount' 1; await pod/all 'containerStatuses[0].ready' true
        until [ $(kubectl exec all -- cat /v/log | wc -l) = 4 ]; do sleep 0.2; done; kubectl exec all -- cat /v/log; field pod/all phase",
        "init\nmain\ninit\nmain\nRunning",
    ),
    (
        "await pod/port phase Running; run same-port : 'ports: [{containerPort: 80, hostPort: 8099}]'
        await pod/same-port phase Failed; field pod/same-port reason",
        "NodePorts",
    ),
    // A memory limit below the present usage is not applied.
    (
        r#"await pod/full phase Running; until kubectl exec full -- test -e /tmp/full 2> /dev/null; do sleep 0.2; done
        resize full '{"limits": {"memory": "16Mi"}}'; await pod/full 'conditions[?(@.type=="PodResizeInProgress")].reason' Error
        field pod/full 'containerStatuses[0].resources.limits.memory'; kubectl exec full -- rm /dev/shm/file
        await pod/full 'containerStatuses[0].resources.limits.memory' 16Mi; field pod/full 'containerStatuses[0].restartCount'"#,
        "64Mi\n0",
    ),
    // A resize is deferred until the node has room.
    (
        r#"most=$(($(field node/host-2 allocatable.cpu) * 600))m
        run large : "resources: {requests: {cpu: $most}}"; run small : 'resources: {requests: {cpu: 1m}}'
        await pod/large phase Running; await pod/small phase Running; resize small '{"requests": {"cpu": "'$most'"}}'
        await pod/small 'conditions[?(@.type=="PodResizePending")].reason' Deferred; field pod/small 'containerStatuses[0].allocatedResources.cpu'
        resize large '{"requests": {"cpu": "1m"}}'
        until [ $(field pod/small 'containerStatuses[0].resources.requests.cpu') != 1m ]; do sleep 0.2; done
        field pod/small 'conditions[?(@.type=="PodResizePending")].reason'"#,
        "1m",
    ),
    // User namespaces and recursive read-only mounts need containerd 2.
    (
        r#"if [ "$(field node/host-2 'runtimeHandlers[0].features.userNamespaces')" = true ]; then
            await pod/users phase Running; read -r inside outside length <<< "$(kubectl exec users -- cat /proc/self/uid_map)"
            [[ $inside = 0 && $outside -ge 1073741824 && $length = 65536 && $(kubectl exec users -- stat -c %u /v) = 0 ]]
            [ $(field pod/users 'containerStatuses[0].volumeMounts[0].recursiveReadOnly') = Enabled ]
            [ $(field pod/users 'containerStatuses[0].user.linux.uid') = 0 ]
        else
            [[ $(field node/host-2 nodeInfo.containerRuntimeVersion) = containerd://1.* ]]
            until [[ $(field pod/users containerStatuses) = *'does not support user namespaces'* ]]; do sleep 0.2; done
        fi"#,
        "",
    ),
    (
        "await pod/claims 'containerStatuses[0].state.waiting.reason' CreateContainerConfigError; cat warning",
        "Warning: spec.resourceClaims has no effect here yet, and the Pod does not start",
    ),
    (r"await node/host-2 'allocatable.example\.com/dongle' 4", ""),
    // A restart of the agent leaves the Pods running, and the shutdown of the host ends them.
    (
        r#"on() { ssh -n root@10.0.0.2 "$@"; }
        on "sed -i 's/--runtime cri/& --shutdown-grace-period 30s --system-reserved cpu=100m/' /etc/systemd/system/quiltd-agent.service"
        cpus=$(field node/host-2 capacity.cpu); on systemctl restart quiltd-agent; await node/host-2 allocatable.cpu $((cpus * 1000 - 100))m
        on systemctl restart quiltd-agent; until kubectl exec image -- true 2> /dev/null; do sleep 0.2; done
        field pod/image 'containerStatuses[0].restartCount'
        on 'touch /run/stopping; systemctl stop quiltd-agent; rm /run/stopping'
        field pod/image phase; field pod/image reason; field pod/image 'containerStatuses[0].state.terminated.signal'
        field pod/image 'conditions[?(@.type=="DisruptionTarget")].reason'"#,
        "0\nFailed\nTerminated\n\nTerminationByKubelet",
    ),
    (
        "ssh -n root@10.0.0.2 systemctl start quiltd-agent; kubectl wait --for=condition=Ready node/host-2 --timeout=2m > /dev/null
        kubectl delete pods --all > /dev/null
        until ! ssh -n root@10.0.0.2 grep -q /var/lib/quilt-agent/pods /proc/self/mountinfo; do sleep 0.2; done",
        "",
    ),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    super::run_checks(hosts, PRELUDE, START, &CHECKS).await
}
