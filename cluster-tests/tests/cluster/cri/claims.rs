//! Checks PersistentVolumeClaims with real containers on host-2: NFS volumes, the reported size of a claim, and the
//! removal of a deleted claim's data under disk pressure.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

use super::run_checks;

/// Shell functions for all scripts. `run POD VOLUME` creates a Pod that has the volume at `/v`.
const PRELUDE: &str = r#"kubectl() { command kubectl -n claims "$@"; }
    on() { ssh -n root@10.0.0.2 "set -e; $1"; }
    eventually() { until eval "$1" &> /dev/null; do sleep 0.2; done; }
    ready() { kubectl wait --for=condition=Ready --timeout=3m "${@/#/pod/}" > /dev/null; }
    warned() { eventually "kubectl events --for pod/$1 | grep -F '$2'"; }
    create() { kubectl create -f - > /dev/null; }
    run() {
        create <<END
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: host-2, terminationGracePeriodSeconds: 1, volumes: [{name: v, $2}],
  containers: [{name: main, image: "nginx:1.21", volumeMounts: [{name: v, mountPath: /v}]}]}}
END
    }"#;

/// Creates the volumes, claims and Pods, and writes 60 MiB into the 1 MiB claim `large`.
const OBJECTS: &str = r#"kubectl create namespace claims; create <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: shared}, spec: {accessModes: [ReadWriteMany], capacity: {storage: 1Mi},
  mountOptions: [nfsvers=4.1, bg], nfs: {server: 10.0.0.2, path: /}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: shared},
  spec: {accessModes: [ReadWriteMany], storageClassName: "", resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: large},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
END
    run stays 'emptyDir: {}'; run large 'persistentVolumeClaim: {claimName: large}'; ready stays large
    kubectl exec large -- dd if=/dev/zero of=/v/file bs=1M count=60"#;

/// Exports `/var/lib/export` over NFS. That needs a kernel with NFS, which only the virtual machine of `cargo xtask vm`
/// has. Elsewhere, a script stands in for `mount.nfs`.
const EXPORT: &str = r#"on 'mkdir -m 777 /var/lib/export'
    if grep -qw quiltd.vm /proc/cmdline; then
        on 'mkdir -p /var/lib/nfs/v4recovery; touch /var/lib/nfs/{etab,rmtab}; mount -t nfsd nfsd /proc/fs/nfsd
            exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 10.0.0.0/24:/var/lib/export
            rpc.mountd -N 3 > /dev/null 2>&1; rpc.nfsd -N 3 --grace-time 10 1'
        run writer 'persistentVolumeClaim: {claimName: shared}'
    else
        run writer 'persistentVolumeClaim: {claimName: shared}'; warned writer 'install the package nfs-common'
        cat > mount.nfs <<'END'
#!/bin/sh
case "$1 $3 $4" in
    "10.0.0.2:/ -o nfsvers=4.1,fg" | "10.0.0.2:/ -o ro,fg") mount --bind /var/lib/export "$2" ;;
    *) echo "mount.nfs: mounting $1 failed, reason given by server: No such file or directory" >&2; exit 32 ;;
esac
END
        chmod +x mount.nfs; scp mount.nfs root@10.0.0.2:/usr/sbin/
    fi"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 5] = [
    (
        "run reader 'nfs: {server: 10.0.0.2, path: /, readOnly: true}'; run wrong 'nfs: {server: 10.0.0.2, path: /absent}'
        ready writer reader; kubectl exec writer -- sh -c 'echo shared > /v/note'
        kubectl exec reader -- sh -c 'cat /v/note; touch /v/other 2>&1 | grep -o Read-only'; warned wrong 'No such file or directory'
        on 'cat /var/lib/kubelet/pods/*/volumes/kubernetes.io~nfs/{shared,v}/note'",
        "shared\nRead-only\nshared\nshared",
    ),
    (
        "kubectl delete pod writer reader wrong > /dev/null; on 'cat /var/lib/export/note; ! grep -e /volumes/v -e io~nfs /proc/mounts'",
        "shared",
    ),
    (
        r#"kubectl wait pvc/large --for='jsonpath={.metadata.annotations.volumes\.quilt\.sh/used}=60Mi' --timeout=3m > /dev/null
        warned large 'the files of claim "large" exceed its size'
        kubectl get --raw /api/v1/nodes/host-2/proxy/metrics | sed -n 's/^kubelet_volume_stats_used_bytes.*"large".* //p'"#,
        "62914560.0",
    ),
    (
        "kubectl get pvc large -o jsonpath={.spec.volumeName} > volume; kubectl delete pod/large pvc/large > /dev/null
        kubectl wait pv/$(< volume) --for=jsonpath={.status.phase}=Released --timeout=3m > /dev/null
        on \"ls /var/lib/quilt-agent/volumes/$(< volume)\"",
        "file",
    ),
    (
        r#"on 'cd /var/lib/quilt-agent; mount -o remount,size=$(($(df --output=used . | tail -n 1) + 2048))k $PWD'
        kubectl wait --for=delete pv/$(< volume) --timeout=3m > /dev/null; on 'ls /var/lib/quilt-agent/volumes'
        eventually "command kubectl events | grep 'DataDeletedEarly.*claims/large'"; kubectl get pod stays -o jsonpath={.status.phase}"#,
        "Running",
    ),
];

/// Gives the agent of host-2 a file system of its own, so that a check can fill it without harming the replica on that
/// host.
pub(super) async fn prepare(hosts: &Hosts) -> Result<()> {
    hosts.run_on(2, "mount --mkdir -t tmpfs -o mode=700 tmpfs /var/lib/quilt-agent").await.map(drop)
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    run_checks(hosts, PRELUDE, &format!("{OBJECTS}\n{EXPORT}"), &CHECKS).await
}
