//! `quiltd man-pages`.

/// Write the man pages.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd man-pages")]
pub(crate) struct ManPages {}

impl ManPages {
    pub(crate) fn run(&self, _command_line: clap::Command) -> anyhow::Result<()> {
        anyhow::bail!("not built yet")
    }
}
