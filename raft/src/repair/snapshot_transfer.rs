//! Transfers a snapshot: the sender first sends the snapshot's manifest, which lists its files. The receiver asks for
//! the files that it lacks, and receives them in chunks.
//!
//! A leader pushes a snapshot to a lagging follower with [`send`] and [`receive`]. A replica that has lost its state
//! pulls one from a peer with [`fetch`] and [`offer`].

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use openraft::type_config::TypeConfigExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::apply::state_machine::{self, Raft, SnapshotData};
use crate::base::peer::snapshot_ask::Ask;
use crate::base::peer::snapshot_part::Part;
use crate::base::peer::snapshot_progress::Progress;
use crate::base::peer::{
    SnapshotAsk, SnapshotHeader, SnapshotPart, SnapshotPiece, SnapshotProgress, SnapshotWanted, SnapshotWantedFile,
};
use crate::base::types::{TypeConfig, Vote};
use crate::disk::snapshot::{SnapshotFailed, SnapshotHome, SnapshotSink, SnapshotSource, WantedFile, blocking};
use crate::disk::space::Space;
use crate::transport::connection::Connection;
use crate::transport::convert;

/// Size of a chunk of a file.
const CHUNK_BYTES: usize = 1 << 20;
/// Chunks read ahead of what the connection has sent.
const CHUNKS_AHEAD: usize = 4;

/// Why sending a snapshot failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("{}", .0.message())]
    Status(Box<Status>),
    /// Reading the snapshot on this replica failed.
    #[error(transparent)]
    Read(#[from] SnapshotFailed),
    #[error("the peer refused: {0}")]
    Refused(String),
    #[error("the disk has no room for the snapshot")]
    NoRoom,
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        Self::Status(Box::new(status))
    }
}

const fn part(part: Part) -> SnapshotPart {
    SnapshotPart { part: Some(part) }
}

/// Sends a snapshot. Returns the receiver's vote after it has installed the snapshot, or has refused it because of a
/// higher vote.
///
/// `keep_log` is called once the receiver has accepted the snapshot, and its result is held until the end. A peer that
/// is down or has no room must not make the log grow.
pub(crate) async fn send<Kept: Send>(
    connection: &Connection,
    vote: Vote,
    source: Arc<dyn SnapshotSource>,
    home: &Arc<dyn SnapshotHome>,
    keep_log: impl Fn() -> Kept + Send + Sync,
) -> Result<Vote, SendError> {
    let (parts, outgoing) = mpsc::channel(CHUNKS_AHEAD);
    let header = SnapshotHeader { vote: Some(convert::vote_out(&vote)), manifest: source.manifest() };
    // This cannot fail: the receiving end of the channel is in this function.
    let _ = parts.send(part(Part::Header(header))).await;

    let mut client = connection.snapshots();
    let mut progress = client.install(ReceiverStream::new(outgoing)).await?.into_inner();
    tracing::info!(to = connection.id, bytes = source.bytes(), "sending a snapshot");

    let mut kept = None;
    while let Some(update) = progress.message().await? {
        connection.note_received();
        match update.progress {
            Some(Progress::Wanted(wanted)) => {
                kept.get_or_insert_with(&keep_log);
                send_files(&parts, &source, home, wanted).await?;
            }
            Some(Progress::Vote(vote)) => return Ok(convert::vote_in(Some(vote))),
            Some(Progress::Failed(text)) => return Err(SendError::Refused(text)),
            None => return Err(SendError::Refused("this release does not know the answer".into())),
        }
    }

    Err(SendError::Refused("the transfer ended without an answer".into()))
}

async fn send_files(
    parts: &mpsc::Sender<SnapshotPart>,
    source: &Arc<dyn SnapshotSource>,
    home: &Arc<dyn SnapshotHome>,
    wanted: SnapshotWanted,
) -> Result<(), SendError> {
    for SnapshotWantedFile { file, mut offset } in wanted.files {
        // Check the file first. The receiver would notice damage too, but would ask for the same file again and again.
        let checked = Arc::clone(source);
        let keeper = Arc::clone(home);
        let number = usize::try_from(file).unwrap_or(usize::MAX);
        blocking(move || match checked.damage(number)? {
            None => Ok(()),
            Some(what) => {
                keeper.replace_damaged(checked.position(), &what)?;
                Err(SnapshotFailed(format!("{what}; a new snapshot replaces it and will be sent next")))
            }
        })
        .await?;

        loop {
            let reading = Arc::clone(source);
            let number = usize::try_from(file).unwrap_or(usize::MAX);
            let data = blocking(move || reading.read(number, offset, CHUNK_BYTES)).await?;
            let length = data.len();
            // An empty file is sent as one empty chunk, so that the receiver counts the file as complete.
            if length > 0 || offset == 0 {
                let chunk = SnapshotPiece { file, offset, data };
                if parts.send(part(Part::Piece(chunk))).await.is_err() {
                    // The receiver has ended the call; its answer gives the reason.
                    return Ok(());
                }
            }

            offset += length as u64;
            if length < CHUNK_BYTES {
                break;
            }
        }
    }

    // This fails only if the receiver has ended the call; its answer gives the reason.
    let _ = parts.send(part(Part::End(true))).await;
    Ok(())
}

