//! Tests admin keys, login tokens (which are exchanged once for an admin key), and the export and rotation of the root
//! key, which encrypts Secrets and private keys in the stored state.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::{Client, Credential, PODS};
use cluster_tests::cluster::{Cluster, Shape, Standalone, elements, items, text, voters};
use cluster_tests::wait::{LIMIT, until};
use cluster_tests::{files, pages, reader};
use reqwest::Method;
use serde_json::{Value, json};

use crate::backups::start_with_store;
use crate::restore::quiltd;

const KEYS: &str = "/api/admin/keys";
const LOGIN_TOKENS: &str = "/api/admin/login-tokens";
const ROOT_KEY: &str = "/api/admin/root-key";
const STATUS: &str = "/api/admin/status";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const ACCOUNT_TOKEN: &str = "/api/v1/namespaces/default/serviceaccounts/default/token";
const TENANT_TOKENS: &str = "/api/admin/tenants/default/tokens";

async fn start(replicas: u16) -> Result<Cluster> {
    let cluster = Cluster::start(Shape { replicas, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    Ok(cluster)
}

/// Creates a credential, which the answer has at the JSON pointer `pointer`. Returns a client with the credential, and
/// the answer.
async fn create(client: &Client, path: &str, body: Value, pointer: &str) -> Result<(Client, Value)> {
    let answer = client.post(path, &body).await?.expect(201)?;
    Ok((client.with(Credential::Bearer(text(answer.pointer(pointer).context("a credential")?))), answer))
}

async fn revoke(client: &Client, key: &Value) -> Result<u16> {
    Ok(client.delete(&format!("{KEYS}/{}", text(&key["id"]))).await?.status.as_u16())
}

async fn log_in(token: &Client) -> Result<u16> {
    Ok(token.post("/api/admin/login", &json!({"name": "laptop"})).await?.status.as_u16())
}

/// Restores a backup in `dir` into a new directory there, and starts the replica.
async fn restore(dir: &Path, backup: &str, key: &str) -> Result<Standalone> {
    quiltd(dir, &format!("operator snapshot restore {backup}.quilt --root-key {key} --data-dir {backup}"), 0).await?;
    let restored = Standalone::start(dir.join(backup), &[])?;
    restored.wait_ready().await?;
    Ok(restored)
}

async fn wait_for_export_alarm(client: &Client, is_wanted: bool) -> Result<()> {
    let has_alarm = |status: &Value| elements(&status["alarms"]).any(|alarm| text(alarm).contains("keys export"));
    client.wait_until("the alarm changes", STATUS, |status| has_alarm(status) == is_wanted).await.map(drop)
}

/// Fails if a file below `dir` contains the key, except files named `*.key`.
fn check_not_written(dir: &Path, key: &str) -> Result<()> {
    for path in files::walk(dir)?.into_iter().filter(|path| path.extension().is_none_or(|end| end != "key")) {
        let content = fs::read(&path).unwrap_or_default();
        ensure!(!String::from_utf8_lossy(&content).contains(key), "{} has a key", path.display());
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn the_page_works() -> Result<()> {
    let (pages, _) = pages::all(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    reader::follow(pages.iter().find(|page| page.name == "docs/operate/keys.md").context("the page")?).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_key_only_reads() -> Result<()> {
    let cluster = start(1).await?;
    let admin = cluster.admin(1)?;
    let (token, _) = create(&admin, LOGIN_TOKENS, json!({"role": "view", "key_ttl_secs": 9000}), "/token").await?;
    let (viewer, key) = create(&token, "/api/admin/login", json!({"name": "support"}), "/key").await?;
    ensure!(key["role"] == "view", "{key}");
    ensure!(key["expires_at"].is_u64(), "{key}");

    let binding = json!({"metadata": {"name": "all"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "system:authenticated"}]});
    admin.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await?.expect(201)?;

    for (status, method, prefix, paths) in [
        (200, Method::GET, "/", "apis metrics api/v1/nodes clusters/default/api/v1/configmaps"),
        (200, Method::GET, "/api/admin/", "status metrics keys root-key limits replica-tokens tenants"),
        (403, Method::GET, "/api/v1/", "secrets secrets?watch=1 watch/secrets nodes/n/proxy/pods"),
        (403, Method::GET, "/api/v1/namespaces/default/", "secrets/s pods/p/exec pods/p/attach services/s/proxy"),
        (403, Method::POST, "/api/v1/namespaces/default/", "configmaps serviceaccounts/default/token"),
        (403, Method::GET, "/api/admin/", "snapshot"),
        (403, Method::POST, "/api/admin/", "keys login-tokens replica-tokens leader endpoint/names"),
        (403, Method::POST, "/api/admin/root-key/", "export saved rotate"),
        (403, Method::POST, "/api/admin/", "tenants tenants/default/keys tenants/default/tokens"),
        (403, Method::DELETE, "/api/", "admin/keys/k admin/replicas/1 admin/tenants/default/tokens v1/nodes"),
    ] {
        for path in paths.split(' ').map(|path| format!("{prefix}{path}")) {
            viewer.send(viewer.request(method.clone(), &path)).await?.expect(status).context(path)?;
        }
    }

    viewer.send(viewer.request(Method::GET, SECRETS).header("impersonate-user", "ada")).await?.expect(403)?;
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_short_lived_key_creates_ends_with_it() -> Result<()> {
    let cluster = start(1).await?;
    let admin = cluster.admin(1)?;
    let (brief, _) = create(&admin, KEYS, json!({"name": "brief", "ttl_secs": 1}), "/key").await?;
    let (shift, key) = create(&admin, KEYS, json!({"name": "shift", "ttl_secs": 1800}), "/key").await?;
    let (token, _) = create(&shift, LOGIN_TOKENS, json!({}), "/token").await?;
    let (unused, _) = create(&shift, LOGIN_TOKENS, json!({}), "/token").await?;
    let (_, replica_token) = create(&shift, "/api/admin/replica-tokens", json!({}), "/token").await?;

    let mut created = Vec::new();
    for (creator, path, body, pointer, opens) in [
        (&shift, KEYS, json!({"name": "child"}), "/key", KEYS),
        (&token, "/api/admin/login", json!({"name": "child"}), "/key", KEYS),
        (&shift, "/api/admin/tenants", json!({"name": "acme"}), "/api_key", "/api/clusters"),
        (&shift, "/api/admin/tenants/default/keys", json!({}), "/api_key", "/api/clusters"),
        (&shift, TENANT_TOKENS, json!({"ttl_secs": 7200}), "/token", "/api/clusters"),
        (&shift, ACCOUNT_TOKEN, json!({"spec": {}}), "/status/token", "/api"),
    ] {
        let (client, answer) = create(creator, path, body, pointer).await?;
        ensure!(answer["expires_at"].as_u64() <= key["expires_at"].as_u64().map(|end| end + 60), "{path}: {answer}");
        ensure!(opens != KEYS || answer["expires_at"] == key["expires_at"], "{path}: {answer}");
        client.get(opens).await?.expect(200)?;
        created.push((client, opens));
    }

    let cli = Cli::of(&cluster, 1)?;
    cli.is_refused("operator keys revoke child --yes", 2, "2 admin keys have the name", "give an ID").await?;
    cli.is_refused("operator keys revoke nobody --yes", 3, "no admin key has", "give an ID").await?;
    cli.run("operator keys revoke shift --dry-run").await?;
    ensure!(revoke(&shift, &admin.get(KEYS).await?.expect(200)?["keys"][0]).await? == 409);
    let watch = shift.request(Method::GET, &format!("{PODS}?watch=1")).send().await?.error_for_status()?;

    cli.run("operator keys revoke shift --yes").await?;
    tokio::time::timeout(LIMIT, watch.bytes()).await.context("the watch does not end")??;

    for (client, opens) in created {
        client.get(opens).await?.expect(401)?;
    }
    ensure!(log_in(&unused).await? == 401);

    let file = cluster.directory().join("revoked.token");
    fs::write(&file, text(&replica_token["token"]))?;
    Standalone::join(&cluster, "refused", &file.display().to_string())?.expect_exit(5).await?;

    for path in [STATUS, PODS, "/api/admin/tenants"] {
        brief.wait_for(path, 401).await?;
    }

    let left = admin.get(KEYS).await?.expect(200)?;
    ensure!(elements(&left["keys"]).count() == 1, "{left}");
    ensure!(left["login_tokens"] == json!([]), "{left}");

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_token_works_once_and_one_key_always_remains() -> Result<()> {
    let cluster = start(1).await?;
    let admin = cluster.admin(1)?;

    for wrong in [
        json!({"name": ""}),
        json!({"name": "a\nb"}),
        json!({"name": "a", "role": "edit"}),
        json!({"name": "a", "ttl": 60}),
        json!({"name": "a", "ttl_secs": 0}),
        json!({"name": "a", "ttl_secs": u64::MAX}),
    ] {
        admin.post(KEYS, &wrong).await?.expect(400)?;
    }

    let (expired, _) = create(&admin, LOGIN_TOKENS, json!({"ttl_secs": 1}), "/token").await?;
    let (revoked, answer) = create(&admin, LOGIN_TOKENS, json!({}), "/token").await?;
    ensure!(revoke(&admin, &answer).await? == 200);

    let (token, _) = create(&admin, LOGIN_TOKENS, json!({"role": "view"}), "/token").await?;
    token.get(KEYS).await?.expect(401)?;
    token.post("/api/admin/login", &json!({"name": ""})).await?.expect(400)?;

    let mut statuses = futures::future::try_join_all((0..4).map(|_| log_in(&token))).await?;
    statuses.sort_unstable();
    ensure!(statuses == [201, 401, 401, 401], "{statuses:?}");

    let listed = admin.wait_until("the token expires", KEYS, |all| all["login_tokens"] == json!([])).await?;
    for invalid in [&expired, &revoked, &admin] {
        ensure!(log_in(invalid).await? == 401);
    }

    let (second, key) = create(&admin, KEYS, json!({"name": "second"}), "/key").await?;
    let statuses = tokio::try_join!(revoke(&admin, &listed["keys"][0]), revoke(&second, &key))?;
    ensure!(matches!(statuses, (200, 409) | (409, 200)), "{statuses:?}");

    cluster.passed();
    Ok(())
}

/// Once the first admin key is revoked, it stays invalid after a restart, on a replica that joins, and after a restore.
/// The test also checks that no key appears in a log, and that there is an alarm until the root key is exported.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_key_of_a_lone_replica_is_replaced_for_good() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let dir = directory.path();
    let policy = dir.join("audit.yaml").display().to_string();
    fs::write(&policy, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse}]}")?;
    let lone = Standalone::start(dir.join("lone"), &["--audit-policy-file", &policy, "--audit-log-mode", "blocking"])?;
    lone.wait_ready().await?;

    let read = |name: &str| fs::read_to_string(dir.join(name));
    let ca = read("lone/tls/ca.crt")?;
    let first = read("lone/admin.key")?;
    let url = format!("https://{}", lone.listen);
    let client = |at: &Standalone, key: &str| {
        Client::new(&format!("https://{}", at.listen), &ca, Credential::Bearer(key.into()))
    };

    wait_for_export_alarm(&client(&lone, &first)?, true).await?;
    let cli = Cli::at(&url, &dir.join("lone/tls/ca.crt")).with_key(&dir.join("lone/admin.key"));
    cli.run("status --wait").await?;

    cli.is_refused("operator keys revoke first --yes", 5, "the last key", "create another").await?;
    let second = cli.run("operator keys create second").await?;
    fs::write(dir.join("second.key"), &second)?;
    cli.run("operator keys revoke first --yes").await?;
    let cli = cli.with_key(&dir.join("second.key"));

    let admin = client(&lone, &second)?;
    let token = text(&create(&admin, LOGIN_TOKENS, json!({}), "/token").await?.1["token"]);
    cli.run(&format!("operator snapshot save {}/saved.quilt", dir.display())).await?;

    let export = format!("operator keys export {}", dir.display());
    fs::write(dir.join("other.key"), "ab".repeat(32))?;
    for (name, code) in [("other.key", 5), ("second.key", 5), ("lone", 5), ("missing/root.key", 1)] {
        cli.fails(&format!("{export}/{name}"), code).await?;
    }
    admin.post(&format!("{ROOT_KEY}/saved"), &json!({"fingerprint": "other"})).await?.expect(409)?;

    cli.run(&format!("{export}/root.key")).await?;
    ensure!(read("root.key")? == read("lone/root.key")?);
    ensure!(read("root.key")? == cli.run("operator keys export -").await?);
    ensure!(fs::metadata(dir.join("root.key"))?.permissions().mode() & 0o777 == 0o600);
    wait_for_export_alarm(&admin, false).await?;

    // At each start, the replica logs `admin key: in` after it has stored the control plane's first objects, among them
    // the first admin key from its file `bootstrap.json`. Wait for that line, to check that this step does not bring
    // back the revoked key.
    let starts = || anyhow::Ok(read("lone.log")?.matches("admin key: in").count());
    let lone = lone.restart(&[])?;
    until("the first objects are checked", || async { (starts()? == 2).then_some(()).context("not yet") }).await?;
    client(&lone, &first)?.get(KEYS).await?.expect(401)?;

    let token_file = dir.join("replica.token").display().to_string();
    fs::write(&token_file, cli.run("token create").await?)?;
    let joined = Standalone::start(dir.join("joined"), &["--join", &url, "--token-file", &token_file])?;
    admin.wait_until("both vote", STATUS, |status| voters(status) == [1, 2]).await?;
    until("the new replica leads", || async { admin.post("/api/admin/leader", &json!({"to": 2})).await?.expect(200) })
        .await?;

    let restored = restore(dir, "saved", "root.key").await?;
    for replica in [&joined, &restored] {
        client(replica, &second)?.wait_for(KEYS, 200).await?;
        client(replica, &first)?.get(KEYS).await?.expect(401)?;
    }
    ensure!(log_in(&client(&restored, &token)?).await? == 401, "it may have been used since the backup");

    // A new admin key is set as the manual describes for lost keys. The new key is `abc`, and the value below is its
    // SHA-256.
    let mut bootstrap: Value = serde_json::from_str(&read("saved/bootstrap.json")?)?;
    bootstrap["admin_key_sha256"] = json!("ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    fs::write(dir.join("saved/bootstrap.json"), bootstrap.to_string())?;
    let restored = restored.restart(&[])?;
    client(&restored, "abc")?.wait_for(KEYS, 200).await?;

    drop((lone, joined, restored));
    ensure!(read("lone/audit/audit.log")?.contains("root-key/export"));
    for key in [first, second, token, read("root.key")?] {
        check_not_written(dir, &key)?;
    }
    Ok(())
}

async fn create_secret(client: &Client, name: &str) -> Result<()> {
    let secret = json!({"metadata": {"name": name}, "stringData": {"k": "v"}});
    until("the Secret is stored", || async {
        let status = client.post(SECRETS, &secret).await?.status.as_u16();
        ensure!(matches!(status, 201 | 409), "{status}");
        Ok(())
    })
    .await
}

async fn check_secrets(client: &Client, count: usize) -> Result<()> {
    let list = client.wait_for(SECRETS, 200).await?;
    ensure!(items(&list).filter(|secret| secret["data"]["k"] == "dg==").count() == count, "{list}");
    Ok(())
}

/// Makes replica 1 decrypt each kind of private key, by having it sign a service account's token, a tenant's token and
/// a client certificate.
async fn use_private_keys(cluster: &Cluster) -> Result<()> {
    let admin = cluster.admin(1)?;
    let cli = Cli::of(cluster, 1)?;
    admin.post(ACCOUNT_TOKEN, &json!({"spec": {}})).await?.expect(201)?;
    admin.post(TENANT_TOKENS, &json!({})).await?.expect(201)?;
    cli.run("kubeconfig --user ada").await.map(drop)
}

/// Removes all earlier root keys from the file `root.key` of replica 1, restarts the replica, and returns the current
/// root key.
async fn remove_old_keys(cluster: &mut Cluster) -> Result<String> {
    cluster.kill(1).await?;
    let [ring, identity] = ["root.key", "identity"].map(|name| cluster.manifest().replicas[0].data_dir.join(name));
    let current = fs::read_to_string(&ring)?.lines().next().context("a key")?.to_owned();
    fs::write(ring, &current)?;
    fs::write(&identity, fs::read_to_string(&identity)?.split_once("root_key").context("it names a key")?.0)?;

    cluster.recover(&[1]).await?;
    Ok(current)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_survives_stopped_killed_and_joining_replicas() -> Result<()> {
    let (mut cluster, _store, store_flags) = start_with_store(3).await?;
    let dir = cluster.directory().to_owned();
    let (leader, stopped) = cluster.leader_and_follower().await?;
    let third = 6 - leader - stopped;
    let admin = cluster.admin(third)?;
    let cli = Cli::of(&cluster, third)?;

    // There are so many Secrets that encrypting them again takes more than one transaction.
    for n in 0..40 {
        create_secret(&admin, &format!("before-{n}")).await?;
    }
    use_private_keys(&cluster).await?;

    let (account, _) = create(&admin, ACCOUNT_TOKEN, json!({"spec": {}}), "/status/token").await?;
    let trusted = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let proxy_ca = |map: &Value| text(&map["data"]["requestheader-client-ca-file"]);
    let old_ca = proxy_ca(&admin.wait_for(trusted, 200).await?);
    let old = admin.get(ROOT_KEY).await?.expect(200)?["fingerprint"].take();
    let token = Standalone::create_token(&cluster, 1).await?;

    cli.run(&format!("operator snapshot save {}/before.quilt", dir.display())).await?;
    wait_for_export_alarm(&admin, false).await?;
    cli.run(&format!("operator keys export {}/old.key", dir.display())).await?;
    cli.run(&format!("operator snapshot schedule --off --to s3://b/p {store_flags}")).await?;

    let waits_for = async |id: u16| {
        let progress = format!("waiting for replica {id} to store the new key");
        let status = admin.wait_until(&progress, ROOT_KEY, |status| status["rotation"]["progress"] == progress).await?;
        ensure!(status["fingerprint"] == old, "a key is used that a replica lacks");
        Ok(())
    };

    cluster.kill(stopped).await?;
    let rotate = "operator keys rotate-root --yes";
    cli.is_refused(&format!("{rotate} --wait-timeout 1s"), 6, "the rotation has not finished", "it continues").await?;
    waits_for(stopped).await?;

    cluster.kill_all(&[leader, third]).await?;
    cluster.recover(&[stopped, third]).await?;
    waits_for(leader).await?;

    create_secret(&admin, "during").await?;
    let joined =
        Standalone::start(dir.join("joined"), &["--join", &cluster.replica(third)?.api, "--token-file", &token])?;
    cluster.recover(&[leader]).await?;
    admin.wait_until("the new key is used", ROOT_KEY, |status| status["fingerprint"] != old).await?;

    cluster.kill_all(&[1, 2, 3]).await?;
    cluster.recover(&[1, 2, 3]).await?;
    admin.wait_until("the rotation ends", ROOT_KEY, |status| status["rotation"].is_null()).await?;

    check_secrets(&joined.admin(&cluster)?, 41).await?;
    account.wait_for("/api", 200).await?;
    let is_replaced = |ca: String| ca != old_ca && ca.matches("BEGIN").count() == 1;
    admin.wait_until("the front proxy has a new CA", trusted, |map| is_replaced(proxy_ca(map))).await?;

    wait_for_export_alarm(&admin, true).await?;
    cli.run(&format!("operator keys export {}/ring.key", dir.display())).await?;
    wait_for_export_alarm(&admin, false).await?;
    cli.run(&format!("operator snapshot save {}/after.quilt", dir.display())).await?;

    let current = remove_old_keys(&mut cluster).await?;
    check_secrets(&cluster.admin(1)?, 41).await?;
    use_private_keys(&cluster).await?;
    ensure!(Cli::of(&cluster, 1)?.run("operator snapshot take").await?.contains("s3://b/p/"));

    drop(joined);
    cluster.kill_all(&[1, 2, 3]).await?;
    check_not_written(&dir, &current)?;
    fs::write(dir.join("new.key"), current)?;

    quiltd(&dir, "operator snapshot verify after.quilt --root-key old.key", 5).await?;
    for (backup, key, secrets) in [("before", "ring.key", 40), ("after", "new.key", 41)] {
        let restored = restore(&dir, backup, key).await?;
        check_secrets(&restored.admin(&cluster)?, secrets).await?;
    }

    cluster.passed();
    Ok(())
}

/// Each of eight rotations of the root key is interrupted by three crashes. Each rotation has more writes between its
/// crashes than the one before.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: ./scripts/test --long rotations_survive_many_crashes"]
async fn rotations_survive_many_crashes() -> Result<()> {
    let mut cluster = start(3).await?;
    let admin = cluster.admin(1)?;
    let mut secrets = 0;

    for round in 0..8 {
        let rotate = || async { admin.post(&format!("{ROOT_KEY}/rotate"), &json!({})).await?.expect(202) };
        let old = until("a rotation begins", rotate).await?["rotation"]["replaces"].take();
        for crash in 0..3 {
            for _ in 0..round * 5 {
                secrets += 1;
                create_secret(&admin, &format!("s-{secrets}")).await?;
            }
            let victims = if (round + crash) % 2 == 0 { vec![cluster.leader().await?] } else { cluster.ids() };
            cluster.kill_all(&victims).await?;
            cluster.recover(&victims).await?;
        }

        admin.wait_until("it ends", ROOT_KEY, |now| now["rotation"].is_null() && now["fingerprint"] != old).await?;
    }

    remove_old_keys(&mut cluster).await?;
    for id in cluster.ids() {
        check_secrets(&cluster.admin(id)?, secrets).await?;
    }

    cluster.passed();
    Ok(())
}
