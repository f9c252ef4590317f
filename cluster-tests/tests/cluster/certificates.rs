//! Tests that replicas renew their certificates automatically, even after these have expired, and that the CAs can be
//! replaced.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::client::CONFIG_MAPS;
use cluster_tests::cluster::{Cluster, Shape, elements, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::wait::until;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, SanType};
use serde_json::{Value, json};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Replaces a certificate by one for the same key that expired yesterday.
fn expire(tls: &Path, certificate: &str, ca: &str, names: &[String]) -> Result<()> {
    let read = |file: String| fs::read_to_string(tls.join(file));
    let ca_key = KeyPair::from_pem(&read(format!("{ca}.key"))?)?;
    let issuer = Issuer::from_ca_cert_pem(&read(format!("{ca}.crt"))?, ca_key)?;

    let mut params = CertificateParams::new(names.to_vec())?;
    params.subject_alt_names.push(SanType::IpAddress([127, 0, 0, 1].into()));
    params.distinguished_name.push(DnType::CommonName, "expired");
    params.not_before = (SystemTime::now() - 366 * DAY).into();
    params.not_after = (SystemTime::now() - DAY).into();

    let key = KeyPair::from_pem(&read(format!("{certificate}.key"))?)?;
    Ok(fs::write(tls.join(format!("{certificate}.crt")), params.signed_by(&key, &issuer)?.pem())?)
}

/// Returns the days left of each certificate that replicas renew, from `quiltd operator certs list`.
async fn days_left(cli: &Cli) -> Result<Vec<u64>> {
    let status: Value = serde_json::from_str(&cli.run("operator certs list -o json").await?)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();

    let members = status["members"].as_array().context("members")?.iter();
    let all = members.flat_map(|member| elements(&member["about"]["certificates"]));
    let renewed = all.filter(|certificate| !certificate["renewed_from"].is_null());
    Ok(renewed.filter_map(|one| Some(one["expires_at"].as_u64()?.saturating_sub(now) / DAY.as_secs())).collect())
}

/// All certificates of a control plane expire while it is stopped.
///
/// Every replica still starts, even one that lacks the CAs' keys in its directory, and all certificates are valid for a
/// year again. `quiltd operator certs rotate` then replaces them once more while clients keep working.
#[tokio::test(flavor = "multi_thread")]
async fn expired_certificates_are_renewed() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    cluster.admin(1)?.create_config_map("before").await?;

    let ids = cluster.ids();
    cluster.kill_all(&ids).await?;
    for id in &ids {
        let tls = cluster.replica(*id)?.data_dir.join("tls");
        expire(&tls, "serving", "ca", &["localhost".to_owned()])?;
        expire(&tls, "peer", "peer-ca", &[format!("replica-{id}")])?;
    }
    // A replica that has joined an existing control plane does not have the CAs' keys.
    for key in ["ca.key", "peer-ca.key"] {
        fs::remove_file(cluster.replica(3)?.data_dir.join("tls").join(key))?;
    }

    cluster.recover(&ids).await?;
    for id in &ids {
        cluster.admin(*id)?.get(&format!("{CONFIG_MAPS}/before")).await?.expect(200)?;
    }

    let cli = Cli::of(&cluster, 1)?;
    let valid = |days: Vec<u64>| {
        ensure!(days.len() == 6, "days left: {days:?}");
        ensure!(days.iter().all(|days| *days >= 364), "days left: {days:?}");
        Ok(())
    };
    until("all certificates are valid for a year", || async { valid(days_left(&cli).await?) }).await?;

    let status = cli.run("status").await?;
    let first = status.lines().find(|line| line.starts_with("certificates: the first to expire"));
    ensure!(first.is_some_and(|line| line.ends_with("in 364 days") || line.ends_with("in 365 days")), "{status}");

    let file = cluster.replica(3)?.data_dir.join("tls/peer.crt");
    let before = fs::read(&file)?;
    let client = cluster.admin(3)?;
    cli.run("operator certs rotate").await?;
    until("replica 3 has a new certificate", || async {
        ensure!(fs::read(&file)? != before, "the certificate is the old one");
        Ok(())
    })
    .await?;
    client.create_config_map("after").await?;

    // The CAs are replaced, while all clients of this test trust only the old CA.
    cli.run("operator certs rotate --authorities").await?;
    let listed = cli.run("operator certs list").await?;
    ensure!(listed.matches("serving CA 2").count() == 6, "{listed}");
    ensure!(listed.matches("peer CA 2").count() == 6, "{listed}");
    for id in &ids {
        cluster.admin(*id)?.get(&format!("{CONFIG_MAPS}/after")).await?.expect(200)?;
    }

    cluster.kill(3).await?;
    cluster.recover(&[3]).await?;

    let published = "/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt";
    let has_three = |map: &Value| text(&map["data"]["ca.crt"]).matches("BEGIN").count() == 3;
    cluster.admin(1)?.wait_until("Pods get the new CA", published, has_three).await?;

    cluster.passed();
    Ok(())
}

/// The CAs are replaced, and the old CAs are retired, so that they are no longer trusted. The agent has fetched the new
/// CAs automatically, so the log of its Pod can still be read.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn agents_follow_the_cas() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let cli = Cli::of(&cluster, 1)?;
    let kubectl = Kubectl::new(&cluster)?;

    let pod = ["run", "p", "--image=none", "--restart=Never", "--command", "--", "/bin/sh", "-c"];
    kubectl.run(&[&pod[..], &["echo hello; sleep 1000"]].concat()).await?;
    let read_log = || async {
        let log = kubectl.run(&["logs", "p"]).await?;
        ensure!(log.trim() == "hello", "{log}");
        Ok(())
    };
    until("the log", read_log).await?;

    cli.run("operator certs rotate --authorities").await?;
    until("the agent has the new CA", || async {
        let status: Value = serde_json::from_str(&cli.run("operator certs list -o json").await?)?;
        ensure!(status["agents"] == json!({"agents": 1, "without": 0, "named": []}), "{}", status["agents"]);
        Ok(())
    })
    .await?;

    cli.run("operator certs retire --yes").await?;
    // Within seconds, the replica and the clients' CA file, which `quiltd dev` writes, drop the retired CA.
    let ca = || fs::read_to_string(&cluster.manifest().ca);
    until("clients have only the new CA", || async {
        ensure!(ca()?.matches("BEGIN").count() == 1, "the earlier CA is still trusted");
        Ok(())
    })
    .await?;
    until("the log, without the first CA", read_log).await?;

    cluster.passed();
    Ok(())
}
