//! Reads the log of a container, optionally from its tail or from a time on, and follows it while it is being written.
//!
//! Each *run* of a container, from a start to its exit, has its own log: a current file and at most one rotated file. A
//! *follower* is a client that keeps reading while the log grows.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read as _, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::host::clock;
use crate::logs::request::ReadOptions;
use crate::logs::{ContainerLog, Written};

const BLOCK_BYTES: usize = 64 * 1024;
/// The line that a follower gets in place of the files that were deleted before it had read them.
const GAP: &[u8] = b"quiltd: a part of the log is missing here: it was rotated away before this client had read it\n";

/// Sends the log of a run until its end, until `read.limit_bytes` is reached, or until the receiver is dropped.
pub(crate) async fn send(log: Arc<ContainerLog>, run: u32, read: ReadOptions, sender: mpsc::Sender<io::Result<Bytes>>) {
    if let Err(error) = copy(&log, run, &read, &sender).await {
        let _dropped = sender.send(Err(error)).await;
    }
}

async fn copy(
    log: &ContainerLog,
    run: u32,
    read: &ReadOptions,
    sender: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let mut written = log.written.subscribe();
    let mut filter = LineFilter::new(read);

    let (mut files, mut opened) = open_all(log, run).await?;
    if let Some(lines) = read.tail_lines {
        seek_to_tail(&mut files, lines)?;
    }
    let mut files = files.into_iter();
    let Some(mut file) = files.next() else {
        return Ok(());
    };

    let mut block = vec![0_u8; BLOCK_BYTES];
    loop {
        // Read the log's state before reading the file: if the state says that the log is complete, the end of the file
        // is the end of the log.
        let before = *written.borrow_and_update();
        let count = file.read(&mut block)?;
        if count > 0 {
            let out = filter.take(&block[..count]);
            if !out.is_empty() && sender.send(Ok(out.into())).await.is_err() {
                return Ok(());
            }
            if filter.is_full() {
                return Ok(());
            }
            continue;
        }

        // The open file has been read to its end, so continue with the next file, if there is one.
        if let Some(next) = files.next() {
            file = next;
            continue;
        }
        if !read.follow {
            return Ok(());
        }

        let has_ended = before.run != run || !before.open;
        if has_ended || before.rotations > opened.rotations {
            let (mut newer, now) = open_all(log, run).await?;
            let inode = |file: &File| file.metadata().ok().map(|metadata| metadata.ino());
            let already_read = newer.iter().position(|other| inode(other) == inode(&file)).map_or(0, |index| index + 1);
            newer.drain(..already_read);

            // A run has only two files, so after more than two rotations the client has missed a part. Tell it so.
            let has_gap = now.run == run && now.rotations > opened.rotations + 2;
            if has_gap && sender.send(Ok(Bytes::from_static(GAP))).await.is_err() {
                return Ok(());
            }

            files = newer.into_iter();
            opened = now;
            let Some(next) = files.next() else { return Ok(()) };
            file = next;
            continue;
        }

        tokio::select! {
            changed = written.changed() => if changed.is_err() { return Ok(()) },
            () = sender.closed() => return Ok(()),
        }
    }
}

