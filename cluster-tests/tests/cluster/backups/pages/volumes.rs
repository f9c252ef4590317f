//! The page about backups of volumes, and what an agent that is killed leaves of a backup and of a restore.

use anyhow::Result;
use cluster_tests::hosts::Hosts;
use cluster_tests::pages;

use super::{CREATE_BUCKET, add_logs, split_page, start_store_and_replicas};

const FUNCTIONS: &str = r#"
node=$(kubectl get pod db-0 -o 'jsonpath={.spec.nodeName}')
volumes=/var/lib/quilt-agent/volumes
data=$volumes/$(kubectl get pvc data-db-0 -o 'jsonpath={.spec.volumeName}')
on_node() { ssh -n "10.0.0.${node#host-}" "$@"; }
await() { until "$@" 2> /dev/null; do sleep 0.05; done; }
count() { quiltd backup volume list -o json | jq '.backups | length'; }
crash() { on_node 'systemctl kill --signal=KILL quiltd-agent'; await on_node '! systemctl is-active quiltd-agent'; }
slow_down() {
    printf '#!/bin/sh\nexec /usr/bin/restic --limit-upload 100 --limit-download 100 "$@"\n' |
        ssh "10.0.0.${node#host-}" 'cat > /run/restic; install /run/restic /usr/local/bin/restic'
}
resume() { on_node 'rm -f /usr/local/bin/restic; systemctl start quiltd-agent'; }
fails() { ! "${@:2}" > said 2>&1 && grep "$1" said || { cat said; false; }; }
"#;

/// At first restic has ended well, but the command after it has not.
const INTERRUPT_BACKUPS: &str = r#"
after='echo >> /data/after; [ ! -e /data/fail ] && until [ -e /data/go ]; do sleep 0.05; done'
kubectl annotate pod db-0 volumes.quilt.sh/after-backup="$after"
on_node "touch $data/fail"
await fails 'after-backup of Pod db-0 has failed' quiltd backup volume take data-db-0
before=$(count)
fails 'after-backup of Pod db-0 has failed' quiltd backup volume take data-db-0
on_node "rm $data/fail $data/after"
kubectl annotate pvc data-db-0 volumes.quilt.sh/backup-request=take --overwrite
await on_node "test -e $data/after"
crash
kubectl annotate pvc data-db-0 volumes.quilt.sh/backup-request-
on_node "rm $data/after; touch $data/go"; resume
await on_node "test -e $data/after && ! grep $volumes/.backup /proc/mounts"
[ "$(count)" = "$before" ]

# This restic leaves its lock, and the next run of the agent takes the backup.
on_node "head -c 20M /dev/urandom > $data/noise; chown 7:8 $data $data/noise; chmod 2750 $data; ln -s /etc $data/link"
slow_down
quiltd backup volume take data-db-0 & taking=$!
await on_node 'ls -l /proc/$(pgrep -x restic)/fd | grep -q restic-temp-pack'
crash
resume
wait $taking
[ "$(count)" = $((before + 1)) ]
kubectl annotate pvc data-db-0 volumes.quilt.sh/backup-keep=1 volumes.quilt.sh/backup-keep-daily=0 \
    volumes.quilt.sh/backup-keep-weekly=0
quiltd backup volume prune data-db-0 --yes | grep 'kept 1$'
quiltd backup volume undelete data-db-0
[ "$(count)" = $((before + 1)) ]

# At its budget a tenant learns the cause, and can still prune.
quiltd tenant budget set default --backup-bytes 1MiB
fails 'exceeded budget' quiltd backup volume take data-db-0
quiltd backup volume prune data-db-0 --yes | grep 'kept 1$'
quiltd backup volume erase data-db-0 --which deleted --yes
quiltd tenant budget reset default
on_node "cd $data; sha256sum noise; stat -c '%N %u %g %a' . noise link" > described
"#;

