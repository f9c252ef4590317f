//! Runs the manual's pages about the rehearsal of a restore, and about a restore after the loss of all hosts.
//!
//! A *rehearsal* starts a second copy of the control plane from its backups. That copy may only read the S3 bucket with
//! the backups. The restore has nothing but the bucket and the *root key*, which decrypts the backups. The test in
//! `database.rs` calls `follow` as its last step, on the simulated hosts that it has set up.

use anyhow::{Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::pages;

/// Kills all hosts of the original control plane, whose files are in memory. This comes before the rehearsal, so that
/// only the rehearsal's copy could change the bucket.
const LOSE_HOSTS: &str = r#"
quiltd operator keys export root.key
quiltd backup take
for n in 5 4 3 2 1; do
    [ -e /run/hosts/10.0.0.$n ] || continue
    ip link delete host-$n; kill -KILL "$(< /run/hosts/10.0.0.$n)"; rm /run/hosts/10.0.0.$n
done
for n in 6 7; do
    scp agent/etc/quilt-agent/registries.yaml root@10.0.0.$n:/etc
    ssh -n 10.0.0.$n 'mkdir /etc/quiltd; echo registries-file: /etc/registries.yaml > /etc/quiltd/agent.yaml'
done
"#;

/// Prints the name, the time and the hash of each file in the bucket.
const LIST_BUCKET: &str =
    "curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 --user EXAMPLEID:example-secret http://127.0.0.1:8333/backups";

/// Sends the rehearsal's copy every command that would write to the bucket, and then kills its host.
const USE_COPY: &str = r#"
export QUILTD_ADDRESS=https://10.0.0.7:6443 KUBECONFIG=$PWD/rehearsal.kubeconfig
[ "$(orders | xargs)" = 'lamp desk' ]
quiltd backup take
quiltd backup prune --yes
for command in take verify 'prune --yes' 'erase --which all --yes'; do
    ! quiltd backup volume $command dumps-db-0 --namespace shop 2> said && grep read-only said || { cat said; false; }
done
ip link delete host-7; kill -KILL "$(< /run/hosts/10.0.0.7)"; rm /run/hosts/10.0.0.7
"#;

/// Deletes all of the administrator's credentials, except the keys of the bucket and the root key.
const LOSE_CREDENTIALS: &str = r#"
rm -rf agent cp default.key ./*.kubeconfig .cache .config .kube
{ declare -p store; declare -f sql orders; } > /run/variables
"#;

/// Checks that the restored control plane goes on taking backups, until its access to the bucket is made read-only.
const USE_SUCCESSOR: &str = r#"
[ "$(orders | xargs)" = 'lamp desk' ]
quiltd backup volume take dumps-db-0 --namespace shop
quiltd backup schedule --read-only | grep 'read-only'
! quiltd backup volume take dumps-db-0 --namespace shop 2> said && grep read-only said || { cat said; false; }
"#;

pub(super) async fn follow(hosts: &Hosts) -> Result<()> {
    hosts.run(LOSE_HOSTS).await?;
    let before = hosts.run(LIST_BUCKET).await?;
    ensure!(before.contains("/dumps-db-0/snapshots/"), "{before}");
    ensure!(before.contains("<IsTruncated>false"), "{before}");

    hosts.follow_page(pages::REHEARSAL).await?;
    hosts.run(USE_COPY).await?;
    let after = hosts.run(LIST_BUCKET).await?;
    ensure!(after == before, "the rehearsal has changed the bucket from\n{before}\nto\n{after}");

    hosts.run(LOSE_CREDENTIALS).await?;
    hosts.follow_page(pages::TOTAL_LOSS).await?;
    hosts.run(USE_SUCCESSOR).await.map(drop)
}
