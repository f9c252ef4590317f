//! Tests `quiltd restore --into`, which copies the objects of a cluster into a new cluster (a *clone*). Also tests
//! restores from the files that `quiltd cluster export` writes.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use cluster_tests::cli::Cli;
use cluster_tests::cluster::text;
use serde_json::{Value, json};

use super::{create_tenant, expect, read_shop, shop, start};

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_complete_or_absent() -> Result<()> {
    let cluster = start(1).await?;
    let (cli, id) = create_tenant(&cluster, "acme").await?;
    let admin = cluster.admin(1)?;
    let before = read_shop(&admin, &id).await?;

    let file = cluster.directory().join("invalid.json");
    let mut export: Value = serde_json::from_str(&cli.run("cluster export prod").await?)?;
    let invalid =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "Not_Valid", "namespace": "shop"}});
    export["items"].as_array_mut().context("items")?.push(invalid);
    fs::write(&file, export.to_string())?;

    expect(&cli, &format!("restore --from {} --yes", file.display()), 1, "Not_Valid").await?;
    expect(&cli, &format!("restore --from {} --into copy --yes", file.display()), 1, "'copy' was not created").await?;
    expect(&cli, "restore --into copy --dry-run", 0, "plan: create cluster 'copy' with").await?;
    expect(&cli, "restore --into copy", 5, "add --yes").await?;
    expect(&cli, "restore --into copy --tenant default --yes", 2, "needs the admin key").await?;
    ensure!(cli.run("cluster list -o name").await? == "prod");
    ensure!(cli.run("cluster list --deleted -o name").await?.is_empty());

    let cloned: Value = serde_json::from_str(&cli.run("restore --into copy --ttl 2h --yes -o json").await?)?;
    let copy = &cloned["cluster"];
    ensure!(copy["pod_cidr"] == "10.77.0.0/16");
    ensure!(copy["node_cidr_prefix"] == 25);
    ensure!(copy["expires_at"].is_u64());
    admin.delete(&format!("{}/secrets/web", shop(&id))).await?.expect(200)?;
    ensure!(read_shop(&admin, &text(&copy["id"])).await? == before);

    // A clone that an operator makes with the admin key belongs to the tenant of the original.
    let line = format!("restore --cluster prod -n shop --at {} --into past --yes", export["revision"]);
    let past = Cli::of(&cluster, 1)?.run(&format!("{line} -o jsonpath={{.cluster.id}}")).await?;
    ensure!(read_shop(&admin, &past).await? == before);
    expect(&cli, "cluster list", 0, &past).await?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_are_read_as_people_save_them() -> Result<()> {
    let cluster = start(1).await?;
    let (cli, id) = create_tenant(&cluster, "acme").await?;
    let admin = cluster.admin(1)?;
    let before = read_shop(&admin, &id).await?;

    let file = cluster.directory().join("shop.json");
    let outside = format!("/clusters/{id}/api/v1/namespaces/default/configmaps");
    admin.post(&outside, &json!({"metadata": {"name": "outside"}})).await?.expect(201)?;
    expect(&cli, &format!("cluster export prod -n shop {}", file.display()), 0, "objects at revision").await?;
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);

    let json = fs::read_to_string(&file)?;
    let yaml = cli.run("cluster export prod -n shop -o yaml").await?;
    let windows = format!("\u{feff}{}\r\n", json.replace('\n', " \r\n"));
    let restore = format!("restore --prune --yes --from {}", file.display());
    for saved in [
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into_bytes(),
        format!("# before the upgrade\r\n---\r\n{}", yaml.replace('\n', "\r\n")).into_bytes(),
    ] {
        fs::write(&file, saved)?;
        admin.delete(&format!("{}/configmaps/web", shop(&id))).await?.expect(200)?;
        expect(&cli, &restore, 0, "restored 1 object;").await?;
        ensure!(read_shop(&admin, &id).await? == before);
    }

    expect(&cli, &format!("{restore} -n default"), 3, "only the namespace 'shop'").await?;
    for (saved, code, error) in [
        (&json.as_bytes()[..json.len() - 9], 1, "is incomplete or invalid"),
        (yaml.rsplit_once("\nkind:").context("a kind")?.0.as_bytes(), 1, "is not an export"),
        (b"", 1, "is not an export"),
        (b"{}", 1, "is not an export"),
        (br#"{"kind": "List", "items": []}"#, 5, "--prune needs a complete export"),
    ] {
        fs::write(&file, saved)?;
        expect(&cli, &restore, code, error).await?;
    }

    let piped = cli.shell("quiltd cluster export prod | quiltd restore --from - --prune --yes").await?;
    ensure!(piped.status.success(), "{piped:?}");
    ensure!(piped.stdout.ends_with(b"nothing was changed\n"), "{piped:?}");
    admin.get(&format!("{outside}/outside")).await?.expect(200)?;
    ensure!(read_shop(&admin, &id).await? == before);

    cluster.passed();
    Ok(())
}
