//! [`LogFile`] appends to the audit log on disk and rotates it: a full file gets the time in its name, and old files
//! are deleted. Other programs, such as logrotate, may move, delete or truncate the file at any time.
//!
//! Each line contains the hash of the previous line (the *chain*), and an *end file* beside the log holds the hash of
//! the last line.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::chain::Chain;

const DAY_MS: u64 = 86_400_000;

/// The limits at which the log is rotated and old files are deleted.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub file_bytes: u64,
    /// How many old files are kept; 0 keeps all.
    pub files: usize,
    /// How many days old files are kept; 0 keeps them for ever.
    pub days: u32,
}

pub(super) struct LogFile {
    path: PathBuf,
    limits: Limits,
    /// `None` before the first event and after an error.
    open: Option<OpenLog>,
    /// `None` until the log is opened for the first time. The chain then continues across rotations.
    chain: Option<Chain>,
}

struct OpenLog {
    file: File,
    bytes: u64,
    /// The end file. `None` if it cannot be created, for example because the log is a device.
    end: Option<File>,
}

impl LogFile {
    pub(super) const fn new(path: PathBuf, limits: Limits) -> Self {
        Self { path, limits, open: None, chain: None }
    }

    /// Makes sure that the file at the path is open.
    pub(super) fn prepare(&mut self) -> io::Result<()> {
        self.open = Some(self.take_current()?);
        Ok(())
    }

    /// Returns the file that is at the log's path now, with its current length. It reopens the log if another program
    /// has replaced it or has deleted the end file.
    fn take_current(&mut self) -> io::Result<OpenLog> {
        if let Some(open) = self.open.take()
            && let (Ok(own), Ok(named)) = (open.file.metadata(), fs::metadata(&self.path))
            && (own.dev(), own.ino()) == (named.dev(), named.ino())
            && open.end.as_ref().is_none_or(|end| end.metadata().is_ok_and(|end| end.nlink() > 0))
        {
            return Ok(OpenLog { bytes: own.len(), ..open });
        }

        let (open, chain) = open_log(&self.path)?;
        self.chain.get_or_insert(chain);
        Ok(open)
    }

    /// Appends a line for `event`, which follows `lost` dropped events. After an error, no part of the line is in the
    /// file.
    pub(super) fn append(&mut self, event: Map<String, Value>, lost: u64, now_ms: u64) -> io::Result<()> {
        let mut open = self.take_current()?;
        let (line, next) = self.chain.get_or_insert_default().line(event, lost);
        if open.bytes > 0 && open.bytes + line.len() as u64 > self.limits.file_bytes {
            self.rotate(now_ms)?;
            open = self.take_current()?;
        }

        if let Err(error) = open.file.write_all(&line) {
            // A full disk may have accepted a part of the line, which is cut off again.
            if open.file.set_len(open.bytes).is_ok() {
                self.open = Some(open);
            }
            return Err(error);
        }

        // Record the line's hash in the end file. A failure is only logged: the event is already in the log, and the
        // end file keeps the hash of an earlier line, which is still valid.
        if let Some(end) = &open.end
            && let Err(error) = end.write_all_at(next.hash().as_bytes(), 0)
        {
            tracing::debug!(%error, "cannot note the end of the audit log");
        }

        self.open = Some(open);
        self.chain = Some(next);
        Ok(())
    }

    fn rotate(&self, now_ms: u64) -> io::Result<()> {
        let (dir, stem, extension) = self.parts();
        let name = |ms| dir.join(format!("{stem}-{}{extension}", time_in_name(ms)));
        // Use the first time whose name is free, because two files can be filled within a millisecond.
        let old = (now_ms..).map(name).find(|old| !old.exists());
        fs::rename(&self.path, old.ok_or(io::ErrorKind::AlreadyExists)?)?;

        if let Err(error) = self.delete_old(now_ms) {
            tracing::warn!(%error, "cannot delete old audit logs");
        }
        Ok(())
    }

    fn delete_old(&self, now_ms: u64) -> io::Result<()> {
        let (dir, stem, extension) = self.parts();
        let mut old = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            let time =
                name.to_str().and_then(|name| name.strip_prefix(&stem)?.strip_prefix('-')?.strip_suffix(&extension));
            if let Some(ms) = time.and_then(parse_time) {
                old.push((ms, dir.join(name)));
            }
        }