/// The restore begins on the same node, and its agent is killed while restic writes.
const INTERRUPT_RESTORE: &str = r#"
kubectl cordon --selector "kubernetes.io/hostname!=$node"
slow_down
quiltd backup volume restore data-db-0 --yes & restoring=$!
await on_node "ls -d $volumes/.fill/*/target/*"
crash
new=$volumes/$(kubectl get pvc data-db-0 -o 'jsonpath={.spec.volumeName}')
on_node "test -s $data/noise && [ ! -e $new ]"
resume
wait $restoring
[ "$(on_node "cd $new; sha256sum noise; stat -c '%N %u %g %a' . noise link")" = "$(< described)" ]
await on_node "[ -z \"\$(ls -A $volumes/.fill)\" ]"
kubectl get pvc data-db-0 -o 'jsonpath={.metadata.annotations}' | grep backup-keep-daily
kubectl uncordon --selector "kubernetes.io/hostname!=$node"
"#;

/// The files of a host are in its memory.
const DESTROY_HOST: &str =
    r#"n=${node#host-}; ip link delete "$node"; kill -KILL "$(< /run/hosts/10.0.0.$n)"; rm /run/hosts/10.0.0.$n"#;

/// The backups are older than the root key.
const LOSE_NODE: &str = r#"
quiltd operator keys rotate-root --yes
kubectl delete node "$node"
await eval '[ "$(kubectl get pod db-0 -o "jsonpath={.status.phase}")" = Pending ]'
"#;

/// A new host joins the clone, and its claim has the dump.
const CLONE_WITH_DATA: &str = r#"
quiltd restore --into copy --with-data --yes | tee cloned
grep "claim 'shop/dumps-db-0' will begin with backup" cloned
grep "claim 'shop/data-db-0' has no backup" cloned
[ -z "$(grep 'without the data' cloned)" ]
cluster=$(sed -n "s/^created cluster 'copy' with ID //p" cloned)
quiltd kubeconfig --cluster $cluster --token-file default.key > copy.kubeconfig
KUBECONFIG=copy.kubeconfig
QUILTD_TOKEN_FILE=default.key start-agents 3 < /dev/null
kubectl -n shop rollout status statefulset/db --timeout=3m
ssh -n 10.0.0.3 'grep desk /var/lib/quilt-agent/volumes/*/dump.sql'
"#;

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn a_claim_outlives_its_node_and_crashes_of_its_agent() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    add_logs(&hosts, follow(&hosts).await).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn a_database_survives_three_accidents() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    let (before, after) = split_page(pages::DATABASE, "delete node")?;
    let follow = async {
        start_with_bucket(&hosts).await?;
        hosts.run("serve-images postgres").await?;
        hosts.follow(&before).await?;
        hosts
            .run(&format!("node=$(kubectl -n shop get pod db-0 -o 'jsonpath={{.spec.nodeName}}')\n{DESTROY_HOST}"))
            .await?;
        hosts.follow(&after).await?;
        hosts.run(CLONE_WITH_DATA).await.map(drop)
    };
    add_logs(&hosts, follow.await).await
}

async fn start_with_bucket(hosts: &Hosts) -> Result<()> {
    start_store_and_replicas(hosts).await?;
    hosts.start_agents(&[4, 5], "").await?;
    hosts.run(CREATE_BUCKET).await?;
    hosts.follow(&split_page(pages::S3_BACKUPS, "keys export")?.0).await
}

async fn follow(hosts: &Hosts) -> Result<()> {
    let (before, after) = split_page(pages::VOLUME_BACKUPS, "volume restore")?;
    start_with_bucket(hosts).await?;
    hosts.follow(&before).await?;
    for script in [INTERRUPT_BACKUPS, INTERRUPT_RESTORE, &format!("{DESTROY_HOST}{LOSE_NODE}")] {
        hosts.run(&format!("{FUNCTIONS}{script}")).await?;
    }
    hosts.follow(&after).await
}
