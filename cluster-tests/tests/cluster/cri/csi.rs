//! Checks the volumes of a CSI driver on host-1. The driver is this crate's example program `csi_driver`, in a Pod.
//! Scripts stand in for CSI's external attacher and resizer.

use anyhow::{Context, Result};
use cluster_tests::binary;
use cluster_tests::hosts::Hosts;
use quilt_test_support::Rng;

use super::run_checks;

/// Shell functions for all scripts. `claim NAME MODE` creates a volume with its claim. `run POD VOLUME USE` creates a
/// Pod with the volume `v`, where `USE` is the container's `volumeMounts` or `volumeDevices`. `grow NAME` expands a
/// claim as the external resizer does, and leaves the resize of the file system to the node.
const PRELUDE: &str = r#"kubectl() { command kubectl -n csi "$@"; }
    on() { ssh -n root@10.0.0.1 "set -e; $1"; }
    eventually() { until eval "$1" &> /dev/null; do sleep 0.2; done; }
    ready() { kubectl wait --for=condition=Ready --timeout=3m "${@/#/pod/}" > /dev/null; }
    remove() { kubectl delete pod --timeout=3m "$@" > /dev/null; }
    warned() { eventually "kubectl events --for pod/$1 | grep -F '$2'"; }
    status() { kubectl get node host-1 -o "jsonpath={.status.$1}"; }
    mounts() { on 'grep /var/lib/kubelet/ /proc/mounts | grep -c csi || true'; }
    create() { kubectl create -f - > /dev/null; }
    claim() {
        create <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi},
  volumeMode: $2, storageClassName: disks, mountOptions: [noatime],
  csi: {driver: disks.example.com, volumeHandle: $1, fsType: ext4, volumeAttributes: {tier: fast},
    nodeStageSecretRef: {namespace: csi, name: key}, nodeExpandSecretRef: {namespace: csi, name: later}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1}, spec: {accessModes: [ReadWriteOnce], volumeMode: $2,
  volumeName: $1, storageClassName: disks, resources: {requests: {storage: 1Mi}}}}
END
    }
    grow() {
        kubectl patch pvc $1 -p '{"spec": {"resources": {"requests": {"storage": "2Mi"}}}}'
        kubectl patch pv $1 -p '{"spec": {"capacity": {"storage": "2Mi"}}}'
        kubectl patch pvc $1 --subresource=status -p '{"status": {"conditions": [{"type": "FileSystemResizePending", "status": "True"}]}}'
    } > /dev/null
    run() {
        create <<END
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: host-1, terminationGracePeriodSeconds: 1,
  securityContext: {runAsUser: 1000, fsGroup: 2000},
  volumes: [{name: v, ${2:-$files}}],
  containers: [{name: main, image: "nginx:1.21", command: [sh, -c, "trap exit TERM; sleep 999 & wait"], ${3:-$mounted}}]}}
END
    }
    files='persistentVolumeClaim: {claimName: files}'
    mounted='volumeMounts: [{name: v, mountPath: /v}, {name: v, mountPath: /part, subPath: part}]'
    device='volumeDevices: [{name: v, devicePath: /dev/xvda}]'"#;

/// Creates the disks, the driver's Pod and objects, and the claims.
const INSTALL: &str = r#"kubectl create namespace csi; kubectl create secret generic key --from-literal=password=open
    on 'mkdir -p /var/lib/disks/{files,failing,locked}; mount --bind -o ro /var/lib/disks/locked{,}
        mknod /var/lib/disks/raw b 60 5'
    create <<END
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disks.example.com}, spec: {podInfoOnMount: true,
  volumeLifecycleModes: [Persistent, Ephemeral], tokenRequests: [{audience: vault}], requiresRepublish: true}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: disks}, provisioner: disks.example.com, allowVolumeExpansion: true}
---
{apiVersion: v1, kind: Pod, metadata: {name: driver}, spec: {nodeName: host-1, hostNetwork: true, terminationGracePeriodSeconds: 0,
  containers: [{name: main, image: "nginx:1.21", securityContext: {privileged: true},
    command: [sh, -c, "while :; do LD_LIBRARY_PATH=/libraries/$(uname -m)-linux-gnu /var/lib/disks/csi_driver; done"],
    volumeMounts: [{name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional},
      {name: disks, mountPath: /var/lib/disks}, {name: libraries, mountPath: /libraries}]}],
  volumes: [{name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}, {name: disks, hostPath: {path: /var/lib/disks}},
    {name: libraries, hostPath: {path: /usr/lib}}]}}
END
    claim files Filesystem; claim raw Block; claim absent Filesystem; claim failing Filesystem; claim locked Filesystem"#;

