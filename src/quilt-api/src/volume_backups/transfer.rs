//! Streams the files of volume backups between nodes and the S3 bucket that stores them. Two *pools*, which are budgets
//! of memory that tenants share, limit the buffers.
//!
//! An upload takes memory from [`BACKUP_UPLOADS`] as its bytes arrive, and never waits for that pool. If that pool has
//! nothing free, the upload waits once for [`BACKUP_TRANSFERS`], for the most memory that the upload can need. A
//! request that has memory from that second pool waits for no pool, so uploads cannot deadlock.
//!
//! A `Claim` is memory that is taken from a pool until the claim is dropped. *Room* is a claim for one request to the
//! S3 bucket. A *step* of an upload is the arrival of `STEP_BYTES`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::StreamExt;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_shares::{Claim, Holder, Pool, PoolSpec, Pools, Size, Unit};
use ring::digest::{Context, SHA256};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::store::StoreItems;
use crate::response::refuse;

pub(crate) const BACKUP_UPLOADS: PoolSpec = PoolSpec {
    name: "backup_uploads",
    holds: "what nodes have sent of the files of volume backups, up to 5 MiB of each",
    unit: Unit::Bytes,
    size: Size { total: 128 << 20, share: 10 << 20, common: 40 << 20, reserve: 0 },
    beyond: "the upload continues with 6 MiB of `backup_transfers`",
};

pub(crate) const BACKUP_TRANSFERS: PoolSpec = PoolSpec {
    name: "backup_transfers",
    holds: "1 MiB for each download, list or other request to the bucket of volume backups",
    unit: Unit::Bytes,
    size: Size { total: 128 << 20, share: 8 << 20, common: 32 << 20, reserve: 8 << 20 },
    beyond: "the request waits for up to 2 min, and then gets 429",
};

/// The memory of one request to the bucket: the buffers of the connection, with one page of a list or the chunks that a
/// client has not read.
const REQUEST_BYTES: usize = 1 << 20;
/// Large files are sent to the bucket in *parts* of this size, the smallest that S3 accepts.
const PART_BYTES: usize = 5 << 20;
const BLOCK_BYTES: usize = 32 << 10;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(120);
/// A transfer is aborted when [`STEP_BYTES`] take longer than this. Single bytes do not count as progress, since a
/// client that sends one now and then could hold its memory for ever.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const STEP_BYTES: usize = 256 << 10;

#[derive(Clone)]
pub(crate) struct TransferPools {
    uploads: Arc<Pool>,
    transfers: Arc<Pool>,
}

impl TransferPools {
    pub(crate) fn open(pools: &Pools) -> Self {
        Self { uploads: pools.open(BACKUP_UPLOADS), transfers: pools.open(BACKUP_TRANSFERS) }
    }

    /// Waits for room for requests to the bucket. The caller must not have such a claim already.
    pub(super) async fn wait_for_room(&self, holder: &Holder) -> Result<Claim, Problem> {
        self.wait_for(holder, REQUEST_BYTES).await
    }

    async fn wait_for(&self, holder: &Holder, bytes: usize) -> Result<Claim, Problem> {
        Ok(self.transfers.take_until(holder, bytes, sleep(QUEUE_TIMEOUT)).await?)
    }
}

/// Passes chunks on as the client reads them. If the client stops reading for `STEP_TIMEOUT`, the room is released and
/// the download from the bucket ends.
pub(super) fn send_chunks(mut chunks: StoreItems<Bytes>, room: Claim) -> Body {
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let _room = room;
        let forward = async {
            while let Some(chunk) = chunks.next().await {
                let chunk = match chunk {
                    Ok(chunk) => chunk,
                    Err(problem) => {
                        return sender.send_timeout(Err(io::Error::other(problem.to_string())), STEP_TIMEOUT).await;
                    }
                };
                // The block is copied, because a slice would keep the whole buffer of the connection alive.
                for block in chunk.chunks(BLOCK_BYTES) {
                    sender.send_timeout(Ok(Bytes::copy_from_slice(block)), STEP_TIMEOUT).await?;
                }
            }
            Ok(())
        };

        tokio::select! {
            _ = forward => {}
            () = sender.closed() => {}
        }
    });

    Body::from_stream(futures::stream::poll_fn(move |context| receiver.poll_recv(context)))
}

/// The memory of an upload. The upload keeps it from one part to the next, so the pools also limit the number of
/// unfinished files in the bucket.
enum UploadMemory {
    /// One claim for each block of `BLOCK_BYTES` that has been received.
    Received(Vec<Claim>),
    /// One claim that is enough for a whole part and a request to the bucket.
    Whole { _claim: Claim },
}

/// A file that a node sends.
pub(super) struct Upload<'a> {
    pools: &'a TransferPools,
    holder: &'a Holder,
    memory: UploadMemory,
    chunks: BodyDataStream,
    /// The rest of the last chunk.
    unread: Bytes,
    hash: Context,
    bytes_max: usize,
    step_timeout: Duration,
    /// How long the upload has waited for the client in this step. Waits for a pool or for the bucket do not count.
    waited: Duration,
    pub(super) received_bytes: usize,
    pub(super) has_ended: bool,
}

impl<'a> Upload<'a> {
    pub(super) fn new(pools: &'a TransferPools, holder: &'a Holder, body: Body, bytes_max: usize) -> Self {
        Self {
            pools,
            holder,
            memory: UploadMemory::Received(Vec::new()),
            chunks: body.into_data_stream(),
            unread: Bytes::new(),
            hash: Context::new(&SHA256),
            bytes_max,
            step_timeout: STEP_TIMEOUT,
            waited: Duration::ZERO,
            received_bytes: 0,
            has_ended: false,
        }
    }

