//! Runs the manual's page about backing up a PostgreSQL database, on simulated hosts. Between the page's commands, the
//! scripts here put the database under load, and make dumps and the loading of dumps fail.

use anyhow::Result;
use cluster_tests::hosts::Hosts;
use cluster_tests::pages;

use super::volumes::{DESTROY_HOST, start_with_bucket};
use super::{add_logs, split_page, total_loss};

/// Shell functions for all scripts. `sql` and `orders` are defined by the page.
const FUNCTIONS: &str = r#"
node=$(kubectl -n shop get pod db-0 -o 'jsonpath={.spec.nodeName}')
on_node() { ssh -n "10.0.0.${node#host-}" "$@"; }
in_pod() { kubectl -n shop exec db-0 -c postgres -- "$@"; }
await() { until "$@" 2> /dev/null; do sleep 0.2; done; }
volume_of() { kubectl -n shop get pvc "$1" -o 'jsonpath={.spec.volumeName}'; }
newest() { quiltd backup volume list "$1" --namespace shop -o json | jq -r ".backups[-1].$2"; }
count_transfers() { in_pod psql -U postgres -Atc 'select count(*) from pgbench_history' bank; }
"#;

const CREATE_BANK: &str = r#"
sql 'create database bank'
in_pod pgbench -U postgres --initialize --quiet bank
"#;

/// Starts pgbench's bank transfers, which go on until the database stops.
///
/// The database has two PersistentVolumeClaims: `data-db-0` for its own files, and `dumps-db-0` for an SQL dump. The
/// script takes a backup of `data-db-0` and erases it again, since a restore would prefer it to the dump.
const START_TRANSFERS: &str = r#"
before=$(count_transfers)
in_pod pgbench -U postgres --no-vacuum --client 4 --rate 100 --time 600 bank &> pgbench.log &
await eval '[ $(count_transfers) -gt $before ]'

quiltd backup volume take data-db-0 --namespace shop 2>&1 | grep 'not of one moment'
[ "$(newest data-db-0 consistency)" = files-changed ]
quiltd backup volume erase data-db-0 --namespace shop --which all --yes
count_transfers > transfers
"#;

