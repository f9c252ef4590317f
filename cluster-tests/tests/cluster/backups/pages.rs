//! Runs the commands of the manual's pages about backups, on simulated hosts with real containers, and with SeaweedFS
//! as the S3 store. The scripts here run between the pages' commands, to cause faults and to check results.

mod database;
mod total_loss;
mod volumes;

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::pages::{self, Page};

/// Starts SeaweedFS on loopback. nginx serves it to the hosts as `https://s3.example.org`.
///
/// Without `-master.port.grpc`, the master redirects the other components to itself. If one of them reconnects too
/// quickly, that component and the master then spin for as long as they run (seaweedfs/seaweedfs#10892).
const START_STORE: &str = r#"
mkdir weed
echo '{"identities": [{"name": "quiltd", "actions": ["Admin", "Read", "List", "Write"],
    "credentials": [{"accessKey": "EXAMPLEID", "secretKey": "example-secret"}]}]}' > weed.json
weed server -dir=weed -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none -master.port.grpc=19333 \
    -master.volumeSizeLimitMB=64 -volume.port=8081 -volume.max=100 -s3 -s3.port.iceberg=0 -s3.config=weed.json > weed.log 2>&1 &
echo 'user root; pid /run/s3.pid; error_log stderr; events {} http { access_log off; server {
    listen 10.0.0.254:443 ssl; ssl_certificate /root/s3.crt; ssl_certificate_key /root/s3.key; client_max_body_size 0;
    location / { proxy_pass http://127.0.0.1:8333; proxy_set_header Host $http_host; } } }' > s3.conf
nginx -c /root/s3.conf
name='echo 10.0.0.254 s3.example.org >> /etc/hosts; mkdir -p /etc/ssl/certs'
eval "$name"
for host in /run/hosts/*; do ssh "${host##*/}" "$name; cat > /etc/ssl/certs/ca-certificates.crt" < s3.crt; done
"#;

/// Creates the bucket, and checks the errors for an unknown certificate and for a wrong key.
const CREATE_BUCKET: &str = r#"
until curl -fs -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user EXAMPLEID:example-secret http://127.0.0.1:8333/backups; do
    sleep 0.2
done
list() {
    printf 'aws_access_key_id=EXAMPLEID\naws_secret_access_key=%s\n' "$1" |
        quiltd backup list --credentials-file - --endpoint s3.example.org "${@:2}" 2>&1 || true
}
list example-secret s3://backups | grep certificate
list wrong s3://backups --s3-ca s3.crt | grep SignatureDoesNotMatch
list example-secret s3://backups --s3-ca s3.crt | grep 'no backups found'
cp s3.crt /etc/ssl/certs/ca-certificates.crt
"#;

/// Joins two nodes and starts a Pod on each. The ConfigMaps make the backup large enough for a multipart upload.
const START_WORK: &str = r#"
for n in 4 5; do
    echo 'mirrors: {docker.io: {endpoint: ["http://10.0.0.254:5000"]}}' | ssh 10.0.0.$n 'cat > /etc/registries.yaml'
    quiltd setup token agent | ssh 10.0.0.$n quiltd setup agent --join-file - --registries-file /etc/registries.yaml
    kubectl run web-$n --image nginx:1.21 --overrides '{"spec": {"nodeName": "host-'$n'"}}'
done
for n in {1..14}; do head -c 500000 /dev/urandom > noise; kubectl create configmap noise-$n --from-file noise; done
kubectl create secret generic kept --from-literal k=v
kubectl wait pod --all --for condition=Ready --timeout 2m
"#;

/// Prints what a restore must preserve: the identity of each Pod, the start time of its first process, and a Secret.
const DESCRIBE_WORK: &str = r#"
for n in 4 5; do
    until kubectl exec web-$n -- cut -d ' ' -f 22 /proc/1/stat; do sleep 0.2; done
    kubectl get pod web-$n -o 'jsonpath={.metadata.uid} {..containerID} {..restartCount} {.status.podIP} '
done
kubectl get secret kept -o 'jsonpath={.data.k}'
"#;

