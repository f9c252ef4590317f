//! `quiltd completions`: shell completions, generated from the definition of the command line.

use quilt_host::output;

/// Print a completion script for a shell.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd completions bash > /etc/bash_completion.d/quiltd\n  quiltd completions zsh > _quiltd"
)]
pub(crate) struct Completions {
    /// Shell to complete in.
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

impl Completions {
    pub(crate) fn run(&self, mut command_line: clap::Command) -> anyhow::Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command_line, "quiltd", &mut script);
        output::write(&script);
        Ok(())
    }
}
