//! [`Files`] is an asynchronous client for arbitrary files below the prefix of an S3 bucket. The backups of volumes use
//! it.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt};
use quilt_api_types::backups::{Credentials, Target};
use tokio::runtime::Handle;

use super::{PART_TIMEOUT, TIMEOUT, configure_store, delete_object, explain_error, parse_url};
use crate::exit::Failure;

type Items<T> = BoxStream<'static, anyhow::Result<T>>;

/// A directory in a bucket. It has no thread and no queue, and each running request has its own connection, so the
/// caller must limit the number of concurrent requests.
pub struct Files {
    /// The `s3://` URL of the directory, without a trailing slash.
    url: String,
    root: Path,
    store: AmazonS3,
}

/// A file that is written in parts. Unless it is completed, it never appears, and its parts are deleted.
pub struct PartialFile(Option<Box<dyn MultipartUpload>>);

impl Files {
    /// Opens a directory below the prefix of `target`. Sends no request.
    pub fn open(target: &Target, keys: &Credentials, directory: &str) -> anyhow::Result<Self> {
        let url = format!("{}/{directory}", target.url.trim_end_matches('/'));
        // The library would hash the payload on the calling thread. Our HTTP transport hashes and signs it on another
        // thread instead.
        let store = configure_store(target, keys)?.with_unsigned_payload(true).build()?;
        Ok(Self { root: parse_url(&url)?.1, url, store })
    }

    fn locate(&self, path: &str) -> anyhow::Result<Path> {
        Ok(parse_url(&format!("{}/{path}", self.url))?.1)
    }

    /// Returns the length of the requested content and its chunks, or `None` if the file does not exist.
    pub async fn read(&self, path: &str, range: Option<Range<u64>>) -> anyhow::Result<Option<(u64, Items<Bytes>)>> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        let found = if_found(wait(PART_TIMEOUT, self.store.get_opts(&self.locate(path)?, options)).await)?;
        Ok(found.map(|file| (file.range.end - file.range.start, limit_pauses(file.into_stream()))))
    }

    /// Returns the size and the modification time (Unix seconds) of a file, or `None` if it does not exist.
    pub async fn measure(&self, path: &str) -> anyhow::Result<Option<(u64, u64)>> {
        let found = if_found(wait(TIMEOUT, self.store.head(&self.locate(path)?)).await)?;
        Ok(found.map(|file| (file.size, read_time(&file))))
    }

    pub async fn write(&self, path: &str, content: Vec<Bytes>) -> anyhow::Result<()> {
        wait(PART_TIMEOUT, self.store.put(&self.locate(path)?, content.into_iter().collect())).await.map(drop)
    }

    pub async fn begin_file(&self, path: &str) -> anyhow::Result<PartialFile> {
        Ok(PartialFile(Some(wait(TIMEOUT, self.store.put_multipart(&self.locate(path)?)).await?)))
    }

    /// Copies a file within the store, without downloading it.
    pub async fn copy(&self, from: &str, to: &str) -> anyhow::Result<()> {
        wait(PART_TIMEOUT, self.store.copy(&self.locate(from)?, &self.locate(to)?)).await
    }

    /// Deletes a file. Returns false if the store forbids deletion.
    pub async fn delete(&self, path: &str) -> anyhow::Result<bool> {
        wait(TIMEOUT, delete_object(&self.store, &self.locate(path)?)).await
    }

    /// Returns the path, size and modification time (Unix seconds) of all files below a directory. One page of the
    /// listing is in memory at a time.
    pub fn list(&self, directory: &str) -> anyhow::Result<Items<(String, u64, u64)>> {
        let root = format!("{}/", self.root);
        let describe = move |file: ObjectMeta| {
            let path = file.location.as_ref().strip_prefix(&root).unwrap_or_default();
            (path.to_owned(), file.size, read_time(&file))
        };
        Ok(limit_pauses(self.store.list(Some(&self.locate(directory)?))).map_ok(describe).boxed())
    }

    /// Returns the names of the directories in `parent`.
    pub async fn list_directories(&self, parent: &str) -> anyhow::Result<Vec<String>> {
        let listed = wait(PART_TIMEOUT, self.store.list_with_delimiter(Some(&self.locate(parent)?))).await?;
        Ok(listed.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }
}

impl PartialFile {
    fn upload(&mut self) -> anyhow::Result<&mut Box<dyn MultipartUpload>> {
        self.0.as_mut().ok_or_else(|| anyhow::anyhow!("the file is complete"))
    }

    pub async fn append(&mut self, part: Vec<Bytes>) -> anyhow::Result<()> {
        wait(PART_TIMEOUT, self.upload()?.put_part(part.into_iter().collect())).await
    }

    pub async fn complete(&mut self) -> anyhow::Result<()> {
        wait(PART_TIMEOUT, self.upload()?.complete()).await?;
        self.0 = None;
        Ok(())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let Some((mut upload, runtime)) = self.0.take().zip(Handle::try_current().ok()) else { return };
        runtime.spawn(async move {
            if let Err(error) = wait(TIMEOUT, upload.abort()).await {
                tracing::warn!(%error, "cannot delete the parts of an unfinished upload from the bucket");
            }
        });
    }
}

fn read_time(file: &ObjectMeta) -> u64 {
    u64::try_from(file.last_modified.timestamp()).unwrap_or_default()
}

async fn wait<T>(limit: Duration, request: impl Future<Output = object_store::Result<T>>) -> anyhow::Result<T> {
    let outcome = tokio::time::timeout(limit, request).await;
    let outcome = outcome.map_err(|_| Failure::TimedOut(format!("the store did not respond within {limit:?}")))?;
    outcome.map_err(explain_error)
}

/// Makes a stream fail if the store sends no item for [`PART_TIMEOUT`].
fn limit_pauses<T: Send + 'static>(items: BoxStream<'static, object_store::Result<T>>) -> Items<T> {
    let limited = stream::try_unfold(items, |mut items| async move {
        let item = wait(PART_TIMEOUT, items.try_next()).await?;
        Ok(item.map(|item| (item, items)))
    });
    limited.boxed()
}

fn if_found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(Failure::NotFound(_))) => Ok(None),
        result => result.map(Some),
    }
}
