//! quiltd gives the answers of kube-apiserver, as `cargo xtask compare --record` has recorded them.

use std::path::Path;

use anyhow::Result;
use cluster_tests::{binary, compare};

#[tokio::test]
async fn answers_are_the_recorded_ones_of_upstream() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    Box::pin(compare::replay(&root, &binary::quiltd()?)).await
}