/// Opens the rotated and the current file of a run. Also returns the state that the log had while they were opened.
async fn open_all(log: &ContainerLog, run: u32) -> io::Result<(Vec<File>, Written)> {
    let mut written = log.written.subscribe();
    // The log is not rotated while this guard is held.
    let written = written.wait_for(|written| !written.is_rotating).await.map_err(io::Error::other)?;

    let mut files = Vec::new();
    for path in [log.rotated_file(run), log.file(run)] {
        match File::open(path) {
            Ok(file) => files.push(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }

    Ok((files, *written))
}

/// Positions the files so that reading them in order returns their last `lines` lines.
fn seek_to_tail(files: &mut Vec<File>, lines: u64) -> io::Result<()> {
    let mut missing = lines;
    let mut keep_from = files.len().saturating_sub(1);
    for index in (0..files.len()).rev() {
        keep_from = index;
        let found = seek_back(&mut files[index], missing)?;
        missing -= found;
        if missing == 0 {
            break;
        }
    }

    files.drain(..keep_from);
    Ok(())
}

/// Positions a file before its last `lines` lines, or at its start if it has fewer. Returns the number of lines that
/// follow.
fn seek_back(file: &mut File, lines: u64) -> io::Result<u64> {
    let end = file.seek(SeekFrom::End(0))?;
    if lines == 0 {
        return Ok(0);
    }

    let mut block = vec![0_u8; BLOCK_BYTES];
    let mut offset = end;
    let mut found = 0;
    while offset > 0 {
        let size = offset.min(BLOCK_BYTES as u64);
        offset -= size;
        let size = usize::try_from(size).unwrap_or(BLOCK_BYTES);
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(&mut block[..size])?;

        for index in (0..size).rev() {
            if block[index] != b'\n' {
                continue;
            }
            // This newline ends the last line before the tail.
            if found == lines {
                file.seek(SeekFrom::Start(offset + index as u64 + 1))?;
                return Ok(found);
            }
            found += 1;
        }
    }

    file.seek(SeekFrom::Start(0))?;
    Ok(found)
}

/// Selects and formats lines of a log file.
#[derive(Debug)]
struct LineFilter<'a> {
    read: &'a ReadOptions,
    /// The beginning of a line whose end was not read yet.
    incomplete: Vec<u8>,
    bytes_left: Option<u64>,
    since_reached: bool,
    /// Whether the last line that was selected is partial.
    is_in_line: bool,
}

impl<'a> LineFilter<'a> {
    fn new(read: &'a ReadOptions) -> Self {
        let bytes_left = read.limit_bytes;
        let since_reached = read.since.is_none();
        Self { read, incomplete: Vec::new(), bytes_left, since_reached, is_in_line: false }
    }

    fn is_full(&self) -> bool {
        self.bytes_left == Some(0)
    }

    /// Consumes the next bytes of the file, and returns the output for the client.
    fn take(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(bytes.len());
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let mut line = std::mem::take(&mut self.incomplete);
            line.extend_from_slice(&bytes[..end]);
            bytes = &bytes[end + 1..];
            self.line(&line, &mut out);
        }

        self.incomplete.extend_from_slice(bytes);
        if let Some(left) = &mut self.bytes_left {
            let taken = (*left).min(out.len() as u64);
            out.truncate(usize::try_from(taken).unwrap_or(usize::MAX));
            *left -= taken;
        }

        out
    }

    /// Appends the text of one line of the file to `out`, if the options select it.
    fn line(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let mut fields = line.splitn(4, |byte| *byte == b' ');
        let (Some(time), Some(stream), Some(tag), Some(text)) =
            (fields.next(), fields.next(), fields.next(), fields.next())
        else {
            return;
        };

        if !self.since_reached {
            let since = self.read.since.as_deref().unwrap_or_default();
            if *normalize_time(time) < *since.as_bytes() {
                return;
            }
            self.since_reached = true;
        }
        if let Some(wanted) = &self.read.stream
            && wanted.as_bytes() != stream
        {
            return;
        }

        if self.read.timestamps && !self.is_in_line {
            out.extend_from_slice(&normalize_time(time));
            out.push(b' ');
        }
        out.extend_from_slice(text);
        self.is_in_line = tag == b"P";
        if !self.is_in_line {
            out.push(b'\n');
        }
    }
}

