//! [`BackupStore`]: the interface through which the backups of volumes use the S3 bucket. The server implements it.
//!
//! Nodes make the backups with restic. Each PersistentVolumeClaim has a restic *repository*: a directory in the bucket
//! with all backups of that claim.

use std::ops::Range;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quilt_kube_api::http::problem::Problem;

use super::StoreKeys;

pub type StoreAnswer<'a, T> = BoxFuture<'a, Result<T, Problem>>;
pub type StoreItems<T> = BoxStream<'static, Result<T, Problem>>;

/// Access to the files of all repositories. Paths are relative to the prefix in the bucket under which all repositories
/// are stored. Calls run concurrently: none waits for another one.
pub trait BackupStore: Send + Sync {
    /// Returns the location and the secret of the bucket. Fails with 409 if no bucket is set.
    fn open(&self) -> StoreAnswer<'_, StoreKeys>;
    /// Returns the length and the chunks of a file or of a part of it, if the file exists.
    fn read(&self, path: String, range: Option<Range<u64>>) -> StoreAnswer<'_, Option<(u64, StoreItems<Bytes>)>>;
    /// Describes a file, if it exists.
    fn measure(&self, path: String) -> StoreAnswer<'_, Option<StoredFile>>;
    /// Writes a file, which appears whole or not at all.
    fn write(&self, path: String, content: Vec<Bytes>) -> StoreAnswer<'_, ()>;
    fn begin_file(&self, path: String) -> StoreAnswer<'_, Box<dyn UnfinishedFile>>;
    fn copy(&self, from: String, to: String) -> StoreAnswer<'_, ()>;
    fn delete(&self, path: String) -> StoreAnswer<'_, ()>;
    /// Lists all files below a directory, in the order of their paths.
    fn list(&self, directory: String) -> StoreItems<StoredFile>;
    /// Lists the names of the directories in `parent`.
    fn list_directories(&self, parent: String) -> StoreAnswer<'_, Vec<String>>;
    /// Counts, for the metrics, that a node has finished a piece of work on a volume's backups. `verb` is the kind of
    /// work, such as taking or verifying a backup, and `result` says whether it succeeded or failed.
    fn count(&self, verb: &'static str, result: &'static str);
}

/// A file that is written in parts. If it is dropped before it is completed, it never appears.
pub trait UnfinishedFile: Send {
    /// Adds a part. Each part but the last has 5 MiB.
    fn append(&mut self, part: Vec<Bytes>) -> StoreAnswer<'_, ()>;
    fn complete(&mut self) -> StoreAnswer<'_, ()>;
}

#[derive(Clone, Debug)]
pub struct StoredFile {
    pub path: String,
    pub bytes: u64,
    /// When the file was written, in Unix seconds.
    pub written_at: u64,
}

impl StoredFile {
    pub(super) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// Reads one of the small files that only replicas write.
pub(super) async fn read_text(store: &dyn BackupStore, path: String) -> Result<Option<String>, Problem> {
    let Some((_, chunks)) = store.read(path, None).await? else { return Ok(None) };
    let chunks: Vec<Bytes> = chunks.try_collect().await?;
    Ok(Some(String::from_utf8_lossy(&chunks.concat()).into_owned()))
}

pub(super) async fn move_file(store: &dyn BackupStore, from: String, to: String) -> Result<(), Problem> {
    store.copy(from.clone(), to).await?;
    store.delete(from).await
}
