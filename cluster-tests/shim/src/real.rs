//! Calls the original functions of the C library that this library replaces. Each is looked up with `dlsym` on its
//! first call.

use std::ffi::{CStr, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};

pub(crate) struct Real {
    name: &'static CStr,
    found: AtomicPtr<c_void>,
}

impl Real {
    pub(crate) const fn new(name: &'static CStr) -> Self {
        Self { name, found: AtomicPtr::new(std::ptr::null_mut()) }
    }

    /// Returns the address of the original function. It is never null for a function that was just called, since the C
    /// library has it.
    pub(crate) fn address(&self) -> *mut c_void {
        let found = self.found.load(Ordering::Acquire);
        if !found.is_null() {
            return found;
        }

        // SAFETY: the name is a C string; RTLD_NEXT searches what was loaded after this library.
        let found = unsafe { libc::dlsym(libc::RTLD_NEXT, self.name.as_ptr()) };
        self.found.store(found, Ordering::Release);
        found
    }
}

/// Declares a function that calls the C library's function of the same name.
macro_rules! real {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        pub(crate) unsafe fn $name($($argument: $type),*) -> $result {
            static REAL: Real = {
                const NAME: &CStr = match CStr::from_bytes_with_nul(concat!(stringify!($name), "\0").as_bytes()) {
                    Ok(name) => name,
                    Err(_) => panic!("a name has no zero byte"),
                };
                Real::new(NAME)
            };
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            // SAFETY: the C library's function of that name has this signature, as its manual page says.
            unsafe { std::mem::transmute::<*mut c_void, Function>(REAL.address())($($argument),*) }
        }
    )*};
}

use libc::{c_char, c_int, iovec, mode_t, off_t, size_t, ssize_t, timespec, timeval};

real! {
    open(path: *const c_char, flags: c_int, mode: mode_t) -> c_int;
    open64(path: *const c_char, flags: c_int, mode: mode_t) -> c_int;
    openat(directory: c_int, path: *const c_char, flags: c_int, mode: mode_t) -> c_int;
    openat64(directory: c_int, path: *const c_char, flags: c_int, mode: mode_t) -> c_int;
    fsync(file: c_int) -> c_int;
    fdatasync(file: c_int) -> c_int;
    read(file: c_int, bytes: *mut c_void, count: size_t) -> ssize_t;
    pread(file: c_int, bytes: *mut c_void, count: size_t, at: off_t) -> ssize_t;
    pread64(file: c_int, bytes: *mut c_void, count: size_t, at: off_t) -> ssize_t;
    write(file: c_int, bytes: *const c_void, count: size_t) -> ssize_t;
    pwrite(file: c_int, bytes: *const c_void, count: size_t, at: off_t) -> ssize_t;
    pwrite64(file: c_int, bytes: *const c_void, count: size_t, at: off_t) -> ssize_t;
    writev(file: c_int, parts: *const iovec, count: c_int) -> ssize_t;
    ftruncate(file: c_int, length: off_t) -> c_int;
    ftruncate64(file: c_int, length: off_t) -> c_int;
    fallocate(file: c_int, mode: c_int, at: off_t, length: off_t) -> c_int;
    fallocate64(file: c_int, mode: c_int, at: off_t, length: off_t) -> c_int;
    mkdir(path: *const c_char, mode: mode_t) -> c_int;
    rename(from: *const c_char, to: *const c_char) -> c_int;
    renameat(from_directory: c_int, from: *const c_char, directory: c_int, to: *const c_char) -> c_int;
    link(from: *const c_char, to: *const c_char) -> c_int;
    linkat(from_directory: c_int, from: *const c_char, directory: c_int, to: *const c_char, flags: c_int) -> c_int;
    unlink(path: *const c_char) -> c_int;
    unlinkat(directory: c_int, path: *const c_char, flags: c_int) -> c_int;
    rmdir(path: *const c_char) -> c_int;
    statvfs(path: *const c_char, to: *mut libc::statvfs) -> c_int;
    clock_gettime(clock: libc::clockid_t, to: *mut timespec) -> c_int;
    gettimeofday(to: *mut timeval, zone: *mut c_void) -> c_int;
}
