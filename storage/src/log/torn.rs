//! Distinguishes a torn last write from corruption in the write-ahead log of the log database.
//!
//! A power failure may keep some sectors of the last write and lose others, which leaves a record with a wrong
//! checksum. That write was never acknowledged, and nothing follows it, so it can be removed. A damaged record that is
//! followed by intact ones was acknowledged: that is corruption, and entries are lost. The exception are *marks*, the
//! small records that are not synced by themselves: they share the fate of the write after them.

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};

use crc32c::crc32c;

use crate::files;

/// Size of a block. Records that do not fit in a block are split into fragments.
const BLOCK_BYTES: usize = 32 << 10;

/// Masked checksum (4 bytes), length (2) and kind (1).
const HEADER_BYTES: usize = 7;

/// A truncation that removes a torn write.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) file: PathBuf,
    /// New length of the file.
    pub(crate) end: u64,
    pub(crate) removed_bytes: u64,
}

/// How a write-ahead log ends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Tail {
    Whole,
    /// The last write is incomplete and can be removed.
    Torn(Cut),
    /// A record that was durable is corrupt.
    Damaged {
        file: PathBuf,
        at: u64,
    },
}

/// The files of the write-ahead log in `dir`, the oldest first.
pub(super) fn list_write_ahead_logs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files: Vec<(u64, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if let (Some(number), Some("log")) = (number, path.extension().and_then(|ending| ending.to_str())) {
            files.push((number, path));
        }
    }

    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// Reads the write-ahead log record by record. Changes nothing.
///
/// RocksDB cannot do this: if the length of a record is corrupt, the record may seem to be cut short by the end of the
/// file, and RocksDB would drop everything after it.
pub(crate) fn inspect(dir: &Path) -> io::Result<Tail> {
    let mut contents = Vec::new();
    for path in list_write_ahead_logs(dir)? {
        let content = std::fs::read(&path)?;
        if !content.is_empty() {
            contents.push((path, content));
        }
    }

    let Some((file, content)) = contents.pop() else { return Ok(Tail::Whole) };
    // Older files were synced before the newest one was created, so they cannot end in a torn write.
    for (file, older) in contents {
        if let Some(end) = first_damaged_offset(&older) {
            return Ok(Tail::Damaged { file, at: end as u64 });
        }
    }

    Ok(classify_tail(file, &content))
}

/// Classifies the end of one file in the format of a write-ahead log.
fn classify_tail(file: PathBuf, content: &[u8]) -> Tail {
    let Some(end) = first_damaged_offset(content) else { return Tail::Whole };
    let is_torn = if lacks_first_sector(content, end) {
        !has_record_start(content, end + MARKS_BYTES_MAX)
    } else {
        !has_record_start(content, end + 1) && looks_torn(content, end)
    };
    if !is_torn {
        return Tail::Damaged { file, at: end as u64 };
    }

    Tail::Torn(Cut { file, end: end as u64, removed_bytes: (count_written(content) - end) as u64 })
}

