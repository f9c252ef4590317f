//! [`VoteFile`]: a second copy of the Raft vote, in a file next to the log's database. With its vote, a replica that
//! has lost its log can keep its id without the risk of voting twice in one term.
//!
//! The file is written after the database and before the vote is reported as durable. So the database is authoritative
//! while it is readable, and the file has every vote that was reported.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use crate::files;

const NAME: &str = "VOTE";

const MAGIC: &[u8; 8] = b"QLTVOTE1";

/// The size of the file, which is one sector. Most disks write a sector atomically, and the checksum detects a torn
/// write.
const BYTES: usize = 512;

/// The size of the header: the magic number, a byte that says whether there is a vote, and the vote's length.
const HEAD_BYTES: usize = MAGIC.len() + 1 + 4;

pub(super) struct VoteFile {
    file: File,
}

/// The content of the vote file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum VoteCopy {
    /// The file is missing or damaged.
    Nothing,
    /// `None` if the replica has never voted.
    Vote(Option<Bytes>),
}

pub(super) fn has_file(log: &Path) -> bool {
    log.join(NAME).exists()
}

pub(super) fn has_vote(log: &Path) -> bool {
    matches!(read(log), Ok(VoteCopy::Vote(Some(_))))
}

/// Reads the vote file in the directory of a log.
pub(super) fn read(log: &Path) -> io::Result<VoteCopy> {
    let content = files::read_optional(&log.join(NAME))?;
    Ok(content.and_then(|content| decode(&content)).map_or(VoteCopy::Nothing, VoteCopy::Vote))
}

/// Returns `None` if the content is damaged, and `Some(None)` if the replica has never voted.
fn decode(content: &[u8]) -> Option<Option<Bytes>> {
    let (body, sum) = content.split_at_checked(BYTES - SHA256_OUTPUT_LEN)?;
    if content.len() != BYTES || digest(&SHA256, body).as_ref() != sum {
        return None;
    }

    let rest = body.strip_prefix(MAGIC)?;
    let (voted, rest) = rest.split_first()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let vote = rest.get(..usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    Some((*voted == 1).then(|| Bytes::copy_from_slice(vote)))
}

fn encode(vote: Option<&[u8]>) -> io::Result<Vec<u8>> {
    let bytes = vote.unwrap_or_default();
    if bytes.len() > BYTES - SHA256_OUTPUT_LEN - HEAD_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("a vote of {} bytes is too long", bytes.len()),
        ));
    }

    // The length was checked above.
    let length = u32::try_from(bytes.len()).unwrap_or(0).to_be_bytes();
    let mut content = [&MAGIC[..], &[u8::from(vote.is_some())], &length, bytes].concat();
    content.resize(BYTES - SHA256_OUTPUT_LEN, 0);

    let sum = digest(&SHA256, &content);
    content.extend_from_slice(sum.as_ref());
    Ok(content)
}

impl VoteFile {
    /// Opens the file of a log, and updates it to the `vote` in the database.
    pub(super) fn open(log: &Path, vote: Option<&[u8]>) -> io::Result<Self> {
        let found = read(log)?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(log.join(NAME))?;
        let opened = Self { file };

        if !matches!(&found, VoteCopy::Vote(known) if known.as_deref() == vote) {
            // The file is new, damaged, or outdated after a crash.
            opened.write(vote)?;
            opened.file.set_len(BYTES as u64)?;
            opened.file.sync_all()?;
            files::sync_dir(log)?;
        }
        Ok(opened)
    }

    /// Replaces the vote. It is durable when this returns.
    pub(super) fn write(&self, vote: Option<&[u8]>) -> io::Result<()> {
        self.file.write_all_at(&encode(vote)?, 0)?;
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last vote is read back, or the fact that there is none. Any changed bit and any truncation is detected.
    #[test]
    fn damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), VoteCopy::Nothing);

        let file = VoteFile::open(dir.path(), None).unwrap();
        assert_eq!(read(dir.path()).unwrap(), VoteCopy::Vote(None));
        file.write(Some(b"seven")).unwrap();
        assert_eq!(read(dir.path()).unwrap(), VoteCopy::Vote(Some("seven".into())));

        let path = dir.path().join(NAME);
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            assert_eq!(read(dir.path()).unwrap(), VoteCopy::Nothing, "{at}");
            std::fs::write(&path, &whole[..at]).unwrap();
            assert_eq!(read(dir.path()).unwrap(), VoteCopy::Nothing, "{at}");
        }

        drop(VoteFile::open(dir.path(), Some(b"eight")).unwrap());
        assert_eq!(read(dir.path()).unwrap(), VoteCopy::Vote(Some("eight".into())));
        assert!(file.write(Some(&[7; 600])).is_err(), "it does not fit in a sector");
    }
}
