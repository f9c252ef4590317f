//! [`Bucket`] lists, uploads, downloads and deletes the control plane's backups under a prefix in an S3-compatible
//! store.

mod files;

use std::io::{self, Read};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use quilt_api_types::backups::{Credentials, StoredBackup, Target};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

pub use self::files::{Files, PartialFile};
use super::catalog;
use super::content::{join_chunks, read_up_to};
use super::transport::Transport;
use crate::exit::Failure;

pub const SCHEME: &str = "s3://";
/// The size of a part of a multipart upload. One part is in memory at a time.
const PART_BYTES: u64 = 8 << 20;
/// The most parts that S3 allows in one upload.
const PARTS_MAX: u64 = 10_000;
const RETRIES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
const PART_TIMEOUT: Duration = Duration::from_secs(300);
/// The length limit for error messages of the store, which become part of the backup status that the API reports.
const MESSAGE_CHARS_MAX: usize = 300;

/// A client for one bucket and prefix. Its methods block, and do all their work on the calling thread.
pub struct Bucket {
    /// `s3://BUCKET/PREFIX`, without a trailing slash.
    url: String,
    store: AmazonS3,
    runtime: Runtime,
    cancelled: CancellationToken,
}

impl Bucket {
    /// Configures the client without sending a request.
    pub fn open(target: &Target, keys: &Credentials, cancelled: CancellationToken) -> anyhow::Result<Self> {
        let store = configure_store(target, keys)?.build()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { url: target.url.trim_end_matches('/').to_owned(), store, runtime, cancelled })
    }

    /// Lists the backups, the oldest first.
    pub fn list(&self) -> anyhow::Result<Vec<StoredBackup>> {
        let (bucket, prefix) = parse_url(&self.url)?;
        let listed = self.wait(TIMEOUT, self.store.list_with_delimiter(Some(&prefix)));
        let objects = listed.with_context(|| format!("cannot list '{}'", self.url))?.objects.into_iter();
        Ok(catalog::parse_names(objects.map(|object| (format!("{SCHEME}{bucket}/{}", object.location), object.size))))
    }

    pub fn download(&self, url: &str) -> anyhow::Result<impl Read + use<'_>> {
        let mut chunks = self.wait(TIMEOUT, self.store.get(&parse_url(url)?.1))?.into_stream();
        let next = move || self.wait(TIMEOUT, chunks.try_next()).map_err(io::Error::other).transpose();
        Ok(join_chunks(std::iter::from_fn(next)))
    }

    /// Uploads a backup and returns its URL. The object appears whole or not at all.
    pub fn upload(&self, name: &str, length: u64, from: impl Read) -> anyhow::Result<String> {
        let url = format!("{}/{name}", self.url);
        self.put(&parse_url(&url)?.1, length, from).with_context(|| format!("cannot write to '{}'", self.url))?;
        Ok(url)
    }

    fn put(&self, path: &Path, length: u64, mut from: impl Read) -> anyhow::Result<()> {
        if length <= PART_BYTES {
            return self.wait(PART_TIMEOUT, self.store.put(path, read_up_to(&mut from, length)?.into())).map(drop);
        }

        let part_bytes = PART_BYTES.max(length.div_ceil(PARTS_MAX));
        let mut upload = self.wait(TIMEOUT, self.store.put_multipart(path))?;
        let sent = (0..length.div_ceil(part_bytes))
            .try_for_each(|_| self.wait(PART_TIMEOUT, upload.put_part(read_up_to(&mut from, part_bytes)?.into())))
            .and_then(|()| self.wait(PART_TIMEOUT, upload.complete()).map(drop));

        if sent.is_err() {
            // Abort the upload even if the work was cancelled, or the store would keep the parts.
            let _ = self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, upload.abort()).await });
        }
        sent
    }

    /// Deletes an object. Returns false if the store forbids deletion.
    pub fn delete(&self, url: &str) -> anyhow::Result<bool> {
        let path = parse_url(url)?.1;
        let deleted = self.wait(TIMEOUT, delete_object(&self.store, &path));
        deleted.with_context(|| format!("cannot delete '{url}'"))
    }

    /// Checks the credentials by listing, writing, reading and deleting. Returns whether the store allows deletion.
    pub fn check_access(&self) -> anyhow::Result<bool> {
        self.list()?;
        let name = format!("access-check-{}", uuid::Uuid::new_v4());
        let url = self.upload(&name, name.len() as u64, name.as_bytes())?;

        let read = self.download(&url).and_then(|mut object| Ok(read_up_to(&mut object, PART_BYTES)?));
        let deleted = self.delete(&url);
        // A failed read is reported only now, so that the test object is deleted in any case.
        let read = read.with_context(|| format!("cannot read from '{}'", self.url))?;
        ensure!(read == name.as_bytes(), "'{}' does not return what was written", self.url);
        deleted
    }

    /// Blocks until the request completes, times out or is cancelled.
    fn wait<T>(&self, limit: Duration, request: impl Future<Output = object_store::Result<T>>) -> anyhow::Result<T> {
        let request = self.cancelled.run_until_cancelled(request);
        let outcome = self.runtime.block_on(async { tokio::time::timeout(limit, request).await });
        let outcome = outcome.map_err(|_| Failure::TimedOut(format!("the store did not respond within {limit:?}")))?;
        outcome.context("cancelled")?.map_err(explain_error)
    }
}

