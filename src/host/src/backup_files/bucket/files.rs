//! Files of any name below the prefix of a [`Bucket`], each small enough for memory.

use std::ops::Range;

use anyhow::ensure;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};

use super::{Bucket, PART_TIMEOUT, TIMEOUT, parse_url};
use crate::exit::Failure;

/// Packs of 8 TiB.
const LISTED_MAX: usize = 500_000;
const LISTS_AT_ONCE: usize = 8;

fn if_found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(Failure::NotFound(_))) => Ok(None),
        result => result.map(Some),
    }
}

impl Bucket {
    fn locate(&self, path: &str) -> anyhow::Result<Path> {
        Ok(parse_url(&format!("{}/{path}", self.url))?.1)
    }

    pub fn read_file(&self, path: &str, range: Option<Range<u64>>) -> anyhow::Result<Option<Bytes>> {
        let (path, options) =
            (self.locate(path)?, GetOptions { range: range.map(Into::into), ..GetOptions::default() });
        if_found(self.wait(PART_TIMEOUT, async { self.store.get_opts(&path, options).await?.bytes().await }))
    }

    pub fn measure_file(&self, path: &str) -> anyhow::Result<Option<u64>> {
        Ok(if_found(self.wait(TIMEOUT, self.store.head(&self.locate(path)?)))?.map(|file| file.size))
    }

    pub fn write_file(&self, path: &str, content: Bytes) -> anyhow::Result<()> {
        self.wait(PART_TIMEOUT, self.store.put(&self.locate(path)?, content.into())).map(drop)
    }

    /// Returns false if the store forbids it.
    pub fn delete_file(&self, path: &str) -> anyhow::Result<bool> {
        self.delete(&format!("{}/{path}", self.url))
    }

    /// Path, size and Unix time of all files below the directories that match. A segment `*` matches any.
    pub fn list_files(&self, pattern: &str) -> anyhow::Result<Vec<(String, u64, u64)>> {
        let root = parse_url(&self.url)?.1;
        let mut directories = vec![root.clone()];
        for segment in pattern.split('/') {
            let parents = directories.into_iter();
            directories = if segment == "*" {
                let list = async |parent| Ok(self.store.list_with_delimiter(Some(&parent)).await?.common_prefixes);
                self.wait(PART_TIMEOUT, stream::iter(parents).map(list).buffered(LISTS_AT_ONCE).try_concat())?
            } else {
                parents.map(|parent| parent.join(segment)).collect()
            };
        }
        let describe = |file: ObjectMeta| {
            let path = file.location.as_ref().strip_prefix(root.as_ref()).unwrap_or_default().trim_start_matches('/');
            (path.to_owned(), file.size, u64::try_from(file.last_modified.timestamp()).unwrap_or_default())
        };
        let files = stream::iter(directories).flat_map_unordered(LISTS_AT_ONCE, |it| self.store.list(Some(&it)));
        let files: Vec<_> = self.wait(PART_TIMEOUT, files.map_ok(describe).take(LISTED_MAX + 1).try_collect())?;
        ensure!(files.len() <= LISTED_MAX, "'{}/{pattern}' has more than {LISTED_MAX} files", self.url);
        Ok(files)
    }
}
