//! Tests that quiltd behaves like the API server, the kubelet and the controllers of upstream Kubernetes.
//!
//! `cargo xtask compare --record` has recorded how these programs behave. The tests give quiltd the same input, and
//! compare its behaviour with the recordings.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use cluster_tests::binary;
use cluster_tests::compare::controllers::{self, Options, Reference};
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

fn prepare_replay(options: Options) -> Result<controllers::Comparison> {
    // The timeout is how many seconds quiltd may stay in another state than the recorded one. A long timeout does not
    // slow down a passing run, because the wait ends as soon as the states match.
    let options = Options { timeout: 60, ..options };
    Ok(controllers::Comparison {
        root: root(),
        quiltd: binary::quiltd()?,
        reference: Reference::Recording,
        names: Vec::new(),
        options,
    })
}

#[tokio::test]
async fn controllers_behave_as_recorded() -> Result<()> {
    let report = prepare_replay(Options { short: true, sample: true, ..Options::default() })?.run().await?;
    ensure!(!report.has_unwanted_differences(), "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes"]
async fn controllers_behave_as_recorded_in_the_long_form() -> Result<()> {
    let report = prepare_replay(Options::default())?.run().await?;
    ensure!(!report.has_unwanted_differences(), "{report}");
    Ok(())
}

#[test]
fn every_scenario_is_recorded_in_every_variant() -> Result<()> {
    assert_eq!(prepare_replay(Options::default())?.list_unrecorded()?, [""; 0]);
    Ok(())
}

#[test]
fn every_field_of_a_pod_is_compared_or_gets_a_warning() -> Result<()> {
    assert_eq!(node::list_missing_fields(&root())?, [""; 0]);
    Ok(())
}

#[test]
fn the_page_has_every_difference() -> Result<()> {
    let Differences { api, node, controllers } = Differences::load(&root())?;
    page::check_tables("docs/reference/compatibility.md", |name| {
        let (rows, more) = match name {
            "api" => (&api.0, ""),
            "controllers" => (&controllers.0, ""),
            _ => (&node.0, " fields that get a warning |"),
        };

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