/// Validates the settings and configures the S3 client. The credentials are explicit, so the library never asks a cloud
/// metadata service for any.
fn configure_store(target: &Target, keys: &Credentials) -> anyhow::Result<AmazonS3Builder> {
    let region = target.region.as_deref().unwrap_or("us-east-1");
    ensure!(is_word(region), "invalid region '{region}': expected a name such as eu-west-1");
    for key in [&keys.access_key_id, &keys.secret_access_key].into_iter().chain(&keys.session_token) {
        let is_valid = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_graphic());
        ensure!(is_valid, "invalid credentials: expected values of ASCII characters without spaces");
    }

    let mut store = AmazonS3Builder::new()
        .with_bucket_name(parse_url(&target.url)?.0)
        .with_region(region)
        .with_virtual_hosted_style_request(target.virtual_hosted)
        .with_access_key_id(&keys.access_key_id)
        .with_secret_access_key(&keys.secret_access_key)
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: RETRIES, ..RetryConfig::default() });
    if let Some(endpoint) = &target.endpoint {
        store = store.with_endpoint(parse_endpoint(endpoint)?);
    }
    if let Some(token) = &keys.session_token {
        store = store.with_token(token);
    }
    Ok(store.with_http_connector(Transport::new(target, keys, region)?))
}

/// Deletes an object, which need not exist. Returns false if the store forbids deletion.
async fn delete_object(store: &AmazonS3, path: &Path) -> object_store::Result<bool> {
    match store.delete(path).await {
        Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(true),
        Err(object_store::Error::PermissionDenied { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reduces an error to the code and message of the store's XML response. The rest of the response may repeat the
/// request with its session token.
fn explain_error(error: object_store::Error) -> anyhow::Error {
    let is_missing = matches!(error, object_store::Error::NotFound { .. });
    let cause = anyhow::Error::from(error).root_cause().to_string();
    let element = |name: &str| Some(cause.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let text = match element("Code") {
        Some(code) => format!("{code}: {}", element("Message").unwrap_or_default()),
        None => cause.lines().next().unwrap_or_default().to_owned(),
    };

    let text: String = text.trim_end_matches([':', ' ']).chars().take(MESSAGE_CHARS_MAX).collect();
    let text = crate::output::printable(&text).into_owned();
    if is_missing { Failure::NotFound(text).into() } else { anyhow!(text) }
}

fn is_word(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.len() <= 255
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Splits an `s3://` URL into the bucket and the prefix or key.
pub fn parse_url(url: &str) -> anyhow::Result<(&str, Path)> {
    let parsed = url.strip_prefix(SCHEME).filter(|rest| rest.len() <= 1_024).and_then(|rest| {
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        if !is_word(bucket) || rest.contains("//") {
            return None;
        }
        Some((bucket, Path::parse(key).ok()?))
    });
    parsed.ok_or_else(|| Failure::Usage(format!("expected s3://BUCKET/PREFIX instead of '{url}'")).into())
}

/// Validates and normalizes the URL of an S3 endpoint. The scheme defaults to `https`.
pub fn parse_endpoint(text: &str) -> anyhow::Result<String> {
    let with_scheme = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
    let url = reqwest::Url::parse(&with_scheme).ok().filter(|url| {
        let text = url.as_str();
        let is_http = ["http", "https"].contains(&url.scheme());
        is_http && text.len() <= 1_024 && !text.contains(['@', '?', '#']) && text.parse::<hyper::Uri>().is_ok()
    });
    let url = url.context("expected an endpoint such as https://s3.example.org:9000")?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed() {
        for (url, key) in [("s3://b", ""), ("s3://b/", ""), ("s3://b/x/y z/", "x/y z")] {
            assert_eq!(parse_url(url).expect("valid"), ("b", Path::parse(key).expect("a key")));
        }

        for wrong in ["", "b/x", "s3://", "s3:///x", "s3://b//x", "s3://b/../x", "s3://../x", "s3://b:1/x", "s3://b/\n"]
        {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }

        assert_eq!(parse_endpoint("s3.example:9000/").expect("valid"), "https://s3.example:9000");
        for wrong in ["", "s3://b", "https://me:word@a", "http://a?b", "a b", "http://a{b"] {
            assert!(parse_endpoint(wrong).is_err(), "{wrong}");
        }
    }
}
