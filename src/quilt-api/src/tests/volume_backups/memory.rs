//! [`Memory`]: an in-memory stand-in for the S3 bucket that holds volume backups. Tests can inject failures and pauses
//! into it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{FutureExt, err, ok};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use quilt_kube_api::http::problem::Problem;
use tokio::sync::Barrier;

use crate::volume_backups::StoreKeys;
use crate::volume_backups::store::{BackupStore, StoreAnswer, StoreItems, StoredFile, UnfinishedFile};

#[derive(Clone, Default)]
pub(super) struct Memory(pub(super) Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    pub(super) files: BTreeMap<String, (StoredFile, Bytes)>,
    /// Deleting a file fails if its path contains this text.
    pub(super) undeletable: Option<&'static str>,
    /// Reading a file fails if its path contains this text.
    pub(super) unreadable: Option<&'static str>,
    pub(super) fails_to_open: bool,
    pub(super) is_read_only: bool,
    pub(super) fails_to_list_directories: bool,
    /// The path at which the next copy or listing pauses, and a barrier. The operation waits at the barrier twice: to
    /// signal that it has paused, and to be resumed.
    pause: Option<(String, Arc<Barrier>)>,
    /// A logical clock for the files' times, which advances with each write.
    clock: u64,
}

impl Memory {
    pub(super) fn put(&self, path: String, content: Bytes) {
        let mut state = self.0.lock();
        state.clock += 1;
        let file = StoredFile { path: path.clone(), bytes: content.len() as u64, written_at: state.clock };
        state.files.insert(path, (file, content));
    }

    pub(super) fn count_paths_with(&self, part: &str) -> usize {
        self.0.lock().files.keys().filter(|path| path.contains(part)).count()
    }

    /// Counts the copies of the restic snapshot file with the content `x`, which the tests use as their backup. Copies
    /// in the directory of deleted files count too.
    pub(super) fn count_snapshots(&self) -> usize {
        self.count_paths_with(&format!("snapshots/{}", super::HASH))
    }

    /// Runs `first` until it has copied or listed `path`, then all of `second`, and then the rest of `first`.
    pub(super) async fn interleave(&self, path: String, first: impl Future, second: impl Future) {
        let barrier = Arc::new(Barrier::new(2));
        self.0.lock().pause = Some((path, Arc::clone(&barrier)));

        tokio::join!(first, async {
            barrier.wait().await;
            second.await;
            barrier.wait().await;
        });
    }

    fn pause_at(&self, path: &str) -> impl Future<Output = ()> + use<> {
        let pause = self.0.lock().pause.take_if(|(wanted, _)| wanted == path);
        async move {
            if let Some((_, barrier)) = pause {
                barrier.wait().await;
                barrier.wait().await;
            }
        }
    }

    fn get(&self, path: &str) -> Option<(StoredFile, Bytes)> {
        self.0.lock().files.get(path).cloned()
    }
}

/// A multipart upload.
struct Parts {
    store: Memory,
    path: String,
    blocks: Vec<Bytes>,
}

impl UnfinishedFile for Parts {
    fn append(&mut self, part: Vec<Bytes>) -> StoreAnswer<'_, ()> {
        assert_eq!(self.blocks.iter().map(Bytes::len).sum::<usize>() % (5 << 20), 0, "only the last part may be short");
        self.blocks.extend(part);
        ok(()).boxed()
    }

    fn complete(&mut self) -> StoreAnswer<'_, ()> {
        self.store.write(self.path.clone(), self.blocks.clone())
    }
}

impl BackupStore for Memory {
    fn open(&self) -> StoreAnswer<'_, StoreKeys> {
        if self.0.lock().fails_to_open {
            return err(Problem::unavailable("the bucket has failed")).boxed();
        }

        ok(StoreKeys { location: "s3:b".into(), secret: vec![7; 32], is_read_only: self.0.lock().is_read_only }).boxed()
    }

    fn read(&self, path: String, range: Option<Range<u64>>) -> StoreAnswer<'_, Option<(u64, StoreItems<Bytes>)>> {
        if self.0.lock().unreadable.is_some_and(|part| path.contains(part)) {
            return err(Problem::unavailable("the bucket has failed")).boxed();
        }
        if self.get(&path).zip(range).is_some_and(|((file, _), range)| range.start >= file.bytes) {
            return err(Problem::unavailable("the range is not satisfiable")).boxed();
        }

        ok(self.get(&path).map(|(file, content)| (file.bytes, stream::iter([Ok(content)]).boxed()))).boxed()
    }

    fn measure(&self, path: String) -> StoreAnswer<'_, Option<StoredFile>> {
        ok(self.get(&path).map(|(file, _)| file)).boxed()
    }

    fn write(&self, path: String, content: Vec<Bytes>) -> StoreAnswer<'_, ()> {
        self.put(path, content.concat().into());
        ok(()).boxed()
    }

    fn begin_file(&self, path: String) -> StoreAnswer<'_, Box<dyn UnfinishedFile>> {
        let file: Box<dyn UnfinishedFile> = Box::new(Parts { store: self.clone(), path, blocks: Vec::new() });
        ok(file).boxed()
    }

    fn copy(&self, from: String, to: String) -> StoreAnswer<'_, ()> {
        self.put(to, self.get(&from).expect("the file").1);
        self.pause_at(&from).map(Ok).boxed()
    }

    fn delete(&self, path: String) -> StoreAnswer<'_, ()> {
        let mut state = self.0.lock();
        if state.undeletable.is_some_and(|part| path.contains(part)) {
            return err(Problem::unavailable("the bucket has failed")).boxed();
        }

        state.files.remove(&path);
        ok(()).boxed()
    }

    fn list(&self, directory: String) -> StoreItems<StoredFile> {
        let mut files = Vec::from_iter(self.0.lock().files.values().map(|(file, _)| file.clone()));
        files.retain(|file| file.path.starts_with(&format!("{directory}/")));
        self.pause_at(&directory).map(|()| stream::iter(files).map(Ok)).flatten_stream().boxed()
    }

    fn list_directories(&self, parent: String) -> StoreAnswer<'_, Vec<String>> {
        if self.0.lock().fails_to_list_directories {
            return err(Problem::unavailable("the bucket has failed")).boxed();
        }

        let prefix = if parent.is_empty() { parent } else { format!("{parent}/") };
        let find_name = |path: &String| Some(path.strip_prefix(&prefix)?.split_once('/')?.0.to_owned());
        let names = BTreeSet::from_iter(self.0.lock().files.keys().filter_map(find_name));
        ok(Vec::from_iter(names)).boxed()
    }

    fn count(&self, _: &'static str, _: &'static str) {}
}