    /// Receives the next part of up to 5 MiB. The previous part must have been dropped.
    pub(super) async fn receive_part(&mut self) -> Result<Vec<Bytes>, Problem> {
        let mut blocks = Vec::new();
        while self.wait_for_bytes().await? && blocks.len() < PART_BYTES / BLOCK_BYTES {
            self.hold_blocks(blocks.len() + 1).await?;

            let mut block = Vec::with_capacity(BLOCK_BYTES);
            while block.len() < BLOCK_BYTES && self.wait_for_bytes().await? {
                let count = self.unread.len().min(BLOCK_BYTES - block.len());
                block.extend_from_slice(&self.unread.split_to(count));
            }

            self.hash.update(&block);
            blocks.push(block.into());
            tokio::task::yield_now().await;
        }
        Ok(blocks)
    }

    /// Waits for room for a request to the bucket, unless the upload's memory includes that room already.
    pub(super) async fn wait_for_room(&mut self) -> Result<Option<Claim>, Problem> {
        match self.memory {
            UploadMemory::Received(_) => self.pools.wait_for_room(self.holder).await.map(Some),
            UploadMemory::Whole { .. } => Ok(None),
        }
    }

    pub(super) fn check_hash(&self, name: &str) -> Result<(), Problem> {
        if hex::encode(self.hash.clone().finish()) != name {
            return Err(refuse::with(Code::BadRequest, "the name of the file is not the SHA-256 of its content"));
        }
        Ok(())
    }

    /// Reads and drops the rest of a refused file. Otherwise a client that is still sending would see a broken
    /// connection instead of the error response.
    pub(super) async fn discard(mut self) {
        self.memory = UploadMemory::Received(Vec::new());
        while matches!(self.wait_for_bytes().await, Ok(true)) {
            self.unread = Bytes::new();
        }
    }

    async fn hold_blocks(&mut self, count: usize) -> Result<(), Problem> {
        let UploadMemory::Received(claims) = &mut self.memory else { return Ok(()) };
        if claims.len() >= count {
            return Ok(());
        }

        if let Some(claim) = self.pools.uploads.take_if_free(self.holder, BLOCK_BYTES) {
            claims.push(claim);
        } else {
            let claim = self.pools.wait_for(self.holder, PART_BYTES + REQUEST_BYTES).await?;
            self.memory = UploadMemory::Whole { _claim: claim };
        }
        Ok(())
    }

    /// Waits until `unread` has bytes. Returns false at the end of the file.
    async fn wait_for_bytes(&mut self) -> Result<bool, Problem> {
        while self.unread.is_empty() && !self.has_ended {
            let start = Instant::now();
            let next = timeout(self.step_timeout.saturating_sub(self.waited), self.chunks.next()).await;
            let Some(chunk) = next.map_err(|_| refuse::with(Code::BodyTimeout, "the file did not arrive in time"))?
            else {
                self.has_ended = true;
                break;
            };
            self.unread =
                chunk.map_err(|error| refuse::with(Code::BadRequest, format!("the file is incomplete: {error}")))?;

            let steps = self.received_bytes / STEP_BYTES;
            self.received_bytes += self.unread.len();
            if self.received_bytes > self.bytes_max {
                return Err(refuse::too_large("the file", "body", self.bytes_max, Value::Null));
            }

            let has_advanced = self.received_bytes / STEP_BYTES > steps;
            self.waited = if has_advanced { Duration::ZERO } else { self.waited + start.elapsed() };
        }
        Ok(!self.has_ended)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    const SHORT_STEP_TIMEOUT: Duration = Duration::from_millis(500);
    /// The time between two chunks. [`CHUNKS`] of them take twice [`SHORT_STEP_TIMEOUT`].
    const CHUNK_INTERVAL: Duration = Duration::from_millis(25);
    const CHUNKS: u32 = 40;

    /// Receives `body` as an upload whose steps may take [`SHORT_STEP_TIMEOUT`].
    async fn receive_all(body: Body) -> Result<(), Problem> {
        let pools = TransferPools::open(&Pools::default());
        let holder = Holder::tenant("a");
        let mut upload = Upload { step_timeout: SHORT_STEP_TIMEOUT, ..Upload::new(&pools, &holder, body, usize::MAX) };
        while !upload.has_ended {
            upload.receive_part().await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_slow_upload_arrives() {
        // The chunks are due at fixed times, so a stall of the test machine does not delay the later ones beyond the
        // timeout of their step.
        let start = Instant::now();
        let chunks = futures::stream::iter(1..=CHUNKS).then(move |number| async move {
            tokio::time::sleep_until(start + CHUNK_INTERVAL * number).await;
            Ok::<_, Infallible>(vec![0_u8; STEP_BYTES])
        });

        assert!(receive_all(Body::from_stream(chunks)).await.is_ok());
    }

    #[tokio::test]
    async fn single_bytes_do_not_keep_a_place() {
        // Each pause begins when the upload asks for the chunk, so a stall of the machine cannot shorten its waits.
        let chunks = futures::stream::iter(1..=CHUNKS).then(|_| async {
            sleep(CHUNK_INTERVAL).await;
            Ok::<_, Infallible>(vec![0_u8])
        });

        assert!(receive_all(Body::from_stream(chunks)).await.is_err());
    }
}