/// Marks every VolumeAttachment as attached, in the background.
const ATTACHER: &str = r#"kubectl get volumeattachments --watch -o name | while read -r name; do
        kubectl patch $name --subresource=status --type=merge -p '{"status": {"attached": true, "attachmentMetadata": {"device": "x"}}}' || true
    done &> /dev/null &"#;

/// Waits until nothing is left of any volume of the driver, except its data.
const NOTHING_LEFT: &str = r#"eventually '[ -z "$(status volumesInUse)$(kubectl get volumeattachments -o name)" ]'
    mounts; on 'cd /var/lib; find quilt-agent/csi -mindepth 1; find kubelet -name globalmount -o -name vol_data.json -o -name "*~csi"
        comm -23 <(ls kubelet/pods) <(ls quilt-agent/pods)
        cat disks/files/note; [ ! -e disks/wrong ] || cat disks/wrong'"#;

const KILL_AGENT: &str = "systemctl kill --signal=KILL quiltd-agent; systemctl restart quiltd-agent";

/// Scripts with their expected output, for the time before the attacher runs.
const BEFORE_ATTACHING: [(&str, &str); 3] = [
    (
        r"eventually 'kubectl get csinode host-1'; kubectl get csinode host-1 -o 'jsonpath={.spec.drivers[0]}'",
        r#"{"allocatable":{"count":9},"name":"disks.example.com","nodeID":"id-1","topologyKeys":["disks.example.com/rack"]}"#,
    ),
    ("kubectl get nodes -l disks.example.com/rack=r1 -o name", "node/host-1"),
    (
        "run one; warned one 'the volume is not attached yet'; status volumesInUse; mounts",
        r#"["kubernetes.io/csi/disks.example.com^files"]0"#,
    ),
];

/// Scripts with their expected output, for the time after the attacher has started.
const USING: [(&str, &str); 11] = [
    (
        "run two; ready one two; kubectl exec one -- sh -c 'echo kept > /v/note; stat -c %a:%g /v'; mounts",
        "2775:2000\n3",
    ),
    (
        r#"on 'cat /var/lib/disks/files.stage' | tr -d '"' | grep -oE 'fs_type: ext4|noatime|password: open|tier: fast' | xargs"#,
        "fs_type: ext4 noatime password: open tier: fast",
    ),
    (
        r#"on "cd /var/lib/kubelet; cat plugins/*/csi/*/*/vol_data.json pods/$(kubectl get pod one -o jsonpath={.metadata.uid})/*/*/*/vol_data.json" |
            grep -oE '"\w+":"[^"]*' | sed "s/$(kubectl get volumeattachments -o jsonpath={..metadata.name})/ID/" | tr -d '"' | sort | xargs"#,
        "attachmentID:ID driverName:disks.example.com driverName:disks.example.com nodeName:host-1 specVolID:files \
         volumeHandle:files volumeHandle:files volumeLifecycleMode:Persistent",
    ),
    (
        r#"run inline 'csi: {driver: disks.example.com, nodePublishSecretRef: {name: key}}'; ready inline
        kubectl exec inline -- cat /v/request | tr -d '"\\' | grep -oE 'password: open|pod.name: inline|vault:.(exp|token)' | xargs
        first=$(on 'stat -c %y /var/lib/disks/csi-*.publish')
        eventually '[ "$(on "stat -c %y /var/lib/disks/csi-*.publish")" != "$first" ]'"#,
        "password: open pod.name: inline vault:{exp",
    ),
    (
        r#"run raw 'persistentVolumeClaim: {claimName: raw}' "$device"; ready raw; kubectl exec raw -- stat -c '%F %t:%T' /dev/xvda"#,
        "block special file 3c:5",
    ),
    (
        r#"run mixed "$files" "$device"; warned mixed 'volume v has volumeMode Filesystem, but is specified in volumeDevices'
        run absent 'persistentVolumeClaim: {claimName: absent}'
        warned absent 'MountVolume.MountDevice failed for volume "absent" : rpc error: code = NotFound desc = no such disk'
        run unknown 'csi: {driver: other.example.com}'; warned unknown 'volume mode "Ephemeral" not supported by driver'
        run failing 'persistentVolumeClaim: {claimName: failing}'; warned failing 'mounted, but failed'
        run locked 'persistentVolumeClaim: {claimName: locked}' 'volumeMounts: [{name: v, mountPath: /v}]'; ready locked
        remove mixed absent unknown inline raw failing locked; mounts"#,
        "3",
    ),
    (
        r#"metrics() { kubectl get --raw /api/v1/nodes/host-1/proxy/metrics | grep '^kubelet_volume_stats_used_bytes.*"files"'; }
        eventually metrics; metrics | cut -d ' ' -f 2"#,
        "300.0",
    ),
    // A new Pod waits for the expansion of its volume.
    (
        r#"kubectl create secret generic later > /dev/null; on 'touch /var/lib/disks/full'; grow locked
        run late 'persistentVolumeClaim: {claimName: locked}' 'volumeMounts: [{name: v, mountPath: /v}]'
        eventually "kubectl get pod late -o jsonpath={..waiting.message} | grep 'NodeExpandVolume failed.*no room'"
        on 'rm /var/lib/disks/full'; ready late
        kubectl get pvc locked -o jsonpath={.status.capacity.storage}; remove late"#,
        "2Mi",
    ),
    (
        r#"grow files
        kubectl wait pvc/files --for=jsonpath={.status.capacity.storage}=2Mi --timeout=3m -o 'jsonpath={.status.conditions}'
        on 'grep -o "required_bytes: [0-9]*" /var/lib/disks/files.expand'"#,
        "required_bytes: 2097152",
    ),
    // This simulates a restart of the host: the containers and all mounts are gone, and only the files in which the
    // agent has recorded the volumes are left.
    (
        r#"on 'systemctl kill --signal=KILL quiltd-agent; pkill -KILL -f "^sh -c trap"; while pgrep -f "^sleep 999"; do sleep 0.1; done
            grep -oE "/var/lib/kubelet/[^ ]*(/mount|globalmount) " /proc/mounts | xargs umount; systemctl restart quiltd-agent' > /dev/null
        kubectl wait pod/one pod/two --for='jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout=3m > /dev/null
        ready one two; kubectl exec two -- cat /v/note; mounts"#,
        "kept\n3",
    ),
    // A Pod is not gone before its volume is unmounted, unless it is deleted by force.
    (
        r#"remove one; mounts; on 'mv /var/lib/kubelet/plugins_registry/*.sock /var/lib/kubelet/away'
        remove two --wait=false; warned two 'not found in the list of registered CSI drivers'; kubectl get pod two -o name
        eventually '[ "$(kubectl get csinode host-1 -o "jsonpath={.spec.drivers[*].name}")" = "" ]'
        remove two --force 2> /dev/null; run two 'emptyDir: {}'; ready two; remove two; on 'pkill -x csi_driver'"#,
        "2\npod/two",
    ),
];

