//! Operations on the files of a data directory: creating them with private permissions, replacing them atomically,
//! syncing directories, and computing checksums.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
pub(crate) use quilt_durable::{read_optional, remove_dir, replace, sync_dir};
use ring::digest::{Context, SHA256};

/// Creates a directory that only its owner can access. Succeeds if it exists.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        result => result,
    }
}

/// Creates or truncates a file that only its owner can access.
pub(crate) fn create_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Names in a directory, sorted.
pub(crate) fn names(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path)? {
        if let Ok(name) = entry?.file_name().into_string() {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// Whether a directory has a file with this extension.
pub(crate) fn has_extension(dir: &Path, extension: &str) -> io::Result<bool> {
    Ok(names(dir)?.iter().any(|name| Path::new(name).extension().is_some_and(|found| found == extension)))
}

const READ_BYTES: usize = 256 << 10;

/// SHA-256 and length of a file.
pub(crate) fn checksum(path: &Path) -> io::Result<(Vec<u8>, u64)> {
    checksum_with_pauses(path, &Mutex::default())
}

/// Returns the SHA-256 and length of a file, and sleeps between reads so that it takes a sixteenth of a core and of the
/// disk's time. `pauses` is the remaining budget of sleep; when it is used up, the file is read at full speed.
pub(crate) fn checksum_with_pauses(path: &Path, pauses: &Mutex<Duration>) -> io::Result<(Vec<u8>, u64)> {
    let mut sum = Context::new(&SHA256);
    let mut file = File::open(path)?;
    let mut buffer = vec![0; READ_BYTES];
    let mut length = 0;

    loop {
        let began = Instant::now();
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok((sum.finish().as_ref().to_vec(), length));
        }

        sum.update(buffer.get(..read).unwrap_or_default());
        length += read as u64;

        // Sleep only after a full buffer: a small file costs too little to need a pause.
        if read == READ_BYTES {
            let mut left = pauses.lock();
            let pause = (began.elapsed() * 15).min(*left);
            *left -= pause;
            drop(left);
            std::thread::sleep(pause);
        }
    }
}
