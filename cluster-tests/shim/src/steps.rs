//! Reports each *step* that makes something durable or changes a directory to the test harness, and holds the thread
//! until the harness answers. The harness can thus cut the power exactly between two steps.
//!
//! A report is one connection to the Unix socket in `QUILT_FAULT_STEPS`. It has the kind of the step, the thread's ID, a
//! descriptor and a path relative to that descriptor, separated by spaces.

use std::ffi::{CStr, OsStr};
use std::io::{self, Cursor, Read, Write};
use std::net::Shutdown;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;

use libc::{AT_FDCWD, c_char, c_int, mode_t};

use crate::real;

const SOCKET: &CStr = c"QUILT_FAULT_STEPS";

/// Sends a report, and returns whether the answer has any content.
fn ask(kind: &str, descriptor: c_int, path: &CStr) -> bool {
    // SAFETY: nobody changes the environment, and its strings live as long as the process.
    let socket = unsafe { libc::getenv(SOCKET.as_ptr()).as_ref().map(|text| CStr::from_ptr(text)) };
    let Some(socket) = socket else { return false };

    let exchange = || -> io::Result<bool> {
        let mut head = Cursor::new([0; 64]);
        // SAFETY: the call has no preconditions.
        write!(head, "{kind} {} {descriptor} ", unsafe { libc::gettid() })?;

        let mut harness = UnixStream::connect(OsStr::from_bytes(socket.to_bytes()))?;
        harness.write_all(&head.get_ref()[..head.position() as usize])?;
        harness.write_all(path.to_bytes())?;
        harness.shutdown(Shutdown::Write)?;
        Ok(harness.read(&mut [0])? > 0)
    };
    exchange().unwrap_or(false)
}

pub(crate) fn report(kind: &str, descriptor: c_int, path: &CStr) {
    ask(kind, descriptor, path);
}

/// Runs a sync and reports it. The harness is asked first, and plants a bug by having the sync skipped.
pub(crate) fn sync(descriptor: c_int, call: impl FnOnce() -> c_int) -> c_int {
    if ask("skip-sync?", descriptor, c"") {
        return 0;
    }

    let result = call();
    if result == 0 {
        report("sync", descriptor, c"");
    }
    result
}

/// Replaces functions that change a directory. After `=>` stand the kind of the step, and the path that it changes.
macro_rules! steps {
    ($($name:ident($($argument:ident: $type:ty),*) => $kind:literal, $directory:expr, $path:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> c_int {
            // SAFETY: the caller's arguments are passed on unchanged.
            let result = unsafe { real::$name($($argument),*) };
            if result == 0 {
                // SAFETY: the call has just read it as a C string.
                report($kind, $directory, unsafe { CStr::from_ptr($path) });
            }
            result
        }
    )*};
}

steps! {
    mkdir(path: *const c_char, mode: mode_t) => "create", AT_FDCWD, path;
    rename(from: *const c_char, to: *const c_char) => "rename", AT_FDCWD, to;
    renameat(source: c_int, from: *const c_char, directory: c_int, to: *const c_char) => "rename", directory, to;
    link(from: *const c_char, to: *const c_char) => "link", AT_FDCWD, to;
    linkat(source: c_int, from: *const c_char, directory: c_int, to: *const c_char, flags: c_int) => "link", directory, to;
    unlink(path: *const c_char) => "delete", AT_FDCWD, path;
    unlinkat(directory: c_int, path: *const c_char, flags: c_int) => "delete", directory, path;
    rmdir(path: *const c_char) => "delete", AT_FDCWD, path;
}
