//! Installs the programs of the test hosts.

use std::path::PathBuf;

use anyhow::Result;

/// The variable with their directory.
pub(crate) const VARIABLE: &str = "QUILTD_NODE_PROGRAMS";

pub(crate) fn ensure() -> Result<PathBuf> {
    Ok(crate::cache::dir()?.join("nodes"))
}
