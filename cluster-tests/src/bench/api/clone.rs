//! Measures how long it takes to clone a cluster with `quiltd restore --into`, from the start of the command to its
//! end.
//!
//! One control plane serves many Kubernetes clusters. The command creates a new one with the objects of an existing
//! one.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::super::pairs::{Pair, Row};
use super::super::servers::Servers;
use super::super::slices::Measured;
use super::Plan;
use super::case::{self, Case};
use crate::cli::Cli;
use crate::client::CONFIG_MAPS;
use crate::tenant::Tenant;

const OBJECTS: usize = 1_000;

pub(super) async fn measure(plan: &Plan, servers: &Servers, case: &Case) -> Result<Measured> {
    let cluster = servers.cluster()?;
    cluster.wait_for_features().await?;

    let source = Tenant::create(cluster.tenants(&[1])?, &json!({"name": "original"})).await?;
    let object = json!({"metadata": {"generateName": "m-"}, "data": {"text": "x".repeat(case.size.value_bytes)}});
    let create =
        |_| async { source.next().post(&source.kubernetes_path(CONFIG_MAPS), &object).await?.expect(201).map(drop) };
    stream::iter(0..OBJECTS).map(create).buffer_unordered(16).try_collect::<()>().await?;

    let cli = Cli::of(cluster, 1)?;
    let mut times = Vec::new();
    for number in 0..plan.slices.pairs {
        let line =
            format!("restore --cluster original --into copy-{number} --yes -o jsonpath={{.restore.counts.create}}");
        let began = Instant::now();
        let created: usize = cli.run(&line).await?.parse()?;
        times.push(Pair { ours: began.elapsed().as_secs_f64() * 1_000.0, peer: None });
        ensure!(created >= OBJECTS, "the clone has only {created} objects");
    }
    let rows = Row::of(case.row(case::CLONE), "ms", &times).into_iter().collect();
    Ok(Measured::counted(rows, times.len()))
}
