//! Opens files that a container can open too.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;

/// Returns options with which opening fails at once if a container holds a lease (`F_SETLEASE`) on the file. Otherwise
/// the kernel would block the caller for 45 s.
pub(crate) fn options() -> OpenOptions {
    let mut options = File::options();
    options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    options
}
