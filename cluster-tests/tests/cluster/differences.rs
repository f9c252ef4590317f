//! quiltd gives the answers of kube-apiserver and of a kubelet, as `cargo xtask compare --record` has recorded them.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use cluster_tests::binary;
use cluster_tests::compare::node::{self, Comparison, Peer};
use cluster_tests::compare::{self, Differences, Row};
use quilt_test_support::page;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[tokio::test]
async fn answers_are_the_recorded_ones_of_upstream() -> Result<()> {
    Box::pin(compare::replay(&root(), &binary::quiltd()?)).await
}

#[tokio::test]
#[ignore = "needs root, nodes"]
async fn pods_behave_as_recorded_on_a_kubelet() -> Result<()> {
    let report = Box::pin(Comparison { root: root(), peer: Peer::Test, names: Vec::new() }.run()).await?;
    ensure!(!report.has_unwanted_differences(), "{report}");
    Ok(())
}

#[test]
fn every_field_of_a_pod_is_compared_or_gets_a_warning() -> Result<()> {
    assert_eq!(node::list_missing_fields(&root())?, [""; 0]);
    Ok(())
}

#[test]
fn the_page_has_every_difference() -> Result<()> {
    let Differences { api, node, .. } = Differences::load(&root())?;
    page::check_tables("docs/reference/compatibility.md", |name| {
        let (rows, more) = if name == "api" { (&api.0, "") } else { (&node.0, " fields that get a warning |") };
        let format = |Row { difference, reason, fields, .. }: &Row| {
            let fields = fields.iter().map(|field| format!("`{field}`")).collect::<Vec<_>>().join(", ");
            format!(
                "| {difference} | {reason} |{}\n",
                if more.is_empty() { String::new() } else { format!(" {fields} |") }
            )
        };
        let line = if more.is_empty() { "" } else { " --- |" };
        format!("| difference | reason |{more}\n| --- | --- |{line}\n{}", rows.iter().map(format).collect::<String>())
    });
    Ok(())
}