/// Takes a backup in which the PersistentVolumeClaim `undone` is deleted. Then it outdates that backup: it undoes the
/// deletion, and creates the claim `newer`.
const OUTDATE_BACKUP: &str = r#"
create() {
    kubectl create -f - <<END
{"apiVersion": "v1", "kind": "List", "items": [
  {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "$1"},
   "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}},
  {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "$1"}, "spec": {"restartPolicy": "Never",
   "nodeSelector": {"kubernetes.io/hostname": "host-4"},
   "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "$1"}}],
   "containers": [{"name": "main", "image": "nginx:1.21", "command": ["sh", "-c", "echo $1 > /data/rows"],
     "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}}]}
END
    kubectl wait "pod/$1" --for 'jsonpath={.status.phase}=Succeeded' --timeout 2m
    kubectl delete "pod/$1"
}
create undone
kubectl delete pvc undone
kubectl wait pv --all --for 'jsonpath={.status.phase}=Released'
quiltd backup take > taken 2>&1 || grep s3://backups/prod/ taken
quiltd undo last --yes
create newer
"#;

/// Adopts the volume directories on a node that the restored control plane has no claim for, and checks their data.
const ADOPT_ORPHANS: &str = r#"
list() { quiltd backup volume orphans -o json | jq -r '[.orphans[] | "\(.claim) \(.state)"] | sort | join(", ")'; }
until [ "$(list)" = 'default/newer unknown, default/undone retained' ]; do sleep 0.2; done
for name in $(quiltd backup volume orphans -o 'jsonpath={.orphans[*].name}'); do
    quiltd backup volume orphans adopt $name --yes
done
for claim in newer undone; do
    volume=$(kubectl get pvc $claim -o 'jsonpath={.spec.volumeName}')
    ssh -n 10.0.0.4 grep -x $claim /var/lib/quilt-agent/volumes/$volume/rows
done
"#;

/// Checks that a disk without room for a backup does not stop uploads.
const TAKE_WITHOUT_ROOM: &str = r#"
for n in 1 2 3; do
    ssh -n 10.0.0.$n 'mkdir -p /var/lib/quiltd/backups; mount -t tmpfs -o size=30m tmpfs /var/lib/quiltd/backups'
done
quiltd backup take > taken 2>&1 || true
cat taken
grep 'but a backup and the reserve need' taken
grep s3://backups/prod/ taken
"#;

/// Kills the hosts of all replicas. That destroys their files, which are in memory.
const LOSE_HOSTS: &str = r#"
for n in 1 2 3; do ip link delete host-$n; kill -KILL "$(< /run/hosts/10.0.0.$n)"; rm /run/hosts/10.0.0.$n; done
"#;

/// Checks that the restored control plane starts Pods and uploads backups.
const RUN_MORE: &str = r#"
for n in 4 5; do kubectl run new-$n --image nginx:1.21 --overrides '{"spec": {"nodeName": "host-'$n'"}}'; done
kubectl wait pod --all --for condition=Ready --timeout 2m
quiltd backup take | grep s3://backups/prod/
"#;

/// Adds the hosts' logs to an error.
async fn add_logs(hosts: &Hosts, result: Result<()>) -> Result<()> {
    let Err(error) = result else { return Ok(()) };
    Err(error.context(hosts.logs(12).await))
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn the_page_about_backups_works() -> Result<()> {
    let hosts = Hosts::start(3).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;

    add_logs(&hosts, hosts.follow_page(pages::LOCAL_BACKUPS).await).await?;
    add_logs(&hosts, hosts.follow_page(pages::LOCAL_RESTORES).await).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn nodes_and_their_volumes_outlive_all_replicas() -> Result<()> {
    let hosts = Hosts::start(8).await?;
    add_logs(&hosts, replace_all_hosts(&hosts).await).await
}

/// Splits a page before its first block that contains `text`.
fn split_page(name: &str, text: &str) -> Result<(Page, Page)> {
    let mut before = pages::load(name)?;
    let place = before.blocks.iter().position(|block| block.text.contains(text)).context("a block")?;
    let after = Page { name: before.name.clone(), blocks: before.blocks.split_off(place) };
    Ok((before, after))
}

async fn start_store_and_replicas(hosts: &Hosts) -> Result<()> {
    let tls = rcgen::generate_simple_self_signed(["s3.example.org".to_owned()])?;
    let certificate = tls.cert.pem();
    let key = tls.signing_key.serialize_pem();
    hosts.run(&format!("echo '{certificate}' > s3.crt; echo '{key}' > s3.key\n{START_STORE}")).await?;
    hosts.follow_page("docs/start/provisioning.md").await
}

async fn replace_all_hosts(hosts: &Hosts) -> Result<()> {
    let (before, after) = split_page(pages::S3_BACKUPS, "backup list s3://")?;

    start_store_and_replicas(hosts).await?;
    hosts.run(START_WORK).await?;
    hosts.run(CREATE_BUCKET).await?;
    hosts.follow(&before).await?;
    hosts.run(TAKE_WITHOUT_ROOM).await?;
    hosts.run(OUTDATE_BACKUP).await?;
    let work = hosts.run(DESCRIBE_WORK).await?;

    hosts.run(LOSE_HOSTS).await?;
    hosts.follow(&after).await?;
    hosts.run(ADOPT_ORPHANS).await?;
    hosts.run(RUN_MORE).await?;

    let found = hosts.run(DESCRIBE_WORK).await?;
    ensure!(found == work, "{work}\nbecame\n{found}");
    ensure!(work.contains("containerd://"), "{work}\nbecame\n{found}");
    ensure!(work.ends_with("dg=="), "{work}\nbecame\n{found}");
    Ok(())
}
