//! [`VolumeStore`] gives the backups of PersistentVolumeClaims their storage. The backup program restic keeps its data
//! in encrypted directories, its *repositories*. The store keeps them below `volumes/` in the backup bucket, and
//! provides the secret from which the repositories' passwords are derived.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use quilt_api::{BACKUP_SECRET, BackupStore, StoreAnswer, StoreItems, StoreKeys, StoredFile, UnfinishedFile};
use quilt_api_types::backups::Target;
use quilt_host::backup_files::bucket::{Files, PartialFile, SCHEME};
use quilt_host::{exit, secret};
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::http::problem::{Code, Envelope, Problem};
use quilt_kube_api::{Api, seal};
use quilt_shares::allowance;
use serde::{Deserialize, Serialize};

use super::settings::Settings;
use super::{READ_TIMEOUT, rehearsal};

/// The resource name of the record that stores the secret in the replicated state. It is also the associated data for
/// encrypting the secret.
const RESOURCE: &str = BACKUP_SECRET;
const DIRECTORY: &str = "volumes";

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Stored {
    /// The secret, encrypted with the root key (the control plane's encryption key) and in base64.
    secret: String,
}

pub(crate) struct VolumeStore {
    api: Arc<Api>,
    data_dir: PathBuf,
    /// The cached S3 client, and the backup settings for which it was made.
    files: Mutex<Option<(Settings, Arc<Files>)>>,
    tasks: Family<[(&'static str, &'static str); 2], Counter>,
}

fn conflict(message: &str) -> Problem {
    let envelope = Envelope::new(Code::Conflict, message);
    Problem::from(envelope.status()).with_envelope(envelope)
}

impl VolumeStore {
    pub(crate) fn new(api: &Arc<Api>, data_dir: &Path) -> Arc<Self> {
        let store = Arc::new(Self {
            api: Arc::clone(api),
            data_dir: data_dir.to_owned(),
            files: Mutex::default(),
            tasks: Family::default(),
        });

        // Export the counters at zero, so that the first failure shows as an increase.
        for result in ["succeeded", "failed"] {
            for verb in ["take", "maintain"] {
                store.tasks.get_or_create(&[("verb", verb), ("result", result)]).inc_by(0);
            }
        }

        let tasks = store.tasks.clone();
        api.add_metrics(move |registry| {
            let about = "Backups, verifications and restores of volumes whose end a node has reported to this replica";
            registry.register("quiltd_volume_tasks", about, tasks.clone());
        });
        store
    }

    /// Returns the secret, and stores it in the replicated state at its first use. It is derived from the root key, so
    /// a control plane that is restored from a backup taken before that use gets the same passwords. Storing it keeps
    /// it unchanged when the root key is replaced.
    async fn read_secret(&self) -> anyhow::Result<Vec<u8>> {
        let replica = &self.api.replica;
        let root = &self.api.options.root_key;
        let known = Roster::setting(&replica.own_view(), RESOURCE)?;
        let stored: Stored = if let Some(stored) = known {
            stored
        } else {
            let current = root.text().lines().next().unwrap_or_default().to_owned();
            let derived = secret::sha256_hex(&format!("quiltd backups of volumes {current}"));
            let first = Stored { secret: STANDARD.encode(seal::seal(root, RESOURCE.as_bytes(), derived.as_bytes())?) };
            let keep = |stored: Option<Stored>| stored.unwrap_or_else(|| first.clone());
            Roster::new(replica.clone(), READ_TIMEOUT).change_setting(RESOURCE, keep).await?
        };

        Ok(seal::open(root, RESOURCE.as_bytes(), &STANDARD.decode(stored.secret)?)?)
    }

    fn read_settings(&self) -> Result<Settings, Problem> {
        Settings::read(&self.api.replica.own_view()).map_err(|error| Problem::unavailable(error.to_string()))
    }

    fn open_files(&self) -> Result<Arc<Files>, Problem> {
        let settings = self.read_settings()?;
        let mut known = self.files.lock();
        if let Some((_, files)) = known.as_ref().filter(|(used, _)| *used == settings) {
            return Ok(Arc::clone(files));
        }

        let (target, credentials) = explain(settings.unseal_target(&self.api.options.root_key))?;
        let files = Arc::new(explain(allowance::exempt(|| Files::open(target, &credentials, DIRECTORY)))?);
        *known = Some((settings, Arc::clone(&files)));
        Ok(files)
    }

    fn is_read_only(&self) -> Result<bool, Problem> {
        // After a rehearsal (a trial restore), a marker file stands for "read-only" until the settings say so, and is
        // then deleted. The file is checked first: in the other order, both checks could miss that change.
        Ok(rehearsal::is_pending(&self.data_dir) || self.read_settings()?.schedule.read_only_target.is_some())
    }

    /// Returns the S3 client for a write. Every write checks that the bucket is not read-only, so work that began
    /// before the bucket became read-only fails here.
    fn open_for_writing(&self) -> Result<Arc<Files>, Problem> {
        if self.is_read_only()? {
            return Err(conflict("the bucket is read-only for this control plane"));
        }
        self.open_files()
    }
}

