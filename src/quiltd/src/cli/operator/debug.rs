//! `quiltd operator debug`.

/// Collect what a bug report needs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator debug")]
pub(crate) struct DebugArchive {}

impl DebugArchive {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        anyhow::bail!("not built yet")
    }
}
