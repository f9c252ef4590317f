//! Applies add-ons to the built-in cluster, which is named `default`. Add-ons are the manifests that are compiled into
//! the program, and the files in `--addon-dir`, which are applied again whenever they change.
//!
//! `directory` reads the files, this module applies them, and `states` tells users what has become of each.

mod directory;
pub(crate) mod states;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use quilt_api::AddOn;
use quilt_api_types::add_ons::{AddOnState, Outcome};
use quilt_host::add_ons::BuiltIn;
use quilt_host::{exit, secret};
use quilt_kube_api::Api;
use quilt_kube_api::store::cluster_kinds;
use quilt_proto::{ClusterId, Key};
use quilt_raft::{Consistency, Feature};
use tokio::time::Instant;
use tracing::{info, warn};

use self::directory::{Entry, Subdirectories};
use self::states::{OwnStates, describe};

/// The time between scans of the directory. A file is applied only once two scans have read the same content, since it
/// may still be being written.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The time until a failed add-on is retried. It may need another add-on first, or a webhook that does not run yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The name of the *application* (a set of objects that are applied together) that owns the objects of all files.
/// Because the files share one application, an object can move from one file to another.
const APPLICATION: &str = "addon-files";
/// The name under which [`OwnStates`] keeps the states of all files.
const DIRECTORY: &str = "--addon-dir";

/// The progress of applying one file.
#[derive(Default)]
struct AddOnFile {
    /// The SHA-256 of the content that was last read. Empty while the file is skipped.
    version: String,
    /// Whether this version appeared while the replica ran, rather than being found by the first scan.
    is_edited: bool,
    /// The time of the next attempt. `None` once this version is applied.
    due: Option<Instant>,
    /// The result of the last attempt, which may have been for an earlier version.
    state: Option<AddOnState>,
}

pub(crate) async fn run(api: Arc<Api>, own: Arc<OwnStates>, built_in: Vec<BuiltIn>, directory: Option<PathBuf>) {
    own.expect(built_in.iter().map(|add_on| add_on.name()).chain(directory.as_ref().map(|_| DIRECTORY)).collect());
    if !built_in.is_empty() || directory.is_some() {
        info!("add-ons are applied once all replicas have a release that supports them");
    }
    api.replica.activation(Feature::AddOns).await;

    // A new control plane has not created its built-in cluster yet.
    let find_cluster = || quilt_kube_api::directory::find(&api.replica.own_view(), ClusterId::built_in().as_str());
    while !matches!(find_cluster(), Ok(Some(_))) {
        tokio::time::sleep(SCAN_INTERVAL).await;
    }

    let files = OptionFuture::from(directory.map(|directory| follow_directory(&api, &own, directory)));
    let built_in = join_all(built_in.into_iter().map(|add_on| keep_applying(&api, &own, add_on)));

    // A replica without add-ons publishes too, to take back what it has published before its restart.
    tokio::join!(built_in, files, states::keep_publishing(&api.replica, &own));
}

/// Applies one version of an add-on, and returns its state.
async fn apply(api: &Arc<Api>, add_on: AddOn) -> AddOnState {
    let name = add_on.name.clone();
    let version = add_on.version.clone();

    match add_on.apply(api).await {
        Ok(Some(warnings)) => {
            info!(name, "applied an add-on");
            for warning in &warnings {
                warn!(name, "add-on: {warning}");
            }
            describe(&name, Outcome::Applied, &version, &warnings.join("; "))
        }
        Ok(None) => {
            info!(name, "skipped an add-on: this version was applied before");
            describe(&name, Outcome::Applied, &version, "")
        }
        Err(problem) => describe(&name, Outcome::Failed, &version, &problem.to_string()),
    }
}

fn describe_error(name: &str, error: &anyhow::Error) -> AddOnState {
    describe(name, Outcome::Failed, "", &exit::text(error))
}

async fn keep_applying(api: &Arc<Api>, own: &OwnStates, add_on: BuiltIn) {
    loop {
        let state = match render(api, add_on).await {
            Ok(rendered) => apply(api, rendered).await,
            Err(error) => describe_error(add_on.name(), &error),
        };

        let is_applied = state.state == Outcome::Applied;
        own.set(add_on.name(), vec![state]);
        if is_applied {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn render(api: &Api, add_on: BuiltIn) -> anyhow::Result<AddOn> {
    let view = api.replica.read(Consistency::Linearizable, RETRY_INTERVAL).await?;
    let manifest = add_on.render(|name| {
        let key = Key::new(ClusterId::built_in().as_str(), cluster_kinds::GROUP, cluster_kinds::RESOURCE, "", name);
        key.is_ok_and(|key| matches!(view.revision_of(&key), Ok(Some(_))))
    })?;

    let name = add_on.name().to_owned();
    let version = secret::sha256_hex(&add_on.render(|_| false)?);
    Ok(AddOn { name, application: add_on.application(), manifest, version, is_edited: false, adopts: false })
}

async fn follow_directory(api: &Arc<Api>, own: &OwnStates, directory: PathBuf) {
    let mut known = BTreeMap::<String, AddOnFile>::new();
    let mut has_scanned = false;
    loop {
        // Earlier releases do not read subdirectories, so their files begin to act only when the upgrade is final.
        let is_final = api.replica.is_active(Feature::ManifestStates);
        let subdirectories = if is_final { Subdirectories::Read } else { Subdirectories::Skip };
        let path = directory.clone();
        let scanned = tokio::task::spawn_blocking(move || directory::scan(&path, subdirectories)).await;

        match scanned.unwrap_or_else(|error| Err(error.into())) {
            Ok(entries) => {
                known.retain(|name, _| entries.contains_key(name));
                for (name, entry) in entries {
                    known.entry(name.clone()).or_default().follow(api, &name, entry, has_scanned).await;
                }

                // The first scan applies nothing, so the states from before a restart stay until the second.
                if has_scanned {
                    own.set(DIRECTORY, known.values().filter_map(|file| file.state.clone()).collect());
                }
                has_scanned = true;
            }
            Err(error) => own.set(DIRECTORY, vec![describe_error(&directory.to_string_lossy(), &error)]),
        }

        tokio::time::sleep(quilt_raft::until_next_check(SCAN_INTERVAL)).await;
    }
}

impl AddOnFile {
    /// Notes a new version of the file, or applies the known one if that is due.
    async fn follow(&mut self, api: &Arc<Api>, name: &str, entry: Entry, has_scanned: bool) {
        let manifest = match entry {
            Entry::Manifest(text) => text,
            Entry::Skipped(reason) => {
                *self = Self { state: Some(describe(name, Outcome::Skipped, "", &reason)), ..Self::default() };
                return;
            }
            Entry::Unreadable(error) => {
                // The next attempt replaces this state. It does not apply a version again that is applied already.
                self.state = Some(describe_error(name, &error));
                self.is_edited &= self.due.is_some();
                self.due = Some(Instant::now());
                return;
            }
        };

        let version = secret::sha256_hex(&manifest);
        let now = Instant::now();
        if version != self.version {
            *self = Self { version, is_edited: has_scanned, due: Some(now), state: self.state.take() };
        } else if self.due.is_some_and(|due| due <= now) {
            let name = name.to_owned();
            let application = APPLICATION.to_owned();
            let add_on = AddOn { name, application, manifest, version, is_edited: self.is_edited, adopts: true };

            let state = apply(api, add_on).await;
            self.due = (state.state == Outcome::Failed).then_some(now + RETRY_INTERVAL);
            self.state = Some(state);
        }
    }
}
