//! Tests `quiltd restore --from BACKUP`, which brings back the objects of one cluster from a backup of the whole
//! control plane.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::wait::until;

use super::{create_tenant, expect, read_shop, shop, start};
use crate::backups::start_with_store;

const NEW_ID: &str = "--yes -o jsonpath={.cluster.id}";

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_comes_back_from_any_backup() -> Result<()> {
    let (cluster, _mock, store) = start_with_store(3).await?;
    let (tenant, id) = create_tenant(&cluster, "acme").await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;
    let before = read_shop(&admin, &id).await?;

    let saved = format!("{}/saved", cluster.directory().display());
    let local = Cli::of(&cluster, 3)?.run("operator snapshot take -o name --no-discovery").await?;
    let (dir, name) = local.rsplit_once('/').context("a path")?;
    cli.run(&format!("operator snapshot save {saved}")).await?;
    let restore = async |from: &str| {
        admin.delete(&format!("{}/secrets/web", shop(&id))).await?.expect(200)?;
        expect(&cli, &format!("restore --cluster prod --from {from} --yes"), 0, "restored 1 object;").await?;
        ensure!(read_shop(&admin, &id).await? == before, "{from}");
        Ok(())
    };

    // Only replica 3 has this backup.
    restore(name).await?;

    cli.run(&format!("operator snapshot schedule --off --to s3://b/p {store}")).await?;
    let uploaded = cli.run("operator snapshot take -o jsonpath={.backups[1].name}").await?;
    cli.run("operator keys rotate-root --yes").await?;
    for from in [name, &uploaded, &saved] {
        restore(from).await?;
    }

    let viewer = cluster.directory().join("viewer.key");
    fs::write(&viewer, cli.run("operator keys create viewer --role view").await?)?;
    for from in [name, &saved] {
        let line = format!("restore --cluster prod --from {from} --dry-run");
        expect(&tenant, &line, 1, "a valid admin key is required").await?;
        expect(&cli.with_key(&viewer), &line, 1, "admin key").await?;
    }

    for (query, status) in [
        (format!("clusters?name={saved}"), 404),
        (format!("export?name={uploaded}&cluster=none"), 404),
        (format!("export?name={uploaded}"), 400),
    ] {
        admin.get(&format!("/api/admin/backups/{query}")).await?.expect(status)?;
    }

    cli.run("tenant delete acme --now --yes").await?;
    let line = format!("restore --cluster prod --from {name}");
    until("the cluster is gone", || expect(&cli, &line, 3, "add --into NAME")).await?;

    create_tenant(&cluster, "beta").await?;
    expect(&cli, &line, 3, "the backup has no cluster 'prod' of tenant").await?;
    expect(&cli, &format!("restore --from {name} --into prod"), 2, &format!("prod (ID {id}")).await?;
    expect(&cli, &format!("{line} --into prod"), 3, "choose one with --tenant").await?;
    let again = cli.run(&format!("{line} --into prod --tenant default {NEW_ID}")).await?;
    ensure!(read_shop(&admin, &again).await? == before);

    let mut bytes = fs::read(&local)?;
    *bytes.last_mut().context("a byte")? ^= 1;
    fs::write(&local, bytes)?;
    let refusal = cluster.admin(3)?.get(&format!("/api/admin/backups/clusters?name={local}")).await?.expect(400)?;
    ensure!(refusal.to_string().contains("has checksum"), "{refusal}");
    ensure!(!Path::new(dir).join("unpacked").exists(), "{refusal}");

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_the_release_is_cloned_into_another_control_plane() -> Result<()> {
    let cluster = start(1).await?;
    let cli = Cli::of(&cluster, 1)?;
    let released = concat!(env!("CARGO_MANIFEST_DIR"), "/backups/5807e09");
    for name in ["cp", "without-cas"] {
        let file = cluster.directory().join(name);
        fs::copy(format!("{released}/{name}.quilt"), &file)?;
        let line = format!("restore --from {} --into {name} {NEW_ID}", file.display());
        if name == "cp" {
            expect(&cli, &line, 5, "with --root-key FILE").await?;
        }

        let id = cli.run(&format!("{line} --root-key {released}/root.key")).await?;
        let path = format!("/clusters/{id}/api/v1/namespaces/default/secrets/before");
        let secret = cluster.admin(1)?.get(&path).await?.expect(200)?;
        ensure!(secret["data"].as_object().is_some_and(|data| !data.is_empty()), "{secret}");
    }

    cluster.passed();
    Ok(())
}
