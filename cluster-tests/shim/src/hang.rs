//! Makes reads and syncs hang for as long as the test harness demands, and replaces the C library's functions that read
//! files.

use std::io::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use libc::{c_int, c_void, off_t, size_t, ssize_t};

use crate::control::{self, count, word};
use crate::layout::Word;
use crate::real;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn is_set(switch: Word) -> bool {
    word(switch).is_some_and(|word| word.load(Ordering::Relaxed) != 0)
}

/// Blocks the thread for as long as the harness keeps this word set in the control file that it shares with this
/// library.
pub(crate) fn wait_while(switch: Word) {
    if is_set(switch) {
        count(Word::CallsHung);
    }
    while is_set(switch) {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Blocks a sync while the harness demands that all syncs hang, or that the flushes of the replica's RocksDB state
/// hang. A flush ends with the sync of its table file (`.sst`).
pub(crate) fn hold_sync(descriptor: c_int) {
    wait_while(Word::SyncsHang);
    if is_set(Word::FlushesHang) && is_table_of_state(descriptor) {
        wait_while(Word::FlushesHang);
    }
}

/// Whether the path of the file ends with `state/N/NAME.sst`.
fn is_table_of_state(descriptor: c_int) -> bool {
    let mut link = [0_u8; 32];
    let _always_fits = write!(&mut link[..], "/proc/self/fd/{descriptor}");

    let mut path = [0_u8; 4096];
    // SAFETY: `link` ends with a zero byte, and `path` has the length that is given.
    let length = unsafe { libc::readlink(link.as_ptr().cast(), path.as_mut_ptr().cast(), path.len()) };
    let path = &path[..usize::try_from(length).unwrap_or(0)];

    path.ends_with(b".sst") && path.rsplit(|byte| *byte == b'/').nth(2) == Some(b"state")
}

fn hold_read(descriptor: c_int) {
    if is_set(Word::ReadsHang) && control::file(descriptor).is_some() {
        wait_while(Word::ReadsHang);
    }
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn read(file: c_int, bytes: *mut c_void, count: size_t) -> ssize_t {
    hold_read(file);
    // SAFETY: the caller's arguments are passed on unchanged.
    unsafe { real::read(file, bytes, count) }
}

macro_rules! reads_at {
    ($($name:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(file: c_int, bytes: *mut c_void, count: size_t, at: off_t) -> ssize_t {
            hold_read(file);
            // SAFETY: the caller's arguments are passed on unchanged.
            unsafe { real::$name(file, bytes, count, at) }
        }
    )*};
}

reads_at! {
    pread;
    pread64;
}
