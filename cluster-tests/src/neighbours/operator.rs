//! [`Operator`]: the operator's client in the noisy-neighbour test. It reads the metrics and alarms of pools, which are
//! the limited resources that a replica shares among tenants, and disables tenants.

use anyhow::{Context, Result, ensure};
use quilt_test_support::page;
use serde_json::json;

use crate::client::Client;
use crate::cluster::{elements, text};

const LIMITS_PAGE: &str = "docs/reference/pools.md";

pub(super) struct Operator(pub(super) Client);

/// One line of a pool's metric.
struct Sample {
    pool: String,
    /// The tenant that holds a part of the pool. Empty in the metrics of a whole pool.
    tenant: String,
    value: f64,
}

impl Operator {
    async fn read_samples(&self, metric: &str) -> Result<Vec<Sample>> {
        let metrics = text(&self.0.get("/metrics").await?.expect(200)?);

        let mut samples = Vec::new();
        for line in metrics.lines().filter_map(|line| line.strip_prefix(metric)?.strip_prefix('{')) {
            let (labels, value) = line.rsplit_once("} ").context("a sample has a value")?;
            let find_label = |start: &str| {
                let quoted = labels.split(',').find_map(|label| label.strip_prefix(start));
                quoted.unwrap_or_default().trim_matches('"').to_owned()
            };
            samples.push(Sample { pool: find_label("pool="), tenant: find_label("holder="), value: value.parse()? });
        }
        Ok(samples)
    }

    /// Returns the value of a metric for one pool.
    pub(super) async fn read_metric(&self, metric: &str, pool: &str) -> Result<usize> {
        let sample = self.read_samples(metric).await?.into_iter().find(|sample| sample.pool == pool);
        Ok(sample.with_context(|| format!("there is no {metric} of the pool '{pool}'"))?.value as usize)
    }

    /// Returns a line for each pool that one of these tenants currently uses, with the amount.
    pub(super) async fn list_holdings(&self, tenants: &[String]) -> Result<Vec<String>> {
        let mut held = self.read_samples("quiltd_pool_held").await?;
        held.retain(|sample| sample.value > 0.0 && tenants.contains(&sample.tenant));
        Ok(held.iter().map(|Sample { pool, tenant, value }| format!("{tenant} holds {value} of '{pool}'")).collect())
    }

    /// Fails unless an alarm says that the pool is full, and names one of these tenants.
    pub(super) async fn check_alarm(&self, pool: &str, tenants: &[String]) -> Result<()> {
        let status = self.0.get("/api/admin/status").await?.expect(200)?;
        let wanted = format!("the pool '{pool}' is full");
        let alarm = elements(&status["alarms"]).map(ToString::to_string).find(|alarm| alarm.contains(&wanted));
        let alarm = alarm.with_context(|| format!("no alarm says \"{wanted}\": {}", status["alarms"]))?;
        ensure!(tenants.iter().any(|tenant| alarm.contains(tenant)), "the alarm names no offender: {alarm}");
        Ok(())
    }

    pub(super) async fn check_pools_are_documented(&self) -> Result<()> {
        let samples = self.read_samples("quiltd_pool_capacity").await?;
        ensure!(!samples.is_empty(), "the metrics have no pools");

        let page = page::read(LIMITS_PAGE);
        let pools = samples.into_iter().map(|sample| sample.pool);
        let missing: Vec<String> = pools.filter(|pool| !page.contains(&format!("`{pool}`"))).collect();
        ensure!(missing.is_empty(), "{LIMITS_PAGE} does not name the pools {missing:?}");
        Ok(())
    }

    pub(super) async fn disable_tenant(&self, tenant: &str) -> Result<()> {
        let reply = self.0.patch(&format!("/api/admin/tenants/{tenant}"), &json!({"disabled": true})).await?;
        reply.expect(200).map(drop).context("the operator cannot disable an offender")
    }
}
