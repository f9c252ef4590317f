//! [`VolumeStore`]: keeps the repositories of claims below `volumes/` in the bucket, and the secret of their passwords.

use std::ops::Range;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use quilt_api::{BackupStore, StoreKeys, StoredFile};
use quilt_api_types::backups::Target;
use quilt_host::backup_files::bucket::{Bucket, SCHEME};
use quilt_host::backup_files::pace::Pace;
use quilt_host::{exit, secret};
use quilt_kube_api::control_plane::Roster;
use quilt_kube_api::http::problem::{Code, Envelope, Problem};
use quilt_kube_api::{Api, seal};
use serde::{Deserialize, Serialize};

use super::READ_TIMEOUT;
use super::settings::Settings;

/// Of the record. The secret is sealed for the same text.
const RESOURCE: &str = "volumebackups";
const DIRECTORY: &str = "volumes";

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Stored {
    /// Sealed, in base64.
    secret: String,
}

pub(crate) struct VolumeStore {
    api: Arc<Api>,
    tasks: Family<[(&'static str, &'static str); 2], Counter>,
}

fn conflict(message: &str) -> Problem {
    let envelope = Envelope::new(Code::Conflict, message);
    Problem::from(envelope.status()).with_envelope(envelope)
}

impl VolumeStore {
    pub(crate) fn new(api: &Arc<Api>) -> Arc<Self> {
        let store = Arc::new(Self { api: Arc::clone(api), tasks: Family::default() });
        // So that the first failure is an increase.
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

    /// The first one is derived from the root key. So a control plane that is restored from a backup without the record
    /// comes to the same passwords. The record keeps it when the root key is replaced.
    async fn read_secret(&self) -> anyhow::Result<Vec<u8>> {
        let (replica, root) = (&self.api.replica, &self.api.options.root_key);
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

    /// Runs `work` on a thread of its own, since a large file is hashed twice on its way to the store.
    fn use_bucket<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Bucket, &str) -> anyhow::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Problem>> {
        let (path, root) = (format!("{DIRECTORY}/{path}"), self.api.options.root_key.clone());
        Box::pin(async move {
            let settings = self.read_settings()?;
            let done = Pace::run(move |pace| work(&settings.open_bucket(&root, pace)?, &path)).await;
            done.map_err(|error| Problem::unavailable(format!("the bucket has failed: {}", exit::first_line(&error))))
        })
    }
}

/// The prefix of the repositories, as restic's client for S3 takes it.
fn format_location(target: &Target) -> String {
    let (path, amazon) = (target.url.trim_start_matches(SCHEME), "https://s3.amazonaws.com");
    let mut endpoint = target.endpoint.clone().unwrap_or_else(|| amazon.to_owned());
    if target.virtual_hosted {
        endpoint = endpoint.replacen(&format!("//{}.", path.split('/').next().unwrap_or_default()), "//", 1);
    }
    format!("s3:{endpoint}/{path}/{DIRECTORY}")
}

impl BackupStore for VolumeStore {
    fn open(&self) -> BoxFuture<'_, Result<StoreKeys, Problem>> {
        Box::pin(async move {
            let target = self.read_settings()?.schedule.target.ok_or_else(|| {
                conflict("the control plane has no bucket for backups")
                    .hint("an operator sets one with quiltd backup schedule --to s3://BUCKET/PREFIX")
            })?;
            let secret = self.read_secret().await.map_err(|error| Problem::unavailable(exit::first_line(&error)))?;
            Ok(StoreKeys { location: format_location(&target), secret })
        })
    }

    fn read(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'_, Result<Option<Bytes>, Problem>> {
        self.use_bucket(&path, |bucket, path| bucket.read_file(path, range))
    }

    fn measure(&self, path: String) -> BoxFuture<'_, Result<Option<u64>, Problem>> {
        self.use_bucket(&path, Bucket::measure_file)
    }

    fn write(&self, path: String, content: Bytes) -> BoxFuture<'_, Result<(), Problem>> {
        self.use_bucket(&path, |bucket, path| bucket.write_file(path, content))
    }

    fn delete(&self, path: String) -> BoxFuture<'_, Result<(), Problem>> {
        let deleted = self.use_bucket(&path, Bucket::delete_file);
        let forbidden = || conflict("the store forbids deletion, which restic needs for its locks");
        Box::pin(async move { deleted.await?.then_some(()).ok_or_else(forbidden) })
    }

    fn list(&self, pattern: String) -> BoxFuture<'_, Result<Vec<StoredFile>, Problem>> {
        self.use_bucket(&pattern, |bucket, pattern| {
            let describe = |(path, bytes, written_at): (String, u64, u64)| {
                Some(StoredFile { path: path.split_once('/')?.1.to_owned(), bytes, written_at })
            };
            Ok(bucket.list_files(pattern)?.into_iter().filter_map(describe).collect())
        })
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
            let (url, endpoint) = ("s3://b/p".to_owned(), endpoint.map(str::to_owned));
            assert_eq!(format_location(&Target { url, endpoint, virtual_hosted, region: None, ca: None }), expected);
        }
    }
}
