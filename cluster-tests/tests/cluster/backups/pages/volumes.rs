//! Runs the manual's pages about backups and restores of volumes, on simulated hosts. Between the pages' commands, the
//! scripts here kill agents, damage the bucket and fill disks.
//!
//! Agents back up volumes with restic. A *repository* is the restic repository of one PersistentVolumeClaim, in the S3
//! bucket.

use anyhow::Result;
use cluster_tests::hosts::Hosts;
use cluster_tests::pages;

use super::{CREATE_BUCKET, add_logs, split_page, start_store_and_replicas};

/// Shell functions for all scripts. `fails TEXT COMMAND…` expects the command to fail and to print the text.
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
take() { await quiltd backup volume take data-db-0; }
newest() { quiltd backup volume list data-db-0 -o json | jq -r ".backups[-1].$1"; }
filer=http://127.0.0.1:8888
repository=$(quiltd backup volume password -o jsonpath={.repository} | sed 's|.*/backups/|/buckets/backups/|')/default/data-db-0
entries() { curl -fsS -H 'Accept: application/json' "$filer$1/?limit=1000" | jq -r '.Entries[]? | "\(.FileSize) \(.FullPath)"'; }
largest_pack() { for part in $(entries $repository/data | cut -d ' ' -f 2); do entries $part; done | sort -n | tail -1 | cut -d ' ' -f 2; }
describe_claim() { kubectl get pod/db-0 pvc/data-db-0 -o 'jsonpath={..metadata.uid} {..deletionTimestamp} {..restartCount}'; }
fails() { ! "${@:2}" > said 2>&1 && grep "$1" said || { cat said; false; }; }
"#;

/// Kills the agent during backups: first after restic has finished but before the `after-backup` hook has, and then
/// while restic uploads.
///
/// That hook is a command in an annotation of the Pod, which the agent runs in the Pod after each backup. The script
/// also checks pruning, and the tenant's *budget*, which limits the bytes of its backups.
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

# Kill the agent while restic uploads. The killed restic leaves its lock in the repository, and the restarted agent
# must still take the requested backup.
on_node "head -c 20M /dev/urandom > $data/noise; chown 7:8 $data $data/noise; chmod 2750 $data; ln -s /etc $data/link"
on_node "truncate --size 8M $data/holes"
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

# When the backups of a tenant exceed its budget, a new backup fails with an error that names the budget. Pruning and
# erasing must still work.
quiltd tenant budget set default --backup-bytes 1MiB
fails 'exceeded budget' quiltd backup volume take data-db-0
quiltd backup volume prune data-db-0 --yes | grep 'kept 1$'
quiltd backup volume erase data-db-0 --which deleted --yes
quiltd tenant budget reset default
on_node "cd $data; sha256sum noise; stat -c '%N %u %g %a' . noise link; du -k holes" > described
"#;

/// Kills the agent while restic restores files, and checks that the application does not notice.
const INTERRUPT_RESTORE: &str = r#"
before=$(describe_claim)
slow_down
quiltd backup volume restore data-db-0 --yes & restoring=$!
await on_node "ls -d $volumes/.fill/*/target/*"
crash
[ "$(describe_claim)" = "$before" ]
resume
wait $restoring
new=$volumes/$(kubectl get pvc data-db-0 -o 'jsonpath={.spec.volumeName}')
[ "$(on_node "cd $new; sha256sum noise; stat -c '%N %u %g %a' . noise link; du -k holes")" = "$(< described)" ]
await on_node "[ -z \"\$(ls -A $volumes/.fill)\" ]"
kubectl get pvc data-db-0 -o 'jsonpath={.metadata.annotations}' | grep backup-keep-daily

quiltd undo last --yes
[ "$volumes/$(kubectl get pvc data-db-0 -o 'jsonpath={.spec.volumeName}')" = "$data" ]
kubectl delete pv "${new##*/}"
kubectl rollout status statefulset/db
"#;

/// Checks that neither a full disk nor a damaged backup stops the application.
const FAIL_RESTORES: &str = r#"
before=$(describe_claim)
on_node "mount -t tmpfs -o size=24m tmpfs $volumes/.fill"
fails 'the disk has no room: the data takes' quiltd backup volume restore data-db-0 --yes
await on_node "umount $volumes/.fill"

curl -fsS -X DELETE "$filer$(largest_pack)"
fails 'each claim still has its data' quiltd backup volume restore data-db-0 --yes
[ "$(describe_claim)" = "$before" ]
await eval 'quiltd status | grep "at risk"'
await eval 'quiltd status | grep "claim default/data-db-0 .* has failed the verification"'
[ "$(newest integrity)" = doubtful ]
await eval '[ "$(kubectl get pv -o name | wc -l) $(kubectl -n kube-system get job,pvc -o name)" = "1 " ]'
"#;

