//! Tests that replicas with 1 GiB of memory keep serving when they get five times what they can serve.

use anyhow::Result;
use cluster_tests::overload::{self, Form, Kind};

async fn run(kind: Kind, form: Form) -> Result<()> {
    Box::pin(overload::run(kind, form, |report| println!("{report}"))).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn large_gets_with_the_admin_key_kill_no_replica() -> Result<()> {
    run(Kind::LargeGets, Form::Sample).await
}

/// The kinds run one after the other, since each needs all CPUs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root"]
async fn goodput_survives_overload_in_the_long_form() -> Result<()> {
    use Kind::{LargeGets, LargeLists, LargeWrites, Reconnects, SmallWrites, UnreadWatches};

    let mut failures = Vec::new();
    for kind in [SmallWrites, LargeWrites, LargeGets, LargeLists, UnreadWatches, Reconnects] {
        if std::env::var_os("ONLY").is_some_and(|only| !only.to_string_lossy().contains(&format!("{kind:?}"))) {
            continue;
        } // TEMP
        if let Err(error) = run(kind, Form::Long).await {
            failures.push(format!("{kind:?}: {error:#}"));
        }
    }

    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
