//! [`LogWriter`]: writes the output of a container to its log, line by line, and rotates the file.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;

use crate::host::clock;
use crate::logs::ContainerLog;

/// Longer lines are written in parts, which limits the memory of the agent.
const LINE_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// The log of one run of a container. When it is dropped, incomplete lines are written, and clients that follow the log
/// see its end.
#[derive(Debug)]
pub(crate) struct LogWriter {
    log: Arc<ContainerLog>,
    run: u32,
    file: File,
    bytes: u64,
    bytes_max: u64,
    /// The incomplete last line of stdout.
    stdout: Vec<u8>,
    /// The incomplete last line of stderr.
    stderr: Vec<u8>,
}

impl LogWriter {
    /// Opens the file for appending.
    pub(crate) fn open(log: Arc<ContainerLog>, run: u32, bytes_max: u64) -> io::Result<Self> {
        let file = append_to(&log, run)?;
        let bytes = file.metadata()?.len();
        log.begin(run, bytes);
        Ok(Self { log, run, file, bytes, bytes_max, stdout: Vec::new(), stderr: Vec::new() })
    }

    pub(crate) fn write(&mut self, stream: Stream, mut bytes: &[u8]) -> io::Result<()> {
        let mut pending = std::mem::take(self.pending(stream));
        let mut out = Vec::with_capacity(bytes.len() + 64);

        while !bytes.is_empty() {
            let room = LINE_BYTES_MAX.saturating_sub(pending.len());
            let window = &bytes[..bytes.len().min(room)];
            match window.iter().position(|byte| *byte == b'\n') {
                Some(end) => {
                    pending.extend_from_slice(&window[..end]);
                    write_line(&mut out, stream, "F", &pending);
                    pending.clear();
                    bytes = &bytes[end + 1..];
                }
                None => {
                    pending.extend_from_slice(window);
                    bytes = &bytes[window.len()..];
                    if pending.len() >= LINE_BYTES_MAX {
                        write_line(&mut out, stream, "P", &pending);
                        pending.clear();
                    }
                }
            }
        }

        *self.pending(stream) = pending;
        self.append(&out)
    }

    fn pending(&mut self, stream: Stream) -> &mut Vec<u8> {
        match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        }
    }

    /// Renames the file and opens a new one. Both happen under the lock of `log.written`, which readers hold while they
    /// open the files. So the rotation count that a reader sees matches the files that it has opened.
    fn rotate(&mut self) -> io::Result<()> {
        let mut rotated = Ok(());
        self.log.written.send_modify(|written| {
            rotated = std::fs::rename(self.log.file(self.run), self.log.rotated_file(self.run)).and_then(|()| {
                self.file = append_to(&self.log, self.run)?;
                self.bytes = 0;
                written.rotations += 1;
                written.bytes = 0;
                Ok(())
            });
        });
        rotated
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if lines.is_empty() {
            return Ok(());
        }

        if self.bytes > 0 && self.bytes + lines.len() as u64 > self.bytes_max {
            self.rotate()?;
        }

        self.file.write_all(lines)?;
        self.bytes += lines.len() as u64;
        self.log.written.send_modify(|written| written.bytes = self.bytes);
        Ok(())
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        let mut out = Vec::new();
        for stream in [Stream::Stdout, Stream::Stderr] {
            let pending = std::mem::take(self.pending(stream));
            if !pending.is_empty() {
                write_line(&mut out, stream, "F", &pending);
            }
        }

        let _cannot_report = self.append(&out);
        self.log.end(self.run);
    }
}

fn append_to(log: &ContainerLog, run: u32) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(log.file(run))
}

fn write_line(out: &mut Vec<u8>, stream: Stream, tag: &str, text: &[u8]) {
    out.extend_from_slice(clock::to_nanoseconds(clock::now()).as_bytes());
    out.push(b' ');
    out.extend_from_slice(stream.name().as_bytes());
    out.push(b' ');
    out.extend_from_slice(tag.as_bytes());
    out.push(b' ');
    out.extend_from_slice(text);
    out.push(b'\n');
}
