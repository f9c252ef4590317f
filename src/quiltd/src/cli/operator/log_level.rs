//! `quiltd operator log-level`.

/// Change the log level.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator log-level")]
pub(crate) struct LogLevel {}

impl LogLevel {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        anyhow::bail!("not built yet")
    }
}