fn explain<T>(result: anyhow::Result<T>) -> Result<T, Problem> {
    result.map_err(|error| Problem::unavailable(format!("the bucket has failed: {}", exit::first_line(&error))))
}

struct FileInBucket(PartialFile);

impl UnfinishedFile for FileInBucket {
    fn append(&mut self, part: Vec<Bytes>) -> StoreAnswer<'_, ()> {
        Box::pin(async move { explain(self.0.append(part).await) })
    }

    fn complete(&mut self) -> StoreAnswer<'_, ()> {
        Box::pin(async move { explain(self.0.complete().await) })
    }
}

/// Formats the prefix of the repositories as restic's S3 backend expects it, with the bucket in the path.
fn format_location(target: &Target) -> String {
    let path = target.url.trim_start_matches(SCHEME);
    let amazon = "https://s3.amazonaws.com";
    let mut endpoint = target.endpoint.clone().unwrap_or_else(|| amazon.to_owned());
    if target.virtual_hosted {
        endpoint = endpoint.replacen(&format!("//{}.", path.split('/').next().unwrap_or_default()), "//", 1);
    }
    format!("s3:{endpoint}/{path}/{DIRECTORY}")
}

impl BackupStore for VolumeStore {
    fn open(&self) -> StoreAnswer<'_, StoreKeys> {
        Box::pin(async move {
            let settings = self.read_settings()?;
            let target = settings.find_target().ok_or_else(|| {
                conflict("the control plane has no bucket for backups")
                    .hint("an operator sets one with quiltd backup schedule --to s3://BUCKET/PREFIX")
            })?;
            let secret = self.read_secret().await.map_err(|error| Problem::unavailable(exit::first_line(&error)))?;
            Ok(StoreKeys { location: format_location(target), secret, is_read_only: self.is_read_only()? })
        })
    }

    fn read(&self, path: String, range: Option<Range<u64>>) -> StoreAnswer<'_, Option<(u64, StoreItems<Bytes>)>> {
        Box::pin(async move {
            let found = explain(self.open_files()?.read(&path, range).await)?;
            Ok(found.map(|(bytes, chunks)| (bytes, chunks.map(explain).boxed())))
        })
    }

    fn measure(&self, path: String) -> StoreAnswer<'_, Option<StoredFile>> {
        Box::pin(async move {
            let found = explain(self.open_files()?.measure(&path).await)?;
            Ok(found.map(|(bytes, written_at)| StoredFile { path, bytes, written_at }))
        })
    }

    fn write(&self, path: String, content: Vec<Bytes>) -> StoreAnswer<'_, ()> {
        Box::pin(async move { explain(self.open_for_writing()?.write(&path, content).await) })
    }

    fn begin_file(&self, path: String) -> StoreAnswer<'_, Box<dyn UnfinishedFile>> {
        Box::pin(async move {
            let file = explain(self.open_for_writing()?.begin_file(&path).await)?;
            Ok(Box::new(FileInBucket(file)) as _)
        })
    }

    fn copy(&self, from: String, to: String) -> StoreAnswer<'_, ()> {
        Box::pin(async move { explain(self.open_for_writing()?.copy(&from, &to).await) })
    }

    fn delete(&self, path: String) -> StoreAnswer<'_, ()> {
        Box::pin(async move {
            let is_deleted = explain(self.open_for_writing()?.delete(&path).await)?;
            if is_deleted {
                Ok(())
            } else {
                Err(conflict("the store forbids deletion, which restic needs for its locks"))
            }
        })
    }

    fn list(&self, directory: String) -> StoreItems<StoredFile> {
        match self.open_files().and_then(|files| explain(files.list(&directory))) {
            Ok(files) => {
                files.map(explain).map_ok(|(path, bytes, written_at)| StoredFile { path, bytes, written_at }).boxed()
            }
            Err(problem) => stream::iter([Err(problem)]).boxed(),
        }
    }

    fn list_directories(&self, parent: String) -> StoreAnswer<'_, Vec<String>> {
        Box::pin(async move { explain(self.open_files()?.list_directories(&parent).await) })
    }

    fn count(&self, verb: &'static str, result: &'static str) {
        self.tasks.get_or_create(&[("verb", verb), ("result", result)]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restic_gets_the_bucket_in_the_path() {
        for (endpoint, virtual_hosted, expected) in [
            (None, false, "s3:https://s3.amazonaws.com/b/p/volumes"),
            (Some("http://b.example:9000"), false, "s3:http://b.example:9000/b/p/volumes"),
            (Some("https://b.s3.example"), true, "s3:https://s3.example/b/p/volumes"),
        ] {
            let url = "s3://b/p".to_owned();
            let endpoint = endpoint.map(str::to_owned);
            assert_eq!(format_location(&Target { url, endpoint, virtual_hosted, region: None, ca: None }), expected);
        }
    }
}
