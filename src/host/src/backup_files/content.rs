//! [`Content`] produces the bytes of a backup from a snapshot of the replicated state, and lets a running replica
//! verify a backup without unpacking a copy.
//!
//! A backup is a header followed by the snapshot's files. Its *manifest* lists these files with their checksums.

use std::io::{self, Read};
use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use quilt_kube_api::RootKey;
use quilt_state::{Batch, Family, Step, Store, StoreError, invariant};
use quilt_storage::{Manifest, Snapshot};
use ring::digest::{Context, SHA256};

use super::encryption;
use super::pace::{Pace, Paced};

const CHUNK_BYTES: u64 = 64 << 10;

pub struct Content {
    pub snapshot: Arc<Snapshot>,
    /// The fingerprint of the root key, the control plane's encryption key. It goes into the backup's manifest.
    pub root_key: Option<String>,
}

impl Content {
    pub fn manifest(&self) -> &Manifest {
        self.snapshot.manifest()
    }

    /// Returns the length and the bytes of the unencrypted backup.
    pub fn read(&self) -> (u64, Box<dyn Read + Send>) {
        let (length, chunks) = quilt_storage::backup(Arc::clone(&self.snapshot), self.root_key.clone());
        (length, Box::new(join_chunks(chunks.map(|chunk| chunk.map_err(io::Error::other)))))
    }

    /// Returns the length and the bytes of the encrypted backup.
    pub fn encrypt(&self, root: &RootKey) -> anyhow::Result<(u64, Box<dyn Read + Send>)> {
        let (length, plain) = self.read();
        let (length, encrypted) = encryption::encrypt(root, self.manifest(), length, plain)?;
        Ok((length, Box::new(encrypted)))
    }

    /// Checks the hash of the state, and that its rows (the entries of the key-value store) are consistent with each
    /// other.
    pub fn verify_rows(&self, pace: &Pace) -> anyhow::Result<()> {
        let problems = invariant::violations(&Paced(self.snapshot.open_state()?, pace.clone()))?;
        problems.first().map_or(Ok(()), |first| Err(anyhow::anyhow!("the state is inconsistent: {first}")))
    }

    /// Checks that an unencrypted `copy` has the right header, and that its files match the checksums in the manifest.
    pub fn verify_copy(&self, mut copy: impl Read) -> anyhow::Result<()> {
        let (length, mut original) = self.read();
        let header = length - self.manifest().size();
        ensure!(read_up_to(&mut copy, header)? == read_up_to(&mut original, header)?, "its header is damaged");

        for file in &self.manifest().files {
            let mut sum = Context::new(&SHA256);
            for chunk in split_chunks(copy.by_ref().take(file.size)) {
                sum.update(&chunk?);
            }
            ensure!(sum.finish().as_ref() == &*file.sha256, "its part {} does not match the checksum", file.name);
        }
        Ok(())
    }
}

/// Reads `length` bytes, or fewer if the input ends first.
pub fn read_up_to(from: &mut impl Read, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length.min(2 * CHUNK_BYTES) as usize);
    from.take(length).read_to_end(&mut bytes).map(|_| bytes)
}

pub fn split_chunks(mut from: impl Read) -> impl Iterator<Item = io::Result<Bytes>> {
    let chunks = std::iter::repeat_with(move || read_up_to(&mut from, CHUNK_BYTES).map(Bytes::from));
    chunks.take_while(|chunk| !chunk.as_ref().is_ok_and(Bytes::is_empty))
}

pub(crate) fn join_chunks(chunks: impl Iterator<Item = io::Result<Bytes>>) -> impl Read {
    ChunkReader { current: Bytes::new(), later: chunks.fuse() }
}

/// Reads a sequence of chunks as one stream of bytes.
struct ChunkReader<I> {
    /// The unread rest of the current chunk.
    current: Bytes,
    later: I,
}

impl<I: Iterator<Item = io::Result<Bytes>>> Read for ChunkReader<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.later.next() else { return Ok(0) };
            self.current = chunk?;
        }

        let part = self.current.split_to(buffer.len().min(self.current.len()));
        (&*part).read(buffer)
    }
}

impl<S> Paced<S> {
    fn count(&self, bytes: usize) -> Result<(), StoreError> {
        self.1.count(bytes).map_err(|error| StoreError(error.to_string()))
    }
}

impl<S: Store> Store for Paced<S> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.count(key.len())?;
        self.0.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Step,
    ) -> Result<(), StoreError> {
        self.0.scan_uncached(family, from, to, &mut |key, value| {
            if self.count(key.len() + value.len()).is_ok() { visit(key, value) } else { Step::Stop }
        })?;
        // If the backup work was cancelled, the closure above has stopped the scan without an error. Counting zero
        // bytes returns that error.
        self.count(0)
    }

    fn first_version(&self, from: &[Bytes], visit: &mut dyn FnMut(usize, &[u8]) -> Step) -> Result<(), StoreError> {
        self.0.first_version(from, visit)
    }

    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        self.0.write(batch)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.0.flush()
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.persisted(family, key)
    }
}

#[cfg(test)]
mod tests {
    use quilt_state::{Input, Machine, Payload, Position};
    use quilt_storage::{Home, Identity};

    use super::*;

    #[tokio::test]
    async fn damaged_copies_and_inconsistent_rows_are_found() {
        let dir = std::env::temp_dir().join(format!("quiltd-content-{}", uuid::Uuid::new_v4()));
        let home = Home::open(&dir, Identity { cluster: "test".into(), replica: 1 }).expect("a data directory");
        let mut machine = Machine::open(Arc::new(home.state.clone())).expect("opens");
        let mut content_at = |index| {
            let position = Position { index, term: 1, leader: 0 };
            machine.apply(&[Input { position, payload: Payload::Blank }]).expect("applies");
            Content { snapshot: home.snapshots.build().expect("a snapshot"), root_key: None }
        };

        let good = content_at(1);
        let copy = read_up_to(&mut good.read().1, u64::MAX).expect("reads");
        good.verify_copy(&*copy).expect("intact");

        for at in (0..copy.len()).step_by(7) {
            let mut changed = copy.clone();
            changed[at] ^= 1;
            assert!(good.verify_copy(&*changed).is_err(), "byte {at}");
            assert!(good.verify_copy(&copy[..at]).is_err(), "byte {at}");
        }
        Pace::run(move |pace| good.verify_rows(pace)).await.expect("consistent");

        let mut stray = Batch::default();
        stray.put(Family::Expiry, "stray", "");
        home.state.write(&stray).expect("writes");
        let bad = content_at(2);
        let error = Pace::run(move |pace| bad.verify_rows(pace)).await.expect_err("inconsistent");
        assert!(error.to_string().contains("1 expiry rows for 0 keys"), "{error}");

        drop((machine, home));
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