        old.sort_unstable();
        let too_many = if self.limits.files == 0 { 0 } else { old.len().saturating_sub(self.limits.files) };
        let oldest_ms = now_ms.saturating_sub(u64::from(self.limits.days) * DAY_MS);
        for (index, (ms, path)) in old.into_iter().enumerate() {
            let is_too_old = self.limits.days > 0 && ms < oldest_ms;
            if index < too_many || is_too_old {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Splits the log's path into its directory, its file stem, and its extension with the dot.
    fn parts(&self) -> (&Path, String, String) {
        let text = |part: Option<&std::ffi::OsStr>| part.map(|part| part.to_string_lossy().into_owned());
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
        let extension = text(self.path.extension()).map_or_else(String::new, |extension| format!(".{extension}"));
        (dir, text(self.path.file_stem()).unwrap_or_default(), extension)
    }
}

/// Formats the time for the name of a rotated file, such as `2026-01-08T10-00-00.000`. The names sort by age.
fn time_in_name(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    format!("{time:.3}").replace(':', "-").trim_end_matches('Z').to_owned()
}

fn parse_time(text: &str) -> Option<u64> {
    let (date, time) = text.split_once('T')?;
    let time: Timestamp = format!("{date}T{}Z", time.replace('-', ":")).parse().ok()?;
    u64::try_from(time.as_millisecond()).ok()
}

/// Opens the log, and finds where its chain continues.
fn open_log(path: &Path) -> io::Result<(OpenLog, Chain)> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;

    let mut noted = Chain::read_end(path).unwrap_or_default();
    let mut reader = BufReader::new(&file);
    let mut line = Vec::new();
    let mut last = Vec::new();
    while reader.read_until(b'\n', &mut line)? > 0 {
        // If a line names the end file's hash as that of its previous line, the end file is outdated: the process ended
        // after it wrote the line and before it updated the end file.
        noted.take_if(|noted| String::from_utf8_lossy(&line).contains(noted.hash()));
        std::mem::swap(&mut line, &mut last);
        line.clear();
    }

    // End an incomplete last line, which remains if the process ended while it wrote that line.
    if last.last().is_some_and(|byte| *byte != b'\n') {
        file.write_all(b"\n")?;
    }

    // Continue from the hash in the end file rather than from the last line. If the log was truncated while it was
    // closed, the next line then names a missing line, which reveals the truncation.
    let chain = match noted {
        Some(noted) => noted,
        None if last.is_empty() => Chain::default(),
        None => Chain::after(last.strip_suffix(b"\n").unwrap_or(&last)),
    };
    let end = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(Chain::end_path(path));
    let end = end.inspect_err(|error| tracing::warn!(%error, "a cut end of the audit log will not be noticed")).ok();

    Ok((OpenLog { bytes: file.metadata()?.len(), file, end }, chain))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::chain::Check;
    use super::*;

    fn event(number: u64) -> Map<String, Value> {
        json!({"auditID": format!("{number:0>100}")}).as_object().cloned().expect("an object")
    }

    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut files: Vec<PathBuf> =
            fs::read_dir(dir).expect("a directory").map(|it| it.expect("one").path()).collect();
        files.retain(|path| !path.ends_with(".audit.log.end"));
        // Sort by age. The file in use, which has no time in its name, is the newest.
        files.sort_by_key(|path| (path.ends_with("audit.log"), path.clone()));
        files
    }

    fn check(files: &[PathBuf]) -> Check {
        let mut check = Check::up_to(Chain::read_end(files.last().expect("a file")).expect("readable"));
        for path in files {
            check.read("log", BufReader::new(File::open(path).expect("readable"))).expect("read");
        }
        check
    }

    /// Full files are renamed, the chain continues in the next one and after a restart, and old files are deleted by
    /// number and by age.
    #[test]
    fn files_are_rotated() {
        let dir = std::env::temp_dir().join(format!("quiltd-audit-{}", uuid::Uuid::new_v4()));
        let path = dir.join("log/audit.log");
        let limits = Limits { file_bytes: 600, files: 3, days: 30 };
        let start = 1_767_866_400_000;

        let mut log = LogFile::new(path.clone(), limits);
        for number in 0..4 {
            log.append(event(number), 0, start).expect("written");
        }
        log = LogFile::new(path, limits);
        log.append(event(4), 0, start).expect("written");

        let written = files(&dir.join("log"));
        assert!(written.len() > 1, "{written:?}");
        assert!(written.len() <= 4, "{written:?}");
        assert!(written.iter().any(|path| path.ends_with("audit-2026-01-08T10-00-00.000.log")), "{written:?}");
        let intact = check(&written);
        assert_eq!(intact.lines, 5, "{intact:?}");
        assert_eq!(intact.faults.len(), 0, "{intact:?}");

        for number in 5..30 {
            log.append(event(number), 0, start + number).expect("written");
        }
        assert_eq!(files(&dir.join("log")).len(), 4);
        assert_eq!(check(&files(&dir.join("log"))).faults, Vec::<String>::new());

        for number in 0..3 {
            log.append(event(number), 0, start + 40 * DAY_MS).expect("written");
        }
        assert!(files(&dir.join("log")).len() <= 3, "old files are deleted after 30 days");
        fs::remove_dir_all(dir).expect("removed");
    }

