//! Applies add-ons to the built-in cluster, which is named `default`. Add-ons are the manifests that are compiled into
//! the program, and the files in `--addon-dir`, which are applied again whenever they change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{OptionFuture, join_all};
use quilt_api::AddOn;
use quilt_host::add_ons::BuiltIn;
use quilt_host::{exit, input, secret};
use quilt_kube_api::Api;
use quilt_kube_api::store::cluster_kinds;
use quilt_proto::{ClusterId, Key};
use quilt_raft::{Consistency, Feature};
use tokio::time::Instant;
use tracing::{info, warn};

/// The time between scans of the directory. A file is applied only once two scans have read the same content, since it
/// may still be being written.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The time until a failed add-on is retried. It may need another add-on first, or a webhook that does not run yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The name of the *application* (a set of objects that are applied together) that owns the objects of all files.
/// Because the files share one application, an object can move from one file to another.
const APPLICATION: &str = "addon-files";

/// The progress of applying one file.
#[derive(Default)]
struct AddOnFile {
    /// The SHA-256 of the content that was last read.
    version: String,
    /// Whether this version appeared while the replica ran, rather than being found by the first scan.
    is_edited: bool,
    /// The time of the next attempt. `None` once this version is applied.
    due: Option<Instant>,
    error: LastError,
}

/// The text of the error that was logged last, so that a repeated error is logged only once.
#[derive(Default)]
struct LastError(String);

impl LastError {
    fn log(&mut self, name: &str, error: &anyhow::Error) {
        let error = exit::text(error);
        if error != self.0 {
            warn!(name, error, "cannot apply an add-on: retrying");
            self.0 = error;
        }
    }
}

pub(crate) async fn run(api: Arc<Api>, built_in: Vec<BuiltIn>, directory: Option<PathBuf>) {
    if built_in.is_empty() && directory.is_none() {
        return;
    }

    info!("add-ons are applied once all replicas have a release that supports them");
    api.replica.activation(Feature::AddOns).await;

    let files = OptionFuture::from(directory.map(|directory| follow_directory(&api, directory)));
    tokio::join!(join_all(built_in.into_iter().map(|add_on| keep_applying(&api, add_on))), files);
}

async fn apply(api: &Arc<Api>, add_on: AddOn) -> anyhow::Result<()> {
    let name = add_on.name.clone();
    match add_on.apply(api).await.map_err(|problem| anyhow::anyhow!("{problem}"))? {
        Some(warnings) => {
            info!(name, "applied an add-on");
            for warning in &warnings {
                warn!(name, "add-on: {warning}");
            }
        }
        None => info!(name, "skipped an add-on: this version was applied before"),
    }
    Ok(())
}

async fn keep_applying(api: &Arc<Api>, add_on: BuiltIn) {
    let mut last = LastError::default();
    // Wait before the first attempt, because a new control plane has not created its built-in cluster yet.
    tokio::time::sleep(SCAN_INTERVAL).await;
    while let Err(error) = apply_built_in(api, add_on).await {
        last.log(add_on.name(), &error);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn apply_built_in(api: &Arc<Api>, add_on: BuiltIn) -> anyhow::Result<()> {
    let view = api.replica.read(Consistency::Linearizable, RETRY_INTERVAL).await?;
    let manifest = add_on.render(|name| {
        let key = Key::new(ClusterId::built_in().as_str(), cluster_kinds::GROUP, cluster_kinds::RESOURCE, "", name);
        key.is_ok_and(|key| matches!(view.revision_of(&key), Ok(Some(_))))
    })?;

    let name = add_on.name().to_owned();
    let version = secret::sha256_hex(&add_on.render(|_| false)?);
    apply(api, AddOn { name, application: add_on.application(), manifest, version, is_edited: false, adopts: false })
        .await
}

async fn follow_directory(api: &Arc<Api>, directory: PathBuf) {
    let mut known = BTreeMap::<String, AddOnFile>::new();
    let mut has_scanned = false;
    let mut last = LastError::default();
    loop {
        let path = directory.clone();
        let scanned = tokio::task::spawn_blocking(move || read_directory(&path)).await;
        match scanned.unwrap_or_else(|error| Err(error.into())) {
            Ok(files) => {
                known.retain(|name, _| files.contains_key(name));
                for (name, text) in files {
                    let seen = known.entry(name.clone()).or_default();
                    let followed = match text {
                        Ok(text) => seen.follow(api, &name, text, has_scanned).await,
                        Err(error) => Err(error),
                    };
                    if let Err(error) = followed {
                        seen.error.log(&name, &error);
                    }
                }
                has_scanned = true;
            }
            Err(error) => last.log(&directory.to_string_lossy(), &error.context("cannot read --addon-dir")),
        }

        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

impl AddOnFile {
    /// Notes a new version of the file, or applies the known one if that is due.
    async fn follow(&mut self, api: &Arc<Api>, name: &str, manifest: String, has_scanned: bool) -> anyhow::Result<()> {
        let version = secret::sha256_hex(&manifest);
        let now = Instant::now();
        if version != self.version {
            *self = Self { version, is_edited: has_scanned, due: Some(now), error: LastError::default() };
        } else if self.due.is_some_and(|due| due <= now) {
            self.due = Some(now + RETRY_INTERVAL);
            let name = name.to_owned();
            let application = APPLICATION.to_owned();
            apply(api, AddOn { name, application, manifest, version, is_edited: self.is_edited, adopts: true }).await?;
            self.due = None;
        }
        Ok(())
    }
}

/// Returns the text of each file, keyed by its name.
fn read_directory(directory: &Path) -> anyhow::Result<BTreeMap<String, anyhow::Result<String>>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // Skip the swap and backup files of editors.
        if !name.starts_with('.') && !name.ends_with('~') {
            files.insert(name, read_file(&entry.path()));
        }
    }
    Ok(files)
}

fn read_file(path: &Path) -> anyhow::Result<String> {
    let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
    let is_manifest = path.is_file() && ["yaml", "yml", "json"].iter().any(|known| ending == *known);
    ensure!(is_manifest, "expected a file whose name ends with .yaml, .yml or .json");
    input::read(path)
}