/// Checks that `quiltd agent reset` deletes no file of a CSI volume or of a `local` volume, although both are mounted
/// below the kubelet's directory.
const RESET: &str = r#"on 'mkdir /var/lib/local; echo kept > /var/lib/local/note'; create <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: local}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi},
  storageClassName: local, local: {path: /var/lib/local},
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: local}, spec: {accessModes: [ReadWriteOnce],
  volumeName: local, storageClassName: local, resources: {requests: {storage: 1Mi}}}}
END
    run one; run local 'persistentVolumeClaim: {claimName: local}'; ready one local
    on 'ls /var/lib/kubelet/pods/*/volumes/*/local/note; systemctl stop quiltd-agent; quiltd agent reset --yes' > /dev/null; mounts
    on 'ls /var/lib/kubelet/pods; cat /var/lib/disks/files/note /var/lib/local/note'"#;

/// Runs all checks. In each of `rounds` rounds, the agent or the driver is killed while Pods start and while they end.
pub(super) async fn check(hosts: &Hosts, rounds: usize) -> Result<()> {
    let disks = hosts.root_of(1)?.join("var/lib/disks");
    std::fs::create_dir(&disks)?;
    std::fs::copy(binary::example("csi_driver")?, disks.join("csi_driver"))?;

    run_checks(hosts, PRELUDE, INSTALL, &BEFORE_ATTACHING).await?;
    run_checks(hosts, PRELUDE, ATTACHER, &USING).await?;
    let nothing_left = [(NOTHING_LEFT, "0\nkept")];
    run_checks(hosts, PRELUDE, "", &nothing_left).await?;

    let mut rng = Rng::new(1);
    for round in 0..rounds {
        let victim = [KILL_AGENT, "pkill -KILL -x csi_driver"][round % 2];
        // Each kill comes shortly after the first mount of the starting Pods, or the first unmount of the ending Pods,
        // so that it can interrupt the remaining ones.
        let [starting, ending] = [("-ge 1", rng.below(150)), ("-le 2", rng.below(150))].map(|(count, ms)| {
            format!("on 'until [ $(grep /var/lib/kubelet/ /proc/mounts | grep -c csi) {count} ]; do :; done; sleep {ms}e-3; {victim}'")
        });
        let script = format!(
            "{starting} & run one; run two; wait $!; ready one two; kubectl exec two -- cat /v/note; mounts
            {ending} & remove one two; wait $!"
        );
        let checks = [(&*script, "kept\n3"), nothing_left[0]];
        run_checks(hosts, PRELUDE, "", &checks).await.with_context(|| format!("round {round}"))?;
    }

    run_checks(hosts, PRELUDE, "", &[(RESET, "0\nkept\nkept")]).await
}
