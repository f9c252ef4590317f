//! The hash chain of the audit log. Each line contains the hash of the previous line, so that a changed or removed line
//! is detected. An *end file* beside the log holds the hash of the last line, so that truncation is detected too.

use std::io::{self, BufRead, Read};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

/// The annotation with the hash of the previous line. The first line of a log has none.
const PREVIOUS: &str = "quilt.sh/previous-line-sha256";
/// The annotation with the number of events that were lost just before this event.
const LOST: &str = "quilt.sh/lost-events";

/// The limit for reading one line, which is longer than any event.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// The state of the hash chain: the hash of the last line, or `None` before the first line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain(Option<String>);

impl Chain {
    /// Returns the log line for `event`, and the chain after that line. `lost` events were dropped before this event.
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

    /// Returns the path of the end file of `log`. The file is hidden, so that glob patterns for logs do not match it.
    pub fn end_path(log: &Path) -> PathBuf {
        log.with_file_name(format!(".{}.end", log.file_name().unwrap_or_default().to_string_lossy()))
    }

    /// Reads the hash in the end file of `log`. Returns `None` if the file is missing or empty.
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

/// Verifies the hash chain of log files, which are read in the order in which they were written, and collects the
/// findings.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Check {
    pub lines: u64,
    /// The number of events that were lost because the disk was full or slow.
    pub lost: u64,
    /// One message for each place where lines were changed or removed, or are incomplete.
    pub faults: Vec<String>,
    chain: Chain,
    /// The hash from the end file, until the line with that hash is found.
    missing_end: Option<Chain>,
}

impl Check {
    /// Starts a check that expects to find the line with the hash `end`. Read `end` before the log files, which may be
    /// growing.
    pub fn up_to(end: Option<Chain>) -> Self {
        Self { missing_end: end, ..Self::default() }
    }

    /// Whether the files end before the last line that was written.
    pub const fn is_cut(&self) -> bool {
        self.missing_end.is_some()
    }

    /// Checks the lines of the next file. `name` identifies the file in messages.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read(&mut self, name: &str, mut file: impl BufRead) -> io::Result<()> {
        let mut line = Vec::new();
        for number in 1_u64.. {
            line.clear();
            let bytes_read = (&mut file).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
            if bytes_read == 0 {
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
        assert_eq!(intact.lines, 4, "{intact:?}");
        assert_eq!(intact.lost, 7, "{intact:?}");
        assert_eq!(intact.faults.len(), 0, "{intact:?}");

        // A log whose oldest file has been deleted has no fault.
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
