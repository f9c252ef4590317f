//! Tests that replicas with 1 GiB of memory keep serving when they get five times what they can serve.

use anyhow::Result;
use cluster_tests::overload::{self, Form, Kind};
use tokio::sync::Mutex;

/// Each test needs all CPUs. nextest runs it alone, and this lock does so for `cargo test`.
static ALONE: Mutex<()> = Mutex::const_new(());

#[expect(clippy::print_stdout, reason = "the figures are what the long form is run for")]
async fn run(kind: Kind, form: Form) -> Result<()> {
    let _alone = ALONE.lock().await;
    Box::pin(overload::run(kind, form, |report| println!("{report}"))).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn large_gets_with_the_admin_key_kill_no_replica() -> Result<()> {
    run(Kind::LargeGets, Form::Sample).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_small_writes_in_the_long_form() -> Result<()> {
    run(Kind::SmallWrites, Form::Long).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_many_streams_of_small_writes_in_the_long_form() -> Result<()> {
    run(Kind::SmallWrites, Form::ManyStreams).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_many_streams_of_large_gets_in_the_long_form() -> Result<()> {
    run(Kind::LargeGets, Form::ManyStreams).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_large_writes_in_the_long_form() -> Result<()> {
    run(Kind::LargeWrites, Form::Long).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_large_gets_in_the_long_form() -> Result<()> {
    run(Kind::LargeGets, Form::Long).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_large_lists_in_the_long_form() -> Result<()> {
    run(Kind::LargeLists, Form::Long).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_unread_watches_in_the_long_form() -> Result<()> {
    run(Kind::UnreadWatches, Form::Long).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_reconnects_in_the_long_form() -> Result<()> {
    run(Kind::Reconnects, Form::Long).await
}