/// Checks that a new backup repairs a damaged repository: first when the claim no longer has the damaged backup's data,
/// and then after damage that `quiltd backup volume verify` has not yet found.
const REPAIR_DAMAGE: &str = r#"
damaged=$(newest id)
on_node "head -c 1M /dev/urandom > $data/noise"
take | grep "is repaired; backup ${damaged::8} is damaged"
fails "${damaged::8} is damaged" quiltd backup volume verify data-db-0
[ "$(newest integrity)" = intact ]
quiltd backup volume prune data-db-0 --yes

head -c 1M /dev/urandom | curl -fsS -T - "$filer$(largest_pack)"
take | grep 'is repaired$'
quiltd backup volume verify data-db-0
await eval 'quiltd status | grep healthy'
"#;

/// Checks that a backup is marked as `files-changed` if files change while it is taken.
///
/// It then pauses the application with a `before-backup` hook that hangs, and checks that the backup fails and the
/// `after-backup` hook ends the pause at the Pod's `backup-pause-limit`.
const MARK_BACKUPS: &str = r#"
on_node "cd $data; touch busy; (while [ -e busy ]; do date > clock; sleep 0.05; done) < /dev/null &> /dev/null &"
take | grep 'not of one moment: files changed'
[ "$(newest consistency)" = files-changed ]
on_node "rm $data/busy"

kubectl annotate pod db-0 --overwrite volumes.quilt.sh/before-backup='touch /data/paused; sleep 600' \
    volumes.quilt.sh/after-backup='rm /data/paused' volumes.quilt.sh/backup-pause-limit=1s
await fails 'to end the pause of the application' quiltd backup volume take data-db-0
on_node "[ ! -e $data/paused ]"
kubectl annotate pod db-0 volumes.quilt.sh/before-backup- volumes.quilt.sh/after-backup- volumes.quilt.sh/backup-pause-limit-
take
"#;

/// Checks that backups are still listed without the repository's directory `catalog`, which quiltd 0.4.0 did not write,
/// and after a snapshot file was uploaded again, which changes its modification time.
const FORGET_CATALOGUE: &str = r#"
list() { quiltd backup volume list data-db-0 -o json | jq -c '[.backups[] | [.id, .volume]]'; }
before=$(list)
curl -fsS -X DELETE "$filer$repository/catalog?recursive=true"
first=$filer$repository/snapshots/$(jq -r '.[0][0]' <<< "$before")
curl -fsS "$first" > snapshot; curl -fsS -X DELETE "$first"; curl -fsS -T snapshot "$first"
[ "$(newest consistency) $(list)" = "unknown $before" ]
"#;

/// Kills the host of `$node`. That destroys its files, which are in memory.
pub(super) const DESTROY_HOST: &str =
    r#"n=${node#host-}; ip link delete "$node"; kill -KILL "$(< /run/hosts/10.0.0.$n)"; rm /run/hosts/10.0.0.$n"#;

/// Makes the next restore harder.
///
/// The script rotates the root key (the control plane's encryption key) after the backups, and leaves a lock in the
/// repository, as the lost node might have, that is too young for restic to count as stale.
const LOSE_NODE: &str = r#"
quiltd operator keys rotate-root --yes
restic check --read-data --limit-download 1 > /dev/null & checking=$!
await eval '[ -n "$(entries $repository/locks)" ]'
kill -KILL $checking
"#;

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn a_claim_outlives_its_node_and_crashes_of_its_agent() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    add_logs(&hosts, follow(&hosts).await).await
}

pub(super) async fn start_with_bucket(hosts: &Hosts) -> Result<()> {
    start_store_and_replicas(hosts).await?;
    hosts.start_agents(&[4, 5], "").await?;
    hosts.run(CREATE_BUCKET).await?;
    hosts.follow(&split_page(pages::S3_BACKUPS, "keys export")?.0).await
}

async fn follow(hosts: &Hosts) -> Result<()> {
    let (before, after) = split_page(pages::VOLUME_RESTORES, "delete node")?;

    start_with_bucket(hosts).await?;
    hosts.follow_page(pages::VOLUME_BACKUPS).await?;
    for script in [INTERRUPT_BACKUPS, INTERRUPT_RESTORE, FAIL_RESTORES, REPAIR_DAMAGE, MARK_BACKUPS, FORGET_CATALOGUE] {
        hosts.run(&format!("{FUNCTIONS}{script}")).await?;
    }

    hosts.follow(&before).await?;
    hosts.run(&format!("{FUNCTIONS}{DESTROY_HOST}{LOSE_NODE}")).await?;
    hosts.follow(&after).await?;
    hosts.run("quiltd backup volume take data-db-0").await.map(drop)
}
