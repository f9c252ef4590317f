//! `quiltd man-pages`: man pages, generated from the definition of the command line.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

/// Write a man page for each command.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd man-pages /usr/local/share/man/man1")]
pub(crate) struct ManPages {
    /// Directory for the pages; it is created if necessary.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl ManPages {
    pub(crate) fn run(&self, command_line: Command) -> Result<()> {
        let directory = &self.directory;
        std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let mut command_line = command_line.disable_help_subcommand(true);
        command_line.build();
        write_pages(&command_line, directory)
    }
}

fn write_pages(command: &Command, directory: &Path) -> Result<()> {
    let page = Man::new(command.clone().after_help(None::<&str>)).source(concat!("quiltd ", env!("CARGO_PKG_VERSION")));
    let mut text = Vec::new();
    page.render(&mut text)?;
    render_last_sections(command).to_writer(&mut text)?;

    let path = directory.join(page.get_filename());
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;

    command.get_subcommands().filter(|inner| !inner.is_hide_set()).try_for_each(|inner| write_pages(inner, directory))
}

/// Renders the last sections of a page: the environment variables, and the end of the help with its examples.
fn render_last_sections(command: &Command) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["ENVIRONMENT"]);
    for flag in command.get_arguments().filter(|flag| !flag.is_hide_set()) {
        if let (Some(variable), Some(name)) = (flag.get_env(), flag.get_long()) {
            roff.control("TP", []).text([roman(variable.to_string_lossy())]).text([roman(format!("Sets --{name}."))]);
        }
    }

    for paragraph in command.get_after_help().map(ToString::to_string).unwrap_or_default().split_terminator("\n\n") {
        match paragraph.strip_prefix("Examples:\n") {
            Some(lines) => roff.control("SH", ["EXAMPLES"]).control("nf", []).text([roman(lines)]).control("fi", []),
            None => roff.control("PP", []).text([roman(paragraph)]),
        };
    }
    roff
}