/// Returns the length without the zeros at the end. Sectors that were never written read as zeros, and so does the space by
/// which the file was extended.
fn count_written(content: &[u8]) -> usize {
    content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Whether the sector in which the record at `from` begins is still as it was before that record: zeros from there on.
fn lacks_first_sector(content: &[u8], from: usize) -> bool {
    // The zeros that fill a block are no part of the record.
    let left = BLOCK_BYTES - from % BLOCK_BYTES;
    let at = if left < HEADER_BYTES { from + left } else { from };

    let rest = content.get(at..(at + 1).next_multiple_of(SECTOR_BYTES));
    rest.is_some_and(|rest| rest.iter().all(|byte| *byte == 0))
}

/// Finds damage in RocksDB's manifest, the list of files of a database, which has the format of a write-ahead log.
/// RocksDB ignores a damaged end of it, and would forget the tables or families listed there. RocksDB itself reports
/// damage elsewhere in the manifest.
pub(crate) fn damage_in_manifest(database: &Path) -> io::Result<Option<String>> {
    let Some(current) = files::read_optional(&database.join("CURRENT"))? else { return Ok(None) };
    let Ok(name) = String::from_utf8(current) else { return Ok(None) };
    let file = database.join(name.trim());
    let Some(content) = files::read_optional(&file)?.filter(|content| !content.is_empty()) else { return Ok(None) };
    Ok(match classify_tail(file, &content) {
        Tail::Whole | Tail::Torn(_) => None,
        Tail::Damaged { file, at } => Some(damaged_at(&file, at)),
    })
}

/// Describes a corrupt record for a message.
pub(crate) fn damaged_at(file: &Path, at: u64) -> String {
    format!("the record at offset {at} of {} is corrupt", file.display())
}

const SECTOR_BYTES: usize = 512;
/// A lost sector within a record contains at least one aligned piece of this size.
const UNWRITTEN_BYTES: usize = SECTOR_BYTES / 2;
/// The marks between two syncs take at most this much: a committed position and a few purges.
const MARKS_BYTES_MAX: usize = 256;

/// Whether a crash left the last record, at `from`, incomplete: it is cut short, or some of its sectors were never
/// written. A record that is complete, but does not match its checksum, was changed later.
fn looks_torn(content: &[u8], from: usize) -> bool {
    let mut at = from;
    // Skip the intact fragments with which the record begins.
    loop {
        let left = BLOCK_BYTES - at % BLOCK_BYTES;
        if left < HEADER_BYTES {
            at += left;
            continue;
        }
        match fragment(content, at) {
            Some((_, end)) => at = end,
            None => break,
        }
    }

    let written = count_written(content);
    let rest = content.get(at..written).unwrap_or_default();
    let &[c0, c1, c2, c3, l0, l1, kind, ref payload @ ..] = rest else { return true };

    let zeros = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    if zeros(&[c0, c1, c2, c3, l0, l1, kind]) || rest.chunks(UNWRITTEN_BYTES).any(zeros) {
        return true;
    }

    // One more zero may be the record's own last byte, if its sector was written.
    let own_zeros = usize::from(written < content.len() && !written.is_multiple_of(SECTOR_BYTES));
    if usize::from(u16::from_le_bytes([l0, l1])) <= payload.len() + own_zeros {
        return false;
    }

    // The length field reaches beyond what is written, so the record seems to be cut short. But if that much matches
    // the checksum, the record is complete and only its length field is corrupt.
    let checksum = u32::from_le_bytes([c0, c1, c2, c3]);
    let matches = |zeros: usize| masked(crc32c(&[&[kind], payload, &vec![0; zeros]].concat())) == checksum;
    !matches(0) && !matches(1)
}

impl Cut {
    /// Truncates the file and syncs it.
    pub(super) fn apply(&self) -> io::Result<()> {
        let opened = OpenOptions::new().write(true).open(&self.file)?;
        opened.set_len(self.end)?;
        opened.sync_all()
    }
}

/// Kind of a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Full,
    First,
    Middle,
    Last,
    /// Not part of a record.
    Other,
}

/// The kind of the fragment at an offset, and its end; `None` if there is no intact fragment.
fn fragment(content: &[u8], at: usize) -> Option<(Kind, usize)> {
    let header: &[u8; HEADER_BYTES] = content.get(at..)?.first_chunk()?;
    let [c0, c1, c2, c3, l0, l1, kind] = *header;
    let length = usize::from(u16::from_le_bytes([l0, l1]));
    let end = at + HEADER_BYTES + length;
    // A kind of zero means space that was allocated but not written.
    if kind == 0 || at % BLOCK_BYTES + HEADER_BYTES + length > BLOCK_BYTES {
        return None;
    }

    let checked = content.get(at + HEADER_BYTES - 1..end)?;
    if masked(crc32c(checked)) != u32::from_le_bytes([c0, c1, c2, c3]) {
        return None;
    }

    let kind = match kind {
        1 | 5 => Kind::Full,
        2 | 6 => Kind::First,
        3 | 7 => Kind::Middle,
        4 | 8 => Kind::Last,
        _ => Kind::Other,
    };
    Some((kind, end))
}

/// The offset of the first damaged record; `None` if all records are intact and only unwritten space follows them.
fn first_damaged_offset(content: &[u8]) -> Option<usize> {
    let mut at = 0;
    let mut whole = 0;
    loop {
        let left = BLOCK_BYTES - at % BLOCK_BYTES;
        if left < HEADER_BYTES {
            at += left;
            continue;
        }
        match fragment(content, at) {
            Some((kind, end)) => {
                at = end;
                if matches!(kind, Kind::Full | Kind::Last | Kind::Other) {
                    whole = end;
                }
            }
            None => break,
        }
    }

    content.get(whole..)?.iter().any(|byte| *byte != 0).then_some(whole)
}

