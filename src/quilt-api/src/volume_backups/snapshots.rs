//! [`SnapshotReader`]: decrypts restic's own snapshot files, to learn the time and the volume of a backup. It is needed
//! only for backups that are missing from the *catalog*, in which the control plane normally records these facts.
//!
//! A restic *repository* has the backups of one PersistentVolumeClaim. A key that is derived from its password with
//! scrypt decrypts a *key file*, which contains the key of all other files. No MAC is checked. A MAC would not protect
//! against the node that has written the files, which knows the keys anyway, and a wrong key is noticed because the
//! result is not JSON.

use std::io::Read;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ctr::cipher::{KeyIvInit, StreamCipher};
use futures::{StreamExt, TryStreamExt};
use quick_cache::sync::Cache;
use quilt_kube_api::http::problem::Problem;
use quilt_values::timestamp::Timestamp;
use ruzstd::decoding::StreamingDecoder;
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::store::BackupStore;
use crate::agent::volumes::is_segment;
use crate::response::refuse;

/// The maximum size of a file that is read. Real key files and snapshots have less than 1 KiB.
const FILE_BYTES_MAX: u64 = 64 << 10;
const KEY_FILES_MAX: usize = 2;
/// The maximum of scrypt's `N` times `r`, which needs 64 MiB of memory. If `p` is larger than `N`, it counts instead.
/// restic chooses at most half of that.
const MEMORY_COST_MAX: u64 = 1 << 19;
/// The maximum of scrypt's `N` times `r` times `p`, which takes a few seconds. restic aims at half a second.
const TIME_COST_MAX: u64 = 1 << 23;
/// The maximum zstd window for decompression. restic compresses with a window of 512 KiB.
const WINDOW_BYTES_MAX: u64 = 1 << 20;
const CACHED_SNAPSHOTS: usize = 50_000;
const CACHED_KEYS: usize = 10_000;
const BLOCK_BYTES: usize = 16;
/// The first byte of a compressed file.
const COMPRESSED: u8 = 2;

type Key = [u8; 32];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnapshotFacts {
    /// When the backup began, by the clock of the node.
    pub(super) began_at_ms: u64,
    pub(super) volume: Option<String>,
}

pub(crate) struct SnapshotReader {
    /// The facts of each snapshot, by its path. A path ends with the hash of the content, so an entry never goes stale.
    cache: Cache<String, Option<SnapshotFacts>>,
    /// The key in each key file, by its path. `None` if the password does not open the file.
    keys: Cache<String, Option<Key>>,
    /// Lets only one scrypt derivation run at a time.
    derivation: Arc<Semaphore>,
}

impl Default for SnapshotReader {
    fn default() -> Self {
        Self {
            cache: Cache::new(CACHED_SNAPSHOTS),
            keys: Cache::new(CACHED_KEYS),
            derivation: Arc::new(Semaphore::new(1)),
        }
    }
}

impl SnapshotReader {
    /// Returns the facts of the snapshot at each path, or `None` for a file that is not a snapshot of this repository.
    pub(super) async fn read(
        &self,
        store: &dyn BackupStore,
        repository: &str,
        password: &str,
        paths: &[&str],
    ) -> Result<Vec<Option<SnapshotFacts>>, Problem> {
        let mut opened = None;
        let mut all = Vec::new();
        for &path in paths {
            if let Some(known) = self.cache.get(path) {
                all.push(known);
                continue;
            }

            if opened.is_none() {
                opened = Some(self.open_repository(store, repository, password).await?);
            }
            // If the key or the snapshot file is missing, that result is not cached, because a node may still be
            // uploading it.
            let content = read_small_file(store, path).await?;
            let Some((key, content)) = opened.flatten().zip(content) else {
                all.push(None);
                continue;
            };

            let facts = parse_snapshot(&key, &content);
            self.cache.insert(path.to_owned(), facts.clone());
            all.push(facts);
        }
        Ok(all)
    }

    async fn open_repository(
        &self,
        store: &dyn BackupStore,
        repository: &str,
        password: &str,
    ) -> Result<Option<Key>, Problem> {
        let files: Vec<_> = store.list(format!("{repository}/keys")).take(KEY_FILES_MAX).try_collect().await?;
        for file in files {
            match self.keys.get(&file.path) {
                Some(None) => continue,
                Some(key) => return Ok(key),
                None => {}
            }
            let Some(content) = read_small_file(store, &file.path).await? else { continue };

            let derivation = Arc::clone(&self.derivation).acquire_owned().await.map_err(refuse::internal)?;
            let password = password.to_owned();
            let opened = tokio::task::spawn_blocking(move || {
                let _turn = derivation;
                open_key_file(&content, &password)
            });
            let key = opened.await.map_err(refuse::internal)?;
            self.keys.insert(file.path, key);
            if key.is_some() {
                return Ok(key);
            }
        }
        Ok(None)
    }
}