/// Time limit for each step that a peer takes in a transfer.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Downloads a peer's state, which must cover the log up to `index`, without verifying or installing it.
pub(crate) async fn fetch(
    connection: &Connection,
    index: u64,
    home: Arc<dyn SnapshotHome>,
) -> Result<Box<dyn SnapshotSink>, SnapshotFailed> {
    let failed = |error: &dyn std::fmt::Display| SnapshotFailed(error.to_string());
    let (asks, outgoing) = mpsc::channel(2);
    // This cannot fail: the receiving end of the channel is in this function, and has room for this message and for the
    // later `Ask::Wanted`.
    let _ = asks.send(SnapshotAsk { ask: Some(Ask::Index(index)) }).await;

    let mut client = connection.snapshots();
    let called = TypeConfig::timeout(STEP_TIMEOUT, client.fetch(ReceiverStream::new(outgoing))).await;
    let called = called.map_err(|late| failed(&late))?;
    let mut parts = called.map_err(|status| failed(&status.message()))?.into_inner();

    let mut sink: Option<Box<dyn SnapshotSink>> = None;
    loop {
        let next = TypeConfig::timeout(STEP_TIMEOUT, parts.message()).await.map_err(|late| failed(&late))?;
        let next = next.map_err(|status| failed(&status.message()))?;
        match (next.and_then(|next| next.part), sink.take()) {
            (Some(Part::Header(header)), None) => {
                let home = Arc::clone(&home);
                let begun = blocking(move || home.receive(&header.manifest)).await?;
                let files = begun.wanted()?.into_iter().map(wanted_out).collect();
                let wanted = SnapshotAsk { ask: Some(Ask::Wanted(SnapshotWanted { files })) };
                // The peer may have disconnected; the next read shows that.
                let _ = asks.send(wanted).await;
                sink = Some(begun);
            }
            (Some(Part::Piece(piece)), Some(mut begun)) => {
                let written = blocking(move || {
                    let file = usize::try_from(piece.file).unwrap_or(usize::MAX);
                    begun.write(file, piece.offset, &piece.data)?;
                    Ok(begun)
                });
                sink = Some(written.await?);
            }
            (Some(Part::End(_)), Some(complete)) => return Ok(complete),
            _ => return Err(SnapshotFailed("the transfer ended before the snapshot was complete".into())),
        }
    }
}

/// Sends this replica's state to a peer that has lost its own.
pub(crate) async fn offer(
    home: Arc<dyn SnapshotHome>,
    mut asks: Streaming<SnapshotAsk>,
    parts: mpsc::Sender<Result<SnapshotPart, Status>>,
) {
    let (inner, mut outgoing) = mpsc::channel(CHUNKS_AHEAD);
    let answers = parts.clone();
    // `send_files` produces bare parts, as a gRPC request stream needs them. Here they go into a response stream, so
    // this task wraps each in `Ok`.
    let wrapping = TypeConfig::spawn(async move {
        while let Some(part) = outgoing.recv().await {
            if answers.send(Ok(part)).await.is_err() {
                return;
            }
        }
    });

    let sent = send_state(home, &mut asks, &inner).await;
    drop(inner);
    // The task finishes once all parts are sent.
    let _ = wrapping.await;

    if let Err(error) = sent {
        tracing::warn!(%error, "could not send this replica's state to a peer");
        // The peer may have disconnected.
        let _ = parts.send(Err(Status::unavailable(error.to_string()))).await;
    }
}