/// Moves the database to the other node, by a backup and a restore.
const MOVE_DATABASE: &str = r#"
quiltd backup volume take dumps-db-0 --namespace shop
other=host-$((9 - ${node#host-}))
quiltd backup volume restore --node $node --allow-empty --to-node $other --yes
kubectl -n shop wait pod/db-0 --for condition=Ready --timeout 3m
[ "$(kubectl -n shop get pod db-0 -o 'jsonpath={.spec.nodeName}')" = $other ]
"#;

/// Checks that pgbench's database `bank` is consistent. Each transfer adds its amount to an account, a teller, a branch
/// and the history, so the sums over these four tables are equal.
const CHECK_BANK: &str = r#"
[ "$(newest dumps-db-0 consistency)" = one-moment ]
[ $(count_transfers) -ge $(< transfers) ]
sql '\c bank
    select (select count(*) from pgbench_accounts), count(*) from (
        select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers union
        select sum(bbalance) from pgbench_branches union select sum(delta) from pgbench_history) sums' | grep -x '100000|1'
in_pod pg_amcheck -U postgres --install-missing --heapallindexed --parent-check bank
"#;

/// Deletes the claim with the database's files, so that the Pod loads the dump. The first load is killed when it has
/// created the page's table `orders` but not its rows, and the second load fails at the same place. The script then
/// restores an earlier backup of the dump, which lacks the order `desk`, and inserts that order again.
const FAIL_LOADS: &str = r#"
good=$(newest dumps-db-0 id)
dump=/var/lib/quilt-agent/volumes/$(volume_of dumps-db-0)/all.sql
describe_pod() { kubectl -n shop get pod db-0 -o "jsonpath=$1"; }
in_load() { kubectl -n shop exec db-0 -c load -- "$@"; }

on_node "sed -i '/^COPY public.orders/i select pg_sleep(600);' $dump"
kubectl -n shop delete pvc/data-db-0 pod/db-0 --wait=false
await eval "in_load psql -U postgres -c 'select wait_event from pg_stat_activity' | grep PgSleep"
on_node "sed -i 's|^select pg_sleep(600);|select 1/0;|' $dump; sha256sum $dump" > dump.sum
in_load bash -c 'read -r pid < /var/lib/postgresql/data/new/postmaster.pid; kill -QUIT $pid' || true
await eval "kubectl -n shop logs db-0 -c load | grep 'division by zero'"

quiltd backup volume take dumps-db-0 --namespace shop 2>&1 | grep 'not of one moment'
[ "$(newest dumps-db-0 consistency)" = command-skipped ]
[ "$(on_node sha256sum $dump)" = "$(< dump.sum)" ]
[ "$(describe_pod '{.status.initContainerStatuses[0].restartCount}')" -ge 1 ]
[ "$(describe_pod '{.status.phase} {.status.containerStatuses[0].ready}')" = 'Pending false' ]

kubectl -n shop delete pvc data-db-0 --wait=false
quiltd backup volume restore dumps-db-0 --namespace shop --backup $good --yes
[ "$(orders "insert into orders values ('desk');" | xargs)" = 'lamp desk' ]
"#;

/// Checks that a dump that fails halfway leaves the previous dump alone.
const FAIL_DUMP: &str = r#"
dump=/var/lib/quilt-agent/volumes/$(volume_of dumps-db-0)/all.sql
before="$(newest dumps-db-0 id) $(on_node sha256sum $dump)"
sql 'alter database wiki set session_preload_libraries = missing'
! quiltd backup volume take dumps-db-0 --namespace shop 2> said && grep 'before-backup of Pod db-0 has failed' said || false
[ "$(newest dumps-db-0 id) $(on_node sha256sum $dump)" = "$before" ]
sql 'alter database wiki reset session_preload_libraries'
"#;

/// Records the cluster's present revision (a `resourceVersion`) and the newest backup of the dump at that revision,
/// before later steps take further backups.
const MARK_POINT: &str = r#"
newest dumps-db-0 id | cut -c -8 > fitting
kubectl create configmap point -o 'jsonpath={.metadata.resourceVersion}' > point
"#;

/// Checks that a clone of the revision from `MARK_POINT` gets the backup recorded there, not the newest. A *clone* is a
/// new cluster with copies of the objects, which `quiltd restore --into` creates.
const CLONE_EARLIER_STATE: &str = r#"
[ "$(newest dumps-db-0 id | cut -c -8)" != "$(< fitting)" ]
for namespace in '' shop; do
    quiltd restore --into earlier --with-data --at "$(< point)" ${namespace:+--namespace $namespace} --yes 2>&1 | tee cloned
    grep "claim 'shop/dumps-db-0' will begin with backup $(< fitting)" cloned
    [ -z "$(grep "warning: claim 'shop/dumps-db-0'" cloned)" ]
    quiltd cluster delete earlier --now --yes
done
"#;

/// Clones the cluster with the data of its claims, joins a new host to the clone, and checks that the clone's claim
/// `dumps-db-0` has the dump.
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
ssh -n 10.0.0.3 'grep desk /var/lib/quilt-agent/volumes/*/all.sql'
quiltd cluster delete copy --now --yes
"#;

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn a_database_survives_its_accidents_and_the_loss_of_all_hosts() -> Result<()> {
    let hosts = Hosts::start(7).await?;
    add_logs(&hosts, follow(&hosts).await).await
}

#[tokio::test]
#[ignore = "takes minutes; needs root, nodes"]
async fn a_database_under_load_moves_ten_times_in_the_long_form() -> Result<()> {
    let hosts = Hosts::start(5).await?;
    add_logs(&hosts, move_ten_times(&hosts).await).await
}

async fn start(hosts: &Hosts) -> Result<()> {
    start_with_bucket(hosts).await?;
    hosts.run("serve-images postgres").await?;
    hosts.follow_page(&format!("{}#..undo-the-deleted-namespace", pages::DATABASE)).await
}

async fn run(hosts: &Hosts, scripts: &[&str]) -> Result<()> {
    for script in scripts {
        hosts.run(&format!("{FUNCTIONS}{script}")).await?;
    }
    Ok(())
}

async fn follow(hosts: &Hosts) -> Result<()> {
    let undos = format!("{}#undo-the-deleted-namespace..replace-the-lost-node", pages::DATABASE);
    let (backup, restore) = split_page(&format!("{}#replace-the-lost-node..", pages::DATABASE), "delete node")?;
    start(hosts).await?;
    hosts.follow_page(&undos).await?;

    run(hosts, &[MARK_POINT, FAIL_DUMP, FAIL_LOADS, CREATE_BANK, START_TRANSFERS]).await?;
    hosts.follow(&backup).await?;
    run(hosts, &[DESTROY_HOST]).await?;
    hosts.follow(&restore).await?;
    run(hosts, &[CHECK_BANK, CLONE_EARLIER_STATE, CLONE_WITH_DATA]).await?;

    total_loss::follow(hosts).await
}

async fn move_ten_times(hosts: &Hosts) -> Result<()> {
    start(hosts).await?;
    run(hosts, &[CREATE_BANK]).await?;
    for _ in 0..10 {
        run(hosts, &[START_TRANSFERS, MOVE_DATABASE, CHECK_BANK]).await?;
    }
    Ok(())
}