    const UNLIMITED: Limits = Limits { file_bytes: 1 << 20, files: 0, days: 0 };

    /// Whatever another program does to the file, the next event is at the path, and the chain continues.
    #[test]
    fn others_may_rotate_the_file() {
        type Rotation = fn(&Path, &Path) -> io::Result<()>;
        let rotations: [Rotation; 4] = [
            |log, old| fs::rename(log, old),
            |log, old| fs::rename(log, old).and_then(|()| fs::write(log, "")),
            |log, old| fs::copy(log, old).and_then(|_| fs::write(log, "")),
            |log, old| fs::copy(log, old).and_then(|_| fs::remove_dir_all(log.parent().expect("a directory"))),
        ];
        for (rotate, restarts) in rotations.into_iter().flat_map(|rotate| [(rotate, false), (rotate, true)]) {
            let dir = std::env::temp_dir().join(format!("quiltd-audit-{}", uuid::Uuid::new_v4()));
            let path = dir.join("log/audit.log");
            let old = dir.join("old.log");
            let mut log = LogFile::new(path.clone(), UNLIMITED);
            log.append(event(0), 0, 0).expect("written");

            rotate(&path, &old).expect("rotated");
            if restarts && Chain::end_path(&path).exists() {
                log = LogFile::new(path.clone(), UNLIMITED);
            }

            log.append(event(1), 0, 0).expect("written");
            assert_eq!(check(std::slice::from_ref(&path)).lines, 1);
            let both = check(&[old, path]);
            assert_eq!(both.lines, 2, "{both:?}");
            assert_eq!(both.faults.len(), 0, "{both:?}");
            assert!(!both.is_cut(), "{both:?}");
            fs::remove_dir_all(dir).expect("removed");
        }
    }

    /// Truncation is detected at once, and still after a restart. An end file that a crash has left outdated is no
    /// fault.
    #[test]
    fn a_cut_end_is_noticed() {
        let dir = std::env::temp_dir().join(format!("quiltd-audit-{}", uuid::Uuid::new_v4()));
        let files = [dir.join("audit.log")];
        let path = &files[0];
        let end = Chain::end_path(&files[0]);
        let append = |number| LogFile::new(path.clone(), UNLIMITED).append(event(number), 0, 0).expect("written");

        append(0);
        let first_line = fs::read(path).expect("read");
        let first_end = fs::read(&end).expect("read");
        append(1);
        fs::write(&end, first_end).expect("written");
        assert!(!check(&files).is_cut());

        append(2);
        assert_eq!(check(&files).faults.len(), 0);
        assert!(!check(&files).is_cut());

        fs::write(path, first_line).expect("cut");
        assert!(check(&files).is_cut());

        append(3);
        assert_eq!(check(&files).faults, ["log: lines before line 2 were changed or removed"]);
        fs::remove_dir_all(dir).expect("removed");
    }

    /// A line that was not written completely stays as it is, and the next one begins on a line of its own.
    #[test]
    fn an_incomplete_line_is_ended() {
        let path = std::env::temp_dir().join(format!("quiltd-audit-{}.log", uuid::Uuid::new_v4()));
        fs::write(&path, "{\"auditID\":").expect("written");
        LogFile::new(path.clone(), UNLIMITED).append(event(1), 2, 0).expect("written");

        let found = check(std::slice::from_ref(&path));
        assert_eq!(found.lines, 2);
        assert_eq!(found.lost, 2);
        assert_eq!(found.faults, ["log: line 1 is incomplete or damaged"]);
        fs::remove_file(Chain::end_path(&path)).and_then(|()| fs::remove_file(path)).expect("removed");
    }
}
