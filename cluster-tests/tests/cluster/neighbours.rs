//! Tests that no tenant can stop another tenant on any route of the API.
//!
//! *Offenders* are tenants that overload the routes while a quiet tenant works. A *case* is a request that they send to
//! one route.

use anyhow::Result;
use cluster_tests::neighbours::{self, Plan};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs perl"]
async fn every_route_has_a_case_that_reaches_its_handler() -> Result<()> {
    neighbours::check_cases().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs perl"]
async fn four_offenders_do_not_stop_a_fifth_tenant() -> Result<()> {
    neighbours::run(Plan::SHORT, None, |line| println!("{line}")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes many minutes; needs perl"]
async fn offenders_stop_nobody_in_the_long_form() -> Result<()> {
    neighbours::run(Plan::LONG, None, |line| println!("{line}")).await.map(drop)
}