/// Converts a timestamp to UTC with nine decimal places. containerd writes local time, and omits trailing zeros.
fn normalize_time(time: &[u8]) -> Cow<'_, [u8]> {
    if time.len() == "2026-01-08T10:00:00.000000000Z".len() && time.ends_with(b"Z") {
        return time.into();
    }
    let parsed = std::str::from_utf8(time).ok().and_then(|time| time.parse().ok());
    parsed.map_or_else(|| time.into(), |parsed| clock::to_nanoseconds(parsed).into_bytes().into())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;

    use super::{GAP, send};
    use crate::logs::ContainerLog;
    use crate::logs::request::ReadOptions;
    use crate::logs::write::{LogWriter, Stream};

    fn log(directory: &std::path::Path) -> Arc<ContainerLog> {
        Arc::new(ContainerLog::new(directory.to_owned()))
    }

    async fn read_all(log: &Arc<ContainerLog>, read: ReadOptions) -> String {
        let (sender, mut receiver) = mpsc::channel(4);
        tokio::spawn(send(log.clone(), 0, read, sender));
        let mut text = Vec::new();
        while let Some(chunk) = receiver.recv().await {
            text.extend_from_slice(&chunk.expect("readable"));
        }
        String::from_utf8(text).expect("text")
    }

    fn tail(lines: u64) -> ReadOptions {
        ReadOptions { tail_lines: Some(lines), ..ReadOptions::default() }
    }

    /// All options work across a rotation.
    #[tokio::test]
    async fn options_select_lines() {
        let directory = tempfile::tempdir().expect("a directory");
        let log = log(directory.path());
        let mut writer = LogWriter::open(log.clone(), 0, 200).expect("opens");
        for number in 0..5 {
            writer.write(Stream::Stdout, format!("line {number}\n").as_bytes()).expect("writes");
        }
        writer.write(Stream::Stderr, b"no newline").expect("writes");
        drop(writer);
        assert!(log.rotated_file(0).exists(), "five lines with timestamps exceed 200 bytes");

        let all = read_all(&log, ReadOptions::default()).await;
        assert!(all.ends_with("line 3\nline 4\nno newline\n"), "{all}");
        assert_eq!(read_all(&log, tail(2)).await, "line 4\nno newline\n");
        assert_eq!(read_all(&log, tail(4)).await, "line 2\nline 3\nline 4\nno newline\n");
        assert_eq!(read_all(&log, tail(0)).await, "");
        assert_eq!(read_all(&log, tail(99)).await, all);
        let limited = ReadOptions { limit_bytes: Some(4), ..tail(2) };
        assert_eq!(read_all(&log, limited).await, "line");
        let errors = ReadOptions { stream: Some("stderr".into()), ..ReadOptions::default() };
        assert_eq!(read_all(&log, errors).await, "no newline\n");
        let future = ReadOptions { since: Some("9999".into()), ..ReadOptions::default() };
        assert_eq!(read_all(&log, future).await, "");
        let with_time = read_all(&log, ReadOptions { timestamps: true, ..tail(1) }).await;
        assert!(with_time.ends_with("Z no newline\n"), "{with_time}");
        assert!(with_time.starts_with("20"), "{with_time}");
    }

    #[tokio::test]
    async fn partial_lines_are_joined() {
        let directory = tempfile::tempdir().expect("a directory");
        let log = log(directory.path());
        let long = "x".repeat(100_000);

        let mut writer = LogWriter::open(log.clone(), 0, 1 << 20).expect("opens");
        writer.write(Stream::Stdout, format!("{long}\nshort\n").as_bytes()).expect("writes");
        drop(writer);

        assert_eq!(read_all(&log, ReadOptions::default()).await, format!("{long}\nshort\n"));
    }

    #[tokio::test]
    async fn the_times_of_containerd_are_understood() {
        let directory = tempfile::tempdir().expect("a directory");
        let log = log(directory.path());

        let lines = "2026-01-08T11:00:00+01:00 stdout F early\n2026-01-08T10:00:00Z stdout F early\n\
            2026-01-08T05:00:00.5-05:00 stdout P la\n2026-01-08T10:00:01.25Z stdout F te\n";
        std::fs::write(log.file(0), lines).expect("writes");

        let since = Some("2026-01-08T10:00:00.100000000Z".to_owned());
        let read = ReadOptions { since, timestamps: true, ..ReadOptions::default() };
        assert_eq!(read_all(&log, read).await, "2026-01-08T10:00:00.500000000Z late\n");
    }

    /// A follower that is behind gets all files that still exist, also after a restart of the container. It gets a
    /// notice in place of the files that are gone.
    #[tokio::test]
    async fn slow_followers_miss_nothing_in_silence() {
        let gap = std::str::from_utf8(GAP).expect("text");
        for (rotations, restarts, expected) in
            [(1, true, "1\n".to_owned()), (2, false, "1\n2\n".to_owned()), (3, false, format!("{gap}2\n3\n"))]
        {
            let directory = tempfile::tempdir().expect("a directory");
            let log = log(directory.path());
            // Each line fills a file.
            let mut writer = LogWriter::open(log.clone(), 0, 1).expect("opens");
            writer.write(Stream::Stdout, b"0\n").expect("writes");

            let (sender, mut receiver) = mpsc::channel(1);
            tokio::spawn(send(log.clone(), 0, ReadOptions { follow: true, ..ReadOptions::default() }, sender));
            assert_eq!(receiver.recv().await.expect("open").expect("readable"), "0\n");

            for number in 1..=rotations {
                writer.write(Stream::Stdout, format!("{number}\n").as_bytes()).expect("writes");
            }
            drop(writer);
            let _next_run = if restarts { Some(LogWriter::open(log.clone(), 1, 1).expect("opens")) } else { None };

            let mut rest = Vec::new();
            while let Some(chunk) = receiver.recv().await {
                rest.extend_from_slice(&chunk.expect("readable"));
            }
            assert_eq!(String::from_utf8_lossy(&rest), expected);
        }
    }

    /// A follower receives all later lines across rotations. Its stream ends when the container exits.
    #[tokio::test]
    async fn followers_receive_all_lines() {
        let directory = tempfile::tempdir().expect("a directory");
        let log = log(directory.path());
        let mut writer = LogWriter::open(log.clone(), 0, 150).expect("opens");
        writer.write(Stream::Stdout, b"first\n").expect("writes");

        let (sender, mut receiver) = mpsc::channel(64);
        let follow = ReadOptions { follow: true, ..ReadOptions::default() };
        tokio::spawn(send(log.clone(), 0, follow, sender));
        let first = receiver.recv().await.expect("open").expect("readable");
        assert_eq!(&first[..], b"first\n");

        let mut seen = Vec::new();
        for number in 0..20 {
            let line = format!("line {number}\n");
            writer.write(Stream::Stdout, line.as_bytes()).expect("writes");
            let mut got = Vec::new();
            while got.len() < line.len() {
                got.extend_from_slice(&receiver.recv().await.expect("open").expect("readable"));
            }
            seen.push(String::from_utf8(got).expect("text") == line);
        }
        assert!(seen.iter().all(|same| *same));

        drop(writer);
        assert!(receiver.recv().await.is_none(), "the stream ends with the log");
    }
}
