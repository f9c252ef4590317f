//! `quiltd operator keys`.

/// Manage admin keys and the root key.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator keys")]
pub(crate) struct Keys {}

impl Keys {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        anyhow::bail!("not built yet")
    }
}
