//! Checks that a node has what monitoring tools expect of a kubelet: log files for a log collector, and metrics for
//! scrapers.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

/// Shell functions for all scripts. `has PATH PATTERN` waits until the node's response at `PATH` has a matching line.
const PRELUDE: &str = r#"kubectl() { command kubectl -n tools "$@"; }
    get() { kubectl get --raw "/api/v1/nodes/host-1/proxy$1"; }
    has() { until grep -Eq "$2" <<< "$(get "$1")"; do sleep 0.5; done; }"#;

/// Starts a log collector and a Pod to observe. The collector is Debian's rsyslog, taken from the host's `/usr`, with
/// the usual mount and file pattern.
const START: &str = r#"kubectl create namespace tools
kubectl create clusterrole collector --verb get --resource pods,namespaces
kubectl create clusterrolebinding collector --clusterrole collector --serviceaccount tools:default
kubectl create -f - <<'END'
apiVersion: v1
kind: ConfigMap
metadata: {name: rsyslog}
data:
  rsyslog.conf: |
    global(workDirectory="/tmp")
    module(load="imfile")
    module(load="mmkubernetes" kubernetesurl="https://kubernetes.default.svc"
      tls.cacert="/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
      tokenfile="/var/run/secrets/kubernetes.io/serviceaccount/token"
      filenamerules="rule=:/var/log/containers/%pod_name:char-to:_%_%namespace_name:char-to:_%_%container_name_and_id:char-to:.%.log"
      containerrules="rule=:%pod_name:char-to:_%_%namespace_name:rest%")
    template(name="line" type="string" string="%$!kubernetes!namespace_name% %$!kubernetes!pod_name% %$!kubernetes!labels!app% %msg%\n")
    input(type="imfile" file="/var/log/containers/*.log" tag="pods" addmetadata="on")
    action(type="mmkubernetes")
    action(type="omfile" file="/tmp/shipped" template="line")
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: rsyslog}
spec:
  selector: {matchLabels: {app: rsyslog}}
  template:
    metadata: {labels: {app: rsyslog}}
    spec:
      nodeSelector: {kubernetes.io/hostname: host-1}
      containers:
      - name: rsyslog
        image: nginx:1.21
        command: [/host/sbin/rsyslogd, -n, -f, /config/rsyslog.conf]
        volumeMounts:
        - {name: logs, mountPath: /var/log, readOnly: true}
        - {name: config, mountPath: /config}
        - {name: programs, mountPath: /host, readOnly: true}
        - {name: programs, mountPath: /usr/lib, subPath: lib, readOnly: true}
      volumes:
      - {name: logs, hostPath: {path: /var/log}}
      - {name: config, configMap: {name: rsyslog}}
      - {name: programs, hostPath: {path: /usr}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: shop, labels: {app: till}}
spec:
  nodeSelector: {kubernetes.io/hostname: host-1}
  terminationGracePeriodSeconds: 1
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: scratch, emptyDir: {}}]
  containers:
  - name: main
    image: nginx:1.21
    command: [sh, -c, "echo sold a hat; head -c 1048576 /dev/zero > /scratch/file; exec nginx -g 'daemon off;'"]
    resources: {limits: {cpu: 100m, memory: 64Mi}}
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 30}
    volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}]
END
kubectl wait --for=condition=Ready pod/shop --timeout=3m
kubectl rollout status daemonset/rsyslog --timeout=3m"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 6] = [
    (
        "until kubectl exec daemonset/rsyslog -- grep -m 1 'a hat' /tmp/shipped 2> /dev/null; do sleep 0.5; done | cut -d ' ' -f 1-3,5-",
        "tools shop till stdout F sold a hat",
    ),
    (
        r#"of='\{container="main",image="docker.io/library/nginx:1.21",name="[0-9a-f]{64}",namespace="tools",pod="shop",id="/[^"]+"\}'
        has /metrics/cadvisor "^container_cpu_cfs_throttled_periods_total$of [0-9]"
        has /metrics/cadvisor "^container_memory_rss$of [1-9]"
        has /metrics/cadvisor '^container_network_receive_bytes_total\{namespace="tools",pod="shop",.*interface="eth0"\} [1-9]'
        has /metrics/cadvisor '^container_memory_working_set_bytes\{id="/"\} [1-9]'
        get /metrics/cadvisor > metrics; grep -E "^container_spec_(cpu_quota|memory_limit_bytes)$of" metrics | cut -d ' ' -f 2"#,
        "10000.0\n67108864.0",
    ),
    (
        r#"has /metrics '^kubelet_volume_stats_available_bytes\{namespace="tools",persistentvolumeclaim="data"\} [1-9]'
        has /metrics/probes '^prober_probe_total\{container="main",.*probe_type="Readiness",result="successful"\} [1-9]'
        has /metrics/slis '^kubernetes_healthcheck\{name="runtime",type="healthz"\} 1'
        has /pods '"name":"shop"'; has /configz '"maxPods":110'
        has /stats/summary '"name":"scratch",[^}]*"usedBytes":10[4-9][0-9]{4}\b'
        has /stats/summary '"pvcRef":\{"name":"data","namespace":"tools"\}'"#,
        "",
    ),
    // Metrics come from the cgroups, so they are served even while containerd is paused.
    (
        "ssh -n root@10.0.0.1 pkill -STOP -x containerd; get /metrics/cadvisor > metrics; ssh -n root@10.0.0.1 pkill -CONT -x containerd
        grep -c '^container_cpu_usage_seconds_total{container=\"main\".*pod=\"shop\"' metrics",
        "1",
    ),
    (
        "until [[ $(kubectl get node host-1 -o jsonpath={.status.images}) = *library/nginx:1.21* ]]; do sleep 0.5; done
        kubectl get node host-1 -o jsonpath={.status.nodeInfo.kubeletVersion} | cut -d + -f 1",
        "v1.36.0",
    ),
    (
        "kubectl delete pod shop > /dev/null
        until [ -z \"$(ssh -n root@10.0.0.1 'find /var/log/pods /var/log/containers -name \"*shop_*\"')\" ]; do sleep 0.2; done",
        "",
    ),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    super::run_checks(hosts, PRELUDE, START, &CHECKS).await
}
