//! The hash chain of the audit log: each line names the hash of the one before it, so that a changed or removed line is
//! noticed. A file beside the log has the hash of the last line, so that a cut end is noticed too.

use std::io::{self, BufRead, Read};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

/// The annotation with the hash of the line before. The first line of a log has none.
const PREVIOUS: &str = "quilt.sh/previous-line-sha256";
/// The annotation with the number of events that were lost before this one.
const LOST: &str = "quilt.sh/lost-events";

/// Longer than any event.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// The hash of the last line, if there is one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain(Option<String>);

impl Chain {
    /// The line for `event`, and the chain after it.
    pub(super) fn line(&self, mut event: Map<String, Value>, lost: u64) -> (Vec<u8>, Self) {
        if let Value::Object(annotations) = event.entry("annotations").or_insert_with(|| json!({})) {
            if let Some(previous) = &self.0 {
                annotations.insert(PREVIOUS.into(), json!(previous));
            }
            if lost > 0 {
                annotations.insert(LOST.into(), json!(lost.to_string()));
            }
        }
        let mut line = Value::Object(event).to_string().into_bytes();
        let next = Self::after(&line);
        line.push(b'\n');
        (line, next)
    }

    pub(super) fn after(line: &[u8]) -> Self {
        Self(Some(hex::encode(ring::digest::digest(&ring::digest::SHA256, line))))
    }

    /// The file with the hash of the last line of `log`. It is hidden, so that patterns for logs do not match it.
    pub fn end_path(log: &Path) -> PathBuf {
        log.with_file_name(format!(".{}.end", log.file_name().unwrap_or_default().to_string_lossy()))
    }

    /// The end of `log`, as its writer has noted it. `None` if it has not.
    pub fn read_end(log: &Path) -> io::Result<Option<Self>> {
        match std::fs::read_to_string(Self::end_path(log)) {
            Ok(hash) => Ok((!hash.is_empty()).then_some(Self(Some(hash)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn hash(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }
}

/// What a check of several files has found, which were given in the order in which they were written.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Check {
    pub lines: u64,
    /// Events that were lost because the disk was full or slow.
    pub lost: u64,
    /// Where lines were changed or removed, or are incomplete.
    pub faults: Vec<String>,
    chain: Chain,
    /// The last line that is known to have been written, until it is found.
    missing_end: Option<Chain>,
}

impl Check {
    /// `end` must have been read before the files, which may be growing.
    pub fn up_to(end: Option<Chain>) -> Self {
        Self { missing_end: end, ..Self::default() }
    }

    /// Whether the files end before the last line that was written.
    pub const fn is_cut(&self) -> bool {
        self.missing_end.is_some()
    }

    /// # Errors
    /// When the file cannot be read.
    pub fn read(&mut self, name: &str, mut file: impl BufRead) -> io::Result<()> {
        let mut line = Vec::new();
        for number in 1_u64.. {
            line.clear();
            if (&mut file).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
                break;
            }
            let text = line.strip_suffix(b"\n").unwrap_or(&line);
            let event: Value = serde_json::from_slice(text).unwrap_or_default();
            let annotations = &event["annotations"];
            if event.is_null() {
                self.faults.push(format!("{name}: line {number} is incomplete or damaged"));
            } else if self.lines > 0 && annotations[PREVIOUS].as_str() != self.chain.0.as_deref() {
                self.faults.push(format!("{name}: lines before line {number} were changed or removed"));
            }
            self.lost += annotations[LOST].as_str().and_then(|lost| lost.parse::<u64>().ok()).unwrap_or(0);
            self.chain = Chain::after(text);
            self.missing_end.take_if(|end| *end == self.chain || annotations[PREVIOUS] == end.hash());
            self.lines += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(lines: &[Vec<u8>]) -> Check {
        let mut check = Check::default();
        for (index, part) in lines.chunks(2).enumerate() {
            check.read(&format!("{index}.log"), part.concat().as_slice()).expect("readable");
        }
        check
    }

    /// A changed, a removed and an incomplete line are found, also between two files.
    #[test]
    fn changes_are_noticed() {
        let mut chain = Chain::default();
        let mut lines = Vec::new();
        for number in 0..4 {
            let event = json!({"auditID": number.to_string()}).as_object().cloned().expect("an object");
            let (line, next) = chain.line(event, u64::from(number == 3) * 7);
            lines.push(line);
            chain = next;
        }
        let intact = check(&lines);
        assert_eq!((intact.lines, intact.lost, intact.faults.len()), (4, 7, 0), "{intact:?}");
        // Older files may be gone.
        assert_eq!(check(&lines[2..]).faults, Vec::<String>::new());
        let mut removed = lines.clone();
        removed.remove(1);
        assert_eq!(check(&removed).faults, ["0.log: lines before line 2 were changed or removed"]);
        let mut changed = lines.clone();
        changed[1] = String::from_utf8(changed[1].clone()).expect("text").replace("\"1\"", "\"9\"").into_bytes();
        assert_eq!(check(&changed).faults, ["1.log: lines before line 1 were changed or removed"]);
        lines[3].truncate(20);
        assert_eq!(check(&lines).faults, ["1.log: line 2 is incomplete or damaged"]);
    }
}
