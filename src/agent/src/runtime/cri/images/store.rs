//! [`ImageStore`]: lists, imports and removes the images of an agent on this host, for the command line. CRI has no
//! call for an import, so containerd's program `ctr` does that.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quilt_durable as durable;
use serde::Serialize;
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::archive::{self, ArchiveNames};
use super::reference::{Reference, is_digest};
use crate::error::AgentError;
use crate::runtime::cri::api::{Container, Empty, Image, ImageRequest, ImageSpec, ListContainersRequest};
use crate::runtime::cri::client::{Client, once};
use crate::runtime::cri::containerd::{PAUSE_REGISTRY, Paths, find_program, uses_overlays};

/// How long an imported image may take to become visible. containerd's CRI plugin learns of an import by an event.
pub(super) const VISIBLE_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct ImageStore {
    pub(super) paths: Paths,
    socket: PathBuf,
    client: Client,
}

#[derive(Debug, Serialize)]
pub struct StoredImage {
    pub name: String,
    pub id: String,
    pub size_bytes: u64,
    /// Whether the image was imported. Such an image is never removed to free space.
    pub imported: bool,
    pub in_use: bool,
}

impl ImageStore {
    /// Waits up to `timeout` for the runtime of the agent with this data directory.
    ///
    /// # Errors
    /// There is no such agent, its runtime does not run, or the caller is not root.
    pub async fn open(data_dir: &Path, timeout: Duration) -> Result<Self, AgentError> {
        let deadline = Instant::now() + timeout;
        loop {
            let paths = Paths::new(data_dir);
            let (problem, cure) = match paths.socket_link().read_link() {
                Ok(socket) => {
                    let store = Self { paths, client: Client::new(&socket), socket };
                    if store.images().await.is_ok() {
                        return Ok(store);
                    }
                    ("has a container runtime that does not answer", "start the agent")
                }
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(host_error(format!("cannot read {}", data_dir.display()), "run it with sudo -E"));
                }
                Err(_) => ("has no agent with images", "pass the --data-dir of an agent with --runtime cri"),
            };

            if Instant::now() >= deadline {
                return Err(host_error(format!("data directory {} {problem}", data_dir.display()), cure));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn images(&self) -> Result<Vec<Image>, AgentError> {
        Ok(once(self.client.images().list_images(Empty {})).await.map_err(|status| self.failed(&status))?.images)
    }

    async fn containers(&self) -> Result<Vec<Container>, AgentError> {
        let listed = once(self.client.runtime().list_containers(ListContainersRequest::default())).await;
        Ok(listed.map_err(|status| self.failed(&status))?.containers)
    }

    async fn find(&self, name: &str) -> Result<Option<Image>, AgentError> {
        Ok(once(self.client.images().image_status(request(name))).await.map_err(|status| self.failed(&status))?.image)
    }

    fn failed(&self, status: &Status) -> AgentError {
        host_error(format!("the runtime at {} fails: {}", self.socket.display(), status.message()), "see its log")
    }

    /// Lists the images, with one entry for each tag, sorted by name. The pause image is left out.
    ///
    /// # Errors
    /// The runtime fails.
    pub async fn list(&self) -> Result<Vec<StoredImage>, AgentError> {
        let imported = read_imported(&self.paths).map_err(AgentError::file(self.paths.imported()))?;
        let containers = self.containers().await?;

        let mut list = Vec::new();
        for image in self.images().await? {
            let untagged = image.repo_digests.first().unwrap_or(&image.id);
            let names = if image.repo_tags.is_empty() { std::slice::from_ref(untagged) } else { &image.repo_tags };
            list.extend(names.iter().map(|name| StoredImage {
                name: name.clone(),
                id: image.id.clone(),
                size_bytes: image.size,
                imported: has_name(&image, |name| imported.contains(name)),
                in_use: is_used(&image, &containers),
            }));
        }

        list.retain(|image| !image.name.starts_with(PAUSE_REGISTRY));
        list.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(list)
    }

    /// Removes an image with all its names. Returns whether there was one.
    ///
    /// # Errors
    /// A container uses the image, or the runtime fails.
    pub async fn remove(&self, name: &str) -> Result<bool, AgentError> {
        let is_id = is_digest(name) || (name.len() >= 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let full = if is_id { name.to_owned() } else { parse_name("image", name)?.to_string() };

        let Some(image) = self.find(&full).await? else { return Ok(false) };
        if is_used(&image, &self.containers().await?) {
            return Err(host_error(format!("a container uses the image {name}"), "delete its Pod first"));
        }

        once(self.client.images().remove_image(request(&image.id))).await.map_err(|status| self.failed(&status))?;
        self.change_imported(|imported| imported.retain(|name| !has_name(&image, |other| other == name)))?;
        Ok(true)
    }

    /// Imports an archive, and waits until the runtime knows all `names`. `index_name` is an additional name for the
    /// archive's index, and so for its only image.
    async fn import(&self, mut file: &File, names: &[String], index_name: Option<&String>) -> Result<(), AgentError> {
        let ctr = find_program("ctr")
            .ok_or_else(|| host_error("ctr is not installed".to_owned(), "install it: it is part of containerd"))?;
        let input = file.rewind().and_then(|()| file.try_clone()).map_err(AgentError::file(&self.paths.data))?;

        let mut command = Command::new(&ctr);
        command.arg("--address").arg(&self.socket).args(["--namespace", "k8s.io", "images", "import"]);
        // Unpack now only for overlayfs. With another snapshotter, the image is unpacked when its first container
        // starts.
        if !uses_overlays(&self.paths) {
            command.arg("--no-unpack");
        }
        if let Some(name) = index_name {
            command.arg(format!("--index-name={name}"));
        }
        let output = command.arg("-").stdin(input).kill_on_drop(true).output().await.map_err(AgentError::file(ctr))?;

        let cure =
            "check that the archive is complete and has an image for this CPU architecture, and that the disk has room";
        if !output.status.success() {
            return Err(host_error(
                format!("the import fails: {}", String::from_utf8_lossy(&output.stderr).trim()),
                cure,
            ));
        }

        self.change_imported(|imported| imported.extend(names.iter().cloned()))?;
        let deadline = Instant::now() + VISIBLE_TIMEOUT;
        for name in names {
            while self.find(name).await?.is_none() {
                if Instant::now() > deadline {
                    return Err(host_error(format!("the runtime cannot use the imported image {name}"), cure));
                }
                sleep(POLL_INTERVAL).await;
            }
        }

        Ok(())
    }

    fn change_imported(&self, change: impl FnOnce(&mut BTreeSet<String>)) -> Result<(), AgentError> {
        let replace = || {
            // The lock keeps other imports from changing the list at the same time.
            let directory = File::open(&self.paths.data)?;
            directory.lock()?;

            let mut imported = read_imported(&self.paths)?;
            change(&mut imported);
            let lines: String = imported.into_iter().map(|name| name + "\n").collect();
            durable::replace(&self.paths.imported(), lines.as_bytes())
        };
        replace().map_err(AgentError::file(self.paths.imported()))
    }
}

/// Imports an archive into all the stores, and returns the names of its images. `path` names the archive in errors.
/// `name` is a name to give to the only image of the archive.
///
/// # Errors
/// The archive is invalid or names no image, or a runtime fails.
pub async fn import(
    stores: &[ImageStore],
    input: File,
    path: &Path,
    name: Option<&str>,
) -> Result<Vec<String>, AgentError> {
    let name = name.map(|name| parse_name("--name", name)).transpose()?;
    let Some(first) = stores.first() else { return Ok(Vec::new()) };
    let file = archive::decompress(input, &first.paths.data).map_err(AgentError::file(path))?;
    let ArchiveNames { complete, short, image_count } = archive::read_names(&file).map_err(AgentError::file(path))?;

    if image_count != 1 && (name.is_some() || !short.is_empty()) {
        let problem = format!("{} has {image_count} images, and only a single one can be given a name", path.display());
        return Err(host_error(problem, "save them with full names such as example.com/app:1, or one by one"));
    }

    let index_name = name.as_ref().or_else(|| short.first()).filter(|name| !complete.contains(name));
    let names: Vec<String> = complete.iter().chain(index_name).map(Reference::to_string).collect();
    if names.is_empty() {
        return Err(host_error(format!("{} has no image with a name", path.display()), "give it one with --name"));
    }

    for store in stores {
        let last_name = if index_name.is_some() { names.last() } else { None };
        store.import(&file, &names, last_name).await?;
    }

    Ok(names)
}

fn parse_name(option: &'static str, name: &str) -> Result<Reference, AgentError> {
    Reference::parse(name).map_err(|error| AgentError::Option { option, reason: format!("{name:?}: {error}") })
}

fn host_error(problem: String, cure: &str) -> AgentError {
    AgentError::Host { problem, cure: cure.to_owned() }
}

/// The names of the imported images.
pub(super) fn read_imported(paths: &Paths) -> io::Result<BTreeSet<String>> {
    let lines = durable::read_optional(&paths.imported())?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&lines).lines().map(str::to_owned).collect())
}

pub(super) fn request(image: &str) -> ImageRequest {
    ImageRequest { image: Some(ImageSpec { image: image.to_owned() }) }
}

pub(super) fn has_name(image: &Image, is_wanted: impl Fn(&str) -> bool) -> bool {
    image.repo_tags.iter().chain(&image.repo_digests).any(|name| is_wanted(name))
}

/// Whether any of the containers uses an image. Some runtimes refer to a container's image by its ID, and others by a
/// name.
pub(super) fn is_used(image: &Image, containers: &[Container]) -> bool {
    containers
        .iter()
        .any(|Container { image_ref, .. }| *image_ref == image.id || has_name(image, |name| name == image_ref))
}