/// Whether a record begins at the offset `from` or later. Middle and last fragments do not count, because they belong to
/// the damaged record.
fn has_record_start(content: &[u8], from: usize) -> bool {
    (from..content.len()).any(|at| {
        // Checking the kind first rules out most offsets with a single byte.
        let kind = content.get(at + HEADER_BYTES - 1).copied().unwrap_or(0);
        matches!(kind, 1 | 2 | 5 | 6) && fragment(content, at).is_some()
    })
}

/// RocksDB masks stored checksums, because a checksum over data that contains checksums is weak.
const fn masked(sum: u32) -> u32 {
    sum.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The published check value of CRC-32C.
    #[test]
    fn checksum() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    /// Appends a record, split into fragments as RocksDB does.
    fn add(content: &mut Vec<u8>, record: &[u8]) {
        let mut rest = record;
        let mut first = true;
        loop {
            let left = BLOCK_BYTES - content.len() % BLOCK_BYTES;
            if left < HEADER_BYTES {
                content.extend(vec![0; left]);
                continue;
            }

            let (now, later) = rest.split_at(rest.len().min(left - HEADER_BYTES));
            let kind = match (first, later.is_empty()) {
                (true, true) => 1,
                (true, false) => 2,
                (false, false) => 3,
                (false, true) => 4_u8,
            };
            let checked = [&[kind], now].concat();
            content.extend(masked(crc32c(&checked)).to_le_bytes());
            content.extend(u16::try_from(now.len()).unwrap().to_le_bytes());
            content.extend(checked);
            rest = later;
            first = false;
            if rest.is_empty() {
                return;
            }
        }
    }

    /// A last record that lacks any of its sectors is torn. The same damage with a record after it is corruption.
    #[test]
    fn torn_writes_are_distinguished_from_damage() {
        let mut whole = Vec::new();
        for length in [10, 40_000, 0, 5] {
            add(&mut whole, &vec![b'x'; length]);
        }
        assert_eq!(first_damaged_offset(&whole), None);
        let unwritten = [whole.as_slice(), &[0; 5_000]].concat();
        assert_eq!(first_damaged_offset(&unwritten), None);

        let mut last = whole.clone();
        add(&mut last, &vec![b'y'; 90_000]);
        let lose = |content: &[u8], sector: usize| {
            let mut torn = content.to_vec();
            torn[sector * 512..(sector + 1) * 512].fill(0);
            torn
        };

        let mut longer = last.clone();
        add(&mut longer, b"acknowledged");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000012.log");

        for sector in (whole.len() / 512 + 1)..last.len() / 512 {
            std::fs::write(&path, lose(&last, sector)).unwrap();
            let Tail::Torn(cut) = inspect(dir.path()).unwrap() else { panic!("sector {sector}") };
            cut.apply().unwrap();
            assert_eq!(cut.end, whole.len() as u64, "sector {sector}");
            assert_eq!(std::fs::read(&path).unwrap(), whole);
            if sector % 16 == 0 {
                std::fs::write(&path, lose(&longer, sector)).unwrap();
                assert!(matches!(inspect(dir.path()).unwrap(), Tail::Damaged { .. }), "sector {sector}");
                assert_eq!(std::fs::read(&path).unwrap().len(), longer.len());
            }
        }

        // Damage in an older file is never a torn write.
        std::fs::write(dir.path().join("000011.log"), lose(&last, last.len() / 512 - 1)).unwrap();
        std::fs::write(&path, lose(&last, last.len() / 512 - 1)).unwrap();
        assert!(matches!(inspect(dir.path()).unwrap(), Tail::Damaged { .. }));
        std::fs::remove_file(dir.path().join("000011.log")).unwrap();

        // A flipped bit in a complete last record is damage.
        for at in [last.len() - 1, last.len() - 3_000, whole.len() + 5, whole.len()] {
            let mut flipped = last.clone();
            flipped[at] ^= 0x10;
            std::fs::write(&path, flipped).unwrap();
            assert!(matches!(inspect(dir.path()).unwrap(), Tail::Damaged { .. }), "{at}");
        }

        let mut short = whole.clone();
        add(&mut short, b"short");
        short[whole.len() + 5] ^= 0x10;
        std::fs::write(&path, short).unwrap();
        assert!(matches!(inspect(dir.path()).unwrap(), Tail::Damaged { .. }), "a changed length");

        // A record that is cut short anywhere is torn.
        for length in [whole.len() + 1, whole.len() + 6, whole.len() + 8, last.len() - 40_000, last.len() - 1] {
            std::fs::write(&path, &last[..length]).unwrap();
            assert!(matches!(inspect(dir.path()).unwrap(), Tail::Torn(_)), "{length}");
        }

        // A record whose corrupt length reaches beyond the file is damaged if others follow it.
        let mut damaged = longer.clone();
        damaged[5] ^= 0x10;
        std::fs::write(&path, damaged).unwrap();
        assert!(matches!(inspect(dir.path()).unwrap(), Tail::Damaged { at: 0, .. }));
    }

    /// The zeros by which a file was extended do not make a corrupt last record look torn, nor a torn one corrupt.
    #[test]
    fn zeros_after_the_last_record_change_nothing() {
        let classify = |content: &[u8]| classify_tail(PathBuf::new(), &[content, &[0; 70_000]].concat());
        let mut earlier = Vec::new();
        add(&mut earlier, b"acknowledged");

        for (length, last_byte) in [(300, b'y'), (300, 0), (40_000, b'y'), (40_000, 0)] {
            let mut content = earlier.clone();
            add(&mut content, &[vec![b'y'; length], vec![last_byte]].concat());
            assert_eq!(classify(&content), Tail::Whole);

            for at in (earlier.len()..earlier.len() + HEADER_BYTES).chain([content.len() - 100, content.len() - 2]) {
                let mut flipped = content.clone();
                flipped[at] ^= 0x10;
                assert!(matches!(classify(&flipped), Tail::Damaged { .. }), "byte {at} of {length}");
            }

            for kept in (earlier.len() + 1..content.len() - 1).step_by(97) {
                let Tail::Torn(cut) = classify(&content[..kept]) else { panic!("{kept} of {length}") };
                assert_eq!(cut.end, earlier.len() as u64);
            }
        }

        let mut one_byte_in_its_last_sector = Vec::new();
        add(&mut one_byte_in_its_last_sector, &[b'y'; SECTOR_BYTES + 1 - HEADER_BYTES]);
        assert!(matches!(classify(&one_byte_in_its_last_sector[..SECTOR_BYTES]), Tail::Torn(_)));
    }

    /// In an extended file, a power cut can keep any sector of what was written since the last sync.
    #[test]
    fn any_sectors_of_the_unsynced_records_may_be_lost() {
        for (synced_bytes, marks) in (1..=SECTOR_BYTES).flat_map(|bytes| [(bytes, 0), (bytes, 1), (bytes, 3)]) {
            let mut content = Vec::new();
            add(&mut content, &vec![b'x'; synced_bytes]);
            let synced = content.len();
            (0..marks).for_each(|_| add(&mut content, &[b'm'; 45]));
            add(&mut content, &[b'y'; 700]);

            let lose = |content: &[u8], sectors: usize| {
                let is_lost =
                    |at: usize| at >= synced && (sectors >> (at / SECTOR_BYTES - synced / SECTOR_BYTES)) & 1 == 1;
                let kept = content.iter().enumerate().map(|(at, byte)| if is_lost(at) { 0 } else { *byte });
                kept.chain([0; 600]).collect::<Vec<u8>>()
            };
            for sectors in 1..8 {
                let torn = lose(&content, sectors);
                match classify_tail(PathBuf::new(), &torn) {
                    Tail::Whole => {}
                    Tail::Torn(cut) => assert!(cut.end >= synced as u64 && cut.removed_bytes < 900, "{cut:?}"),
                    Tail::Damaged { .. } => panic!("sectors {sectors:b} after {synced} bytes and {marks} marks"),
                }
            }

            // A record that follows the large one shows that the large one was synced.
            add(&mut content, b"acknowledged");
            let damaged = lose(&content, 1);
            let is_unchanged = damaged.starts_with(&content);
            assert!(
                is_unchanged || matches!(classify_tail(PathBuf::new(), &damaged), Tail::Damaged { .. }),
                "{synced}"
            );
        }
    }
}
