//! `quiltd image`: imports, lists and removes the container images of the agents on this host.

use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use quilt_agent::AgentError;
use quilt_agent::images::{self, ImageStore, StoredImage};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_values::size::format_size;
use serde::Serialize;

use crate::format::Output;

/// How long to wait for an agent's image store, since the agent may still be starting.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Import, list and remove the images of an agent on this host.
///
/// The agent must run with --runtime cri. In a shell that has run `. DIR/env` for the directory of quiltd dev, the
/// commands act on all agents of quiltd dev.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd image import app.tar\n  quiltd image list")]
pub(crate) struct Image {
    /// Data directory of the agent; several are separated by colons, or the flag is repeated.
    #[arg(
        long,
        global = true,
        env = "QUILTD_AGENT_DIRS",
        default_value = "/var/lib/quilt-agent",
        value_delimiter = ':',
        value_name = "DIR"
    )]
    data_dir: Vec<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Import the images of an archive, so that Pods can use them without a registry.
    #[command(after_help = "Examples:\n  quiltd image import app.tar.gz\n  quiltd image import - --name app:1")]
    Import {
        /// Archive from docker save or in the OCI format, plain or compressed with gzip; - for standard input.
        file: PathBuf,
        /// Name to give the image; the archive must contain only one image.
        #[arg(long, value_name = "IMAGE")]
        name: Option<String>,
    },
    /// Make the image demo:1 (also named demo:2) from the programs of this host, and import it. It serves HTTP on ports
    /// 80 and 8080.
    #[command(after_help = "Examples:\n  quiltd image demo")]
    Demo,
    /// List the images.
    #[command(after_help = "Examples:\n  quiltd image list\n  quiltd image list -o json")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Remove an image that no container uses, with all its names.
    #[command(after_help = "Examples:\n  quiltd image remove app:1")]
    Remove {
        /// Name or ID of the image.
        image: String,
    },
}

#[derive(Serialize)]
struct ImageList {
    images: Vec<ListedImage>,
}

#[derive(Serialize)]
struct ListedImage {
    #[serde(flatten)]
    image: StoredImage,
    data_dir: String,
}

impl Image {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(self.execute()).map_err(|error| {
            match error.downcast_ref::<AgentError>().and_then(AgentError::hint).map(str::to_owned) {
                Some(hint) => hinted(error, hint),
                None => error,
            }
        })
    }

    async fn execute(self) -> anyhow::Result<()> {
        let mut stores = Vec::new();
        for data_dir in &self.data_dir {
            let timeout = if data_dir.exists() { OPEN_TIMEOUT } else { Duration::ZERO };
            stores.push(ImageStore::open(data_dir, timeout).await?);
        }

        match self.command {
            Command::Import { file, name } => {
                let (input, path) = open_input(&file)?;
                for name in images::import(&stores, input, path, name.as_deref()).await? {
                    output::line(&format!("Imported {name}"));
                    if name.ends_with(":latest") {
                        output::note("Pods pull the tag latest at every start: set imagePullPolicy to IfNotPresent.");
                    }
                }
            }
            Command::Demo => {
                images::import_demo(&self.data_dir).await?;
                output::line(&format!("Imported {}", images::DEMO_NAMES.join(" and ")));
            }
            Command::List { output } => {
                let mut images = Vec::new();
                for (store, data_dir) in stores.iter().zip(&self.data_dir) {
                    let listed = |image| ListedImage { image, data_dir: data_dir.display().to_string() };
                    images.extend(store.list().await?.into_iter().map(listed));
                }
                output.show(&ImageList { images }, |list| print_table(list, stores.len() > 1))?;
            }
            Command::Remove { image } => {
                let mut is_found = false;
                for store in &stores {
                    is_found |= store.remove(&image).await?;
                }
                anyhow::ensure!(is_found, Failure::NotFound(format!("image \"{image}\" not found")));
                output::line(&format!("Removed {image}"));
            }
        }
        Ok(())
    }
}

/// Opens a file or standard input, and returns it with its name for errors.
fn open_input(file: &Path) -> anyhow::Result<(File, &Path)> {
    if file != Path::new("-") {
        return Ok((File::open(file).with_context(|| format!("cannot read {}", file.display()))?, file));
    }

    let stdin = std::io::stdin();
    anyhow::ensure!(!stdin.is_terminal(), Failure::Usage("standard input is a terminal: pipe an archive to it".into()));
    Ok((stdin.as_fd().try_clone_to_owned()?.into(), Path::new("standard input")))
}

fn print_table(list: &ImageList, has_several_agents: bool) {
    let header = ["NAME", "ID", "SIZE", "IMPORTED", "IN USE", "DATA DIRECTORY"];
    let columns = header.len() - usize::from(!has_several_agents);
    let yes = |is_true| if is_true { "yes" } else { "no" }.to_owned();
    let row = |ListedImage { image, data_dir }: &ListedImage| {
        let id = image.id.trim_start_matches("sha256:").chars().take(12).collect();
        let size = format_size(image.size_bytes);
        [image.name.clone(), id, size, yes(image.imported), yes(image.in_use), data_dir.clone()][..columns].to_vec()
    };

    output::table(&header[..columns], &list.images.iter().map(row).collect::<Vec<_>>());
}
