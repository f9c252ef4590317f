//! [`LogFile`]: the audit log on disk. A full file is renamed with the time, and old ones are deleted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::chain::Chain;

const DAY_MS: u64 = 86_400_000;

/// When files are renamed and deleted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) file_bytes: u64,
    /// How many old files are kept; 0 keeps all.
    pub(crate) files: usize,
    /// How many days they are kept; 0 keeps them for ever.
    pub(crate) days: u32,
}

pub(super) struct LogFile {
    path: PathBuf,
    limits: Limits,
    /// `None` before the first event and after an error.
    open: Option<Open>,
}

struct Open {
    file: File,
    bytes: u64,
    chain: Chain,
}

impl LogFile {
    pub(super) const fn new(path: PathBuf, limits: Limits) -> Self {
        Self { path, limits, open: None }
    }

    /// Appends a line with `event`, after `lost` others were not written. After an error, no part of it is in the file.
    pub(super) fn append(&mut self, event: Map<String, Value>, lost: u64, now_ms: u64) -> io::Result<()> {
        let mut open = match self.open.take() {
            Some(open) => open,
            None => open(&self.path)?,
        };
        let (line, next) = open.chain.line(event, lost);
        let length = line.len() as u64;
        if open.bytes > 0 && open.bytes + length > self.limits.file_bytes {
            self.rotate(now_ms)?;
            open = Open { chain: open.chain, ..self::open(&self.path)? };
        }
        if let Err(error) = open.file.write_all(&line) {
            // A full disk takes a part of a line.
            self.open = open.file.set_len(open.bytes).is_ok().then_some(open);
            return Err(error);
        }
        self.open = Some(Open { bytes: open.bytes + length, chain: next, ..open });
        Ok(())
    }

    fn rotate(&self, now_ms: u64) -> io::Result<()> {
        let (dir, stem, extension) = self.parts();
        let name = |ms| dir.join(format!("{stem}-{}{extension}", time_in_name(ms)));
        // Two files can be filled within a millisecond.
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
            if index < too_many || self.limits.days > 0 && ms < oldest_ms {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Directory, name and extension with its dot.
    fn parts(&self) -> (&Path, String, String) {
        let text = |part: Option<&std::ffi::OsStr>| part.map(|part| part.to_string_lossy().into_owned());
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
        let extension = text(self.path.extension()).map_or_else(String::new, |extension| format!(".{extension}"));
        (dir, text(self.path.file_stem()).unwrap_or_default(), extension)
    }
}

/// The time in the name of an old file, such as `2026-01-08T10-00-00.000`. The alphabetical order is that of the age.
fn time_in_name(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    format!("{time:.3}").replace(':', "-").trim_end_matches('Z').to_owned()
}

fn parse_time(text: &str) -> Option<u64> {
    let (date, time) = text.split_once('T')?;
    let time: Timestamp = format!("{date}T{}Z", time.replace('-', ":")).parse().ok()?;
    u64::try_from(time.as_millisecond()).ok()
}

/// Opens the log, and continues its chain.
fn open(path: &Path) -> io::Result<Open> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    let mut last = last_line(&file)?;
    let mut chain = Chain::default();
    if !last.is_empty() {
        // The process may have ended while it wrote a line.
        if last.last() != Some(&b'\n') {
            file.write_all(b"\n")?;
            last.push(b'\n');
        }
        chain = Chain::after(last.strip_suffix(b"\n").unwrap_or(&last));
    }
    Ok(Open { bytes: file.metadata()?.len(), file, chain })
}

fn last_line(file: &File) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(file);
    let (mut line, mut last) = (Vec::new(), Vec::new());
    while reader.read_until(b'\n', &mut line)? > 0 {
        std::mem::swap(&mut line, &mut last);
        line.clear();
    }
    Ok(last)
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
        // The file in use is the newest.
        files.sort_by_key(|path| (path.ends_with("audit.log"), path.clone()));
        files
    }

    fn check(files: &[PathBuf]) -> Check {
        let mut check = Check::default();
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
        assert!(written.len() > 1 && written.len() <= 4, "{written:?}");
        assert!(written.iter().any(|path| path.ends_with("audit-2026-01-08T10-00-00.000.log")), "{written:?}");
        let intact = check(&written);
        assert_eq!((intact.lines, intact.faults.len()), (5, 0), "{intact:?}");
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

    /// A line that was not written completely stays as it is, and the next one begins on a line of its own.
    #[test]
    fn an_incomplete_line_is_ended() {
        let path = std::env::temp_dir().join(format!("quiltd-audit-{}.log", uuid::Uuid::new_v4()));
        fs::write(&path, "{\"auditID\":").expect("written");
        LogFile::new(path.clone(), Limits { file_bytes: 1 << 20, files: 0, days: 0 })
            .append(event(1), 2, 0)
            .expect("written");
        let found = check(std::slice::from_ref(&path));
        assert_eq!((found.lines, found.lost), (2, 2));
        assert_eq!(found.faults, ["log: line 1 is incomplete or damaged"]);
        fs::remove_file(path).expect("removed");
    }
}