async fn send_state(
    home: Arc<dyn SnapshotHome>,
    asks: &mut Streaming<SnapshotAsk>,
    parts: &mpsc::Sender<SnapshotPart>,
) -> Result<(), SendError> {
    let first = asks.next().await.transpose()?.and_then(|first| first.ask);
    let Some(Ask::Index(index)) = first else {
        return Err(SendError::Refused("a request for a state must start with a log index".into()));
    };

    let source = {
        let home = Arc::clone(&home);
        home.allow_pauses(Duration::ZERO);
        blocking(move || home.build()).await?
    };
    let covered = source.position().index;
    if covered < index {
        return Err(SendError::Refused(format!(
            "the state here ends at log entry {covered}, but must reach entry {index}"
        )));
    }

    tracing::info!(
        bytes = source.bytes(),
        index = covered,
        "sending this replica's state to a peer that has lost its own"
    );

    let header = SnapshotHeader { vote: None, manifest: source.manifest() };
    // If the peer has disconnected, the next read shows that.
    let _ = parts.send(part(Part::Header(header))).await;

    match asks.next().await.transpose()?.and_then(|next| next.ask) {
        Some(Ask::Wanted(wanted)) => send_files(parts, &source, &home, wanted).await,
        _ => Err(SendError::Refused("the transfer ended before any files were requested".into())),
    }
}

/// Receives and installs a snapshot. The last progress message ends the call.
pub(crate) async fn receive(
    raft: Raft,
    home: Arc<dyn SnapshotHome>,
    space: Space,
    mut parts: Streaming<SnapshotPart>,
    progress: mpsc::Sender<Result<SnapshotProgress, Status>>,
) {
    let last = match receive_and_install(&raft, home, &space, &mut parts, &progress).await {
        Ok(vote) => Progress::Vote(convert::vote_out(&vote)),
        Err(error @ SendError::NoRoom) => {
            // With this status the sender pauses before it tries again. It may have disconnected.
            let _ = progress.send(Err(Status::unavailable(error.to_string()))).await;
            return;
        }
        Err(SendError::Status(status)) => {
            // The sender has disconnected; complete files are kept for the sender's next attempt.
            tracing::warn!(error = status.message(), "receiving a snapshot was interrupted");
            return;
        }
        Err(error) => {
            tracing::warn!(%error, "could not install a snapshot");
            Progress::Failed(error.to_string())
        }
    };

    // The sender may have disconnected.
    let _ = progress.send(Ok(SnapshotProgress { progress: Some(last) })).await;
}

async fn receive_and_install(
    raft: &Raft,
    home: Arc<dyn SnapshotHome>,
    space: &Space,
    parts: &mut Streaming<SnapshotPart>,
    progress: &mpsc::Sender<Result<SnapshotProgress, Status>>,
) -> Result<Vote, SendError> {
    let first = parts.next().await.transpose()?;
    let Some(Part::Header(header)) = first.and_then(|first| first.part) else {
        return Err(SendError::Refused("a snapshot must start with its header".into()));
    };
    let vote = convert::vote_in(header.vote);

    let mut sink = blocking(move || home.receive(&header.manifest)).await?;
    if !space.takes_snapshot(sink.count_wanted_bytes()?) {
        return Err(SendError::NoRoom);
    }

    let wanted = sink.wanted()?.into_iter().map(wanted_out).collect();
    let wanted = Progress::Wanted(SnapshotWanted { files: wanted });
    // The sender may have disconnected; the next read shows that.
    let _ = progress.send(Ok(SnapshotProgress { progress: Some(wanted) })).await;

    loop {
        match parts.next().await.transpose()?.and_then(|next| next.part) {
            Some(Part::Piece(piece)) => {
                sink = blocking(move || {
                    let file = usize::try_from(piece.file).unwrap_or(usize::MAX);
                    sink.write(file, piece.offset, &piece.data)?;
                    Ok(sink)
                })
                .await?;
            }
            Some(Part::End(_)) => break,
            Some(Part::Header(_)) | None => {
                return Err(SendError::Refused("the transfer ended before the snapshot was complete".into()));
            }
        }
    }

    // Verify the snapshot before anything relies on it, and before readers have to wait for its installation.
    sink = blocking(move || {
        sink.verify()?;
        Ok(sink)
    })
    .await?;

    let meta = state_machine::meta(sink.position(), &sink.membership());
    let meta = meta.map_err(|error| SnapshotFailed(error.to_string()))?;
    // openraft answers once all that the snapshot covers is durable here, or else with a higher vote.
    let snapshot = openraft::Snapshot { meta, snapshot: SnapshotData::Received(sink) };
    let answer = raft.install_full_snapshot(vote, snapshot).await;
    Ok(answer.map_err(|error| SendError::Refused(error.to_string()))?.vote)
}

fn wanted_out(wanted: WantedFile) -> SnapshotWantedFile {
    SnapshotWantedFile { file: u32::try_from(wanted.file).unwrap_or(u32::MAX), offset: wanted.offset }
}