async fn read_small_file(store: &dyn BackupStore, path: &str) -> Result<Option<Vec<u8>>, Problem> {
    quilt_shares::allowance::charge_step()?;
    let found = store.read(path.to_owned(), None).await?;
    let Some((_, chunks)) = found.filter(|(bytes, _)| *bytes <= FILE_BYTES_MAX) else { return Ok(None) };

    let chunks: Vec<_> = chunks.try_collect().await?;
    Ok(Some(chunks.concat()))
}

fn open_key_file(content: &[u8], password: &str) -> Option<Key> {
    #[derive(Deserialize)]
    struct KeyFile {
        #[serde(rename = "N")]
        n: u32,
        r: u32,
        p: u32,
        salt: String,
        data: String,
    }
    #[derive(Deserialize)]
    struct MasterKey {
        encrypt: String,
    }

    let KeyFile { n, r, p, salt, data } = serde_json::from_slice(content).ok()?;
    let memory_cost = u64::from(n.max(p)) * u64::from(r);
    if !n.is_power_of_two() || memory_cost > MEMORY_COST_MAX || memory_cost * u64::from(p) > TIME_COST_MAX {
        return None;
    }

    let parameters = scrypt::Params::new(n.ilog2().try_into().ok()?, r, p).ok()?;
    let mut key = Key::default();
    scrypt::scrypt(password.as_bytes(), &STANDARD.decode(salt).ok()?, &parameters, &mut key).ok()?;

    let master: MasterKey = serde_json::from_slice(&decrypt(&key, &STANDARD.decode(data).ok()?)?).ok()?;
    STANDARD.decode(master.encrypt).ok()?.try_into().ok()
}

/// Decrypts a file of restic, which consists of a counter, the text under AES-256-CTR, and a MAC.
fn decrypt(key: &Key, content: &[u8]) -> Option<Vec<u8>> {
    let (counter, rest) = content.split_first_chunk::<BLOCK_BYTES>()?;
    let (encrypted, _mac) = rest.split_last_chunk::<BLOCK_BYTES>()?;

    let mut text = encrypted.to_vec();
    ctr::Ctr128BE::<aes::Aes256>::new(key.into(), counter.into()).try_apply_keystream(&mut text).ok()?;
    Some(text)
}

fn parse_snapshot(key: &Key, content: &[u8]) -> Option<SnapshotFacts> {
    #[derive(Deserialize)]
    struct Snapshot {
        time: String,
        hostname: String,
    }

    let mut text = decrypt(key, content)?;
    if let Some((&COMPRESSED, compressed)) = text.split_first() {
        let mut plain = Vec::new();
        let decoder = StreamingDecoder::new_with_max_window_size(compressed, WINDOW_BYTES_MAX).ok()?;
        decoder.take(FILE_BYTES_MAX).read_to_end(&mut plain).ok()?;
        text = plain;
    }

    let Snapshot { time, hostname } = serde_json::from_slice(&text).ok()?;
    Some(SnapshotFacts { began_at_ms: Timestamp::parse(&time)?.0, volume: is_segment(&hostname).then_some(hostname) })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a key file and a snapshot for each of the repository formats 1 and 2. restic 0.18 has written them with
    /// the password `example`.
    fn read_samples() -> Vec<Value> {
        serde_json::from_str(include_str!("snapshots/samples.json")).expect("JSON")
    }

    #[test]
    fn snapshots_of_both_formats_are_read() {
        let expected = [("2026-01-01T12:00:00Z", "pvc-1"), ("2026-01-02T12:00:00Z", "pvc-2")];
        for (sample, (time, volume)) in read_samples().iter().zip(expected) {
            let key = open_key_file(sample["key"].to_string().as_bytes(), "example").expect("a key");
            let content = STANDARD.decode(sample["snapshot"].as_str().expect("text")).expect("base64");

            let facts = parse_snapshot(&key, &content).expect("a snapshot");
            assert_eq!(Timestamp(facts.began_at_ms).rfc3339(), time);
            assert_eq!(facts.volume.as_deref(), Some(volume));

            for length in [0, BLOCK_BYTES, 2 * BLOCK_BYTES, content.len() / 2] {
                assert_eq!(parse_snapshot(&key, &content[..length]), None);
            }
            assert_eq!(parse_snapshot(&Key::default(), &content), None);
        }
    }

    /// Each of these scrypt parameters would take minutes or gigabytes.
    #[test]
    fn a_costly_key_file_is_not_opened() {
        let max = u64::from(u32::MAX);
        for [n, r, p] in [[1 << 30, 8, 1], [1 << 15, 8, 1 << 12], [2, 1, 1 << 29], [1 << 31, max, max], [0, 0, 0]] {
            let file = json!({"N": n, "r": r, "p": p, "salt": "", "data": ""});
            assert_eq!(open_key_file(file.to_string().as_bytes(), "example"), None);
        }
    }
}
