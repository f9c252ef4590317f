//! Replaces the C library's functions that open, write and sync files, or report free space.
//!
//! Each behaves like the original, unless the test harness has set a fault in the *control file*, through which the
//! harness controls this preloaded library.

use std::sync::atomic::Ordering;

use libc::{c_char, c_int, c_void, iovec, mode_t, off_t, size_t, ssize_t};

use crate::control::{self, Slot, count, word};
use crate::layout::{UNLIMITED, Word};
use crate::{hang, real, steps};

/// Sets `errno`, and returns the C library's value for a failure.
fn fail(error: c_int) -> c_int {
    // SAFETY: errno is this thread's own.
    unsafe { *libc::__errno_location() = error };
    -1
}

/// Whether a call that opens a file with `flags` has the further argument `mode`.
const fn has_mode(flags: c_int) -> bool {
    flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE
}

fn opened(path: *const c_char, flags: c_int, descriptor: c_int) {
    control::opened(path, flags, descriptor);
    if descriptor >= 0 && flags & (libc::O_CREAT | libc::O_TRUNC) != 0 {
        steps::report("create", descriptor, c"");
    }
}

/// Replaces a function that opens a file.
macro_rules! opens {
    ($($name:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(path: *const c_char, flags: c_int, mut rest: ...) -> c_int {
            // SAFETY: with these flags, the caller has to pass a mode.
            let mode = if has_mode(flags) { unsafe { rest.next_arg::<mode_t>() } } else { 0 };
            // SAFETY: the caller's arguments are passed on unchanged.
            let descriptor = unsafe { real::$name(path, flags, mode) };
            opened(path, flags, descriptor);
            descriptor
        }
    )*};
}

opens! {
    open;
    open64;
}

macro_rules! opens_at {
    ($($name:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(directory: c_int, path: *const c_char, flags: c_int, mut rest: ...) -> c_int {
            // SAFETY: with these flags, the caller has to pass a mode.
            let mode = if has_mode(flags) { unsafe { rest.next_arg::<mode_t>() } } else { 0 };
            // SAFETY: the caller's arguments are passed on unchanged.
            let descriptor = unsafe { real::$name(directory, path, flags, mode) };
            opened(path, flags, descriptor);
            descriptor
        }
    )*};
}

opens_at! {
    openat;
    openat64;
}

/// Runs a sync with the faults that are set, and records which bytes it has made durable.
fn sync(descriptor: c_int, call: unsafe fn(c_int) -> c_int) -> c_int {
    let Some((slot, length)) = control::file(descriptor) else {
        // SAFETY: the caller's argument is passed on unchanged.
        return unsafe { call(descriptor) };
    };

    // A write-ahead log is longer than its records, which end where its writer stands.
    // SAFETY: asking for the offset changes nothing.
    let offset = unsafe { libc::lseek(descriptor, 0, libc::SEEK_CUR) };
    let length = u64::try_from(offset).ok().filter(|offset| (1..length).contains(offset)).unwrap_or(length);

    hang::hold_sync(descriptor);
    delay();
    if fails() {
        slot.lose();
        count(Word::SyncErrors);
        return fail(libc::EIO);
    }
    if word(Word::SyncsLie).is_some_and(|lie| lie.load(Ordering::SeqCst) != 0) {
        count(Word::SyncLies);
        return 0;
    }

    // SAFETY: the caller's argument is passed on unchanged.
    let done = unsafe { call(descriptor) };
    if done == 0 {
        slot.synced(length);
        count(Word::Syncs);
    }
    done
}

fn delay() {
    let micros = word(Word::SyncDelayUs).map_or(0, |word| word.load(Ordering::SeqCst));
    if micros > 0 {
        count(Word::SyncsDelayed);
        std::thread::sleep(std::time::Duration::from_micros(micros));
    }
}

/// Counts down to the sync that must fail, and returns whether it is this one.
fn fails() -> bool {
    let Some(word) = word(Word::SyncErrorIn) else { return false };
    let counted = |left: u64| left.checked_sub(1);
    word.try_update(Ordering::SeqCst, Ordering::SeqCst, counted) == Ok(1)
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(file: c_int) -> c_int {
    steps::sync(file, || sync(file, real::fsync))
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    steps::sync(file, || sync(file, real::fdatasync))
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(path: *const c_char, to: *mut libc::statvfs) -> c_int {
    hang::wait_while(Word::ReadsHang);
    // SAFETY: the caller's arguments are passed on unchanged.
    let result = unsafe { real::statvfs(path, to) };
    if result == 0 && word(Word::LooksFull).is_some_and(|full| full.load(Ordering::Relaxed) != 0) {
        // SAFETY: the call has just filled it.
        unsafe { (*to).f_bavail = 0 };
    }
    result
}

/// Takes `bytes` from the free space that the harness has set, if the file is in the data directory. Returns false if
/// there is not enough.
fn take_space(descriptor: c_int, bytes: u64) -> bool {
    let Some(left) = word(Word::SpaceLeft) else { return true };
    if left.load(Ordering::Relaxed) == UNLIMITED || control::file(descriptor).is_none() {
        return true;
    }

    let taken = left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
        if left == UNLIMITED { Some(left) } else { left.checked_sub(bytes) }
    });
    if taken.is_err() {
        count(Word::WritesRefused);
    }
    taken.is_ok()
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: c_int, bytes: *const c_void, count: size_t) -> ssize_t {
    if !take_space(file, count as u64) {
        return fail(libc::ENOSPC) as ssize_t;
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    unsafe { real::write(file, bytes, count) }
}

macro_rules! writes_at {
    ($($name:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(file: c_int, bytes: *const c_void, count: size_t, at: off_t) -> ssize_t {
            if !take_space(file, count as u64) {
                return fail(libc::ENOSPC) as ssize_t;
            }
            // SAFETY: the caller's arguments are passed on unchanged.
            unsafe { real::$name(file, bytes, count, at) }
        }
    )*};
}

writes_at! {
    pwrite;
    pwrite64;
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn writev(file: c_int, parts: *const iovec, count: c_int) -> ssize_t {
    // `writev` is mostly called on sockets, so the lengths are only added up while space is limited.
    let is_limited = word(Word::SpaceLeft).is_some_and(|left| left.load(Ordering::Relaxed) != UNLIMITED);
    if is_limited && control::file(file).is_some() {
        let each = 0..usize::try_from(count).unwrap_or(0);
        // SAFETY: the caller gives an array of that many parts.
        let bytes: usize = each.map(|n| unsafe { (*parts.add(n)).iov_len }).sum();
        if !take_space(file, bytes as u64) {
            return fail(libc::ENOSPC) as ssize_t;
        }
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    unsafe { real::writev(file, parts, count) }
}

macro_rules! truncates {
    ($($name:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(file: c_int, length: off_t) -> c_int {
            // SAFETY: the caller's arguments are passed on unchanged.
            let done = unsafe { real::$name(file, length) };
            if done == 0 && let (Some((slot, _)), Ok(length)) = (control::file(file), u64::try_from(length)) {
                Slot::cut(slot, length);
            }
            if done == 0 {
                steps::report("truncate", file, c"");
            }
            done
        }
    )*};
}

truncates! {
    ftruncate;
    ftruncate64;
}

macro_rules! allocates {
    ($($name:ident;)*) => {$(
        /// # Safety
        /// The caller must meet the requirements of the C library's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(file: c_int, mode: c_int, at: off_t, length: off_t) -> c_int {
            // Take no space for the allocation itself. The bytes are counted when they are written.
            if mode & libc::FALLOC_FL_PUNCH_HOLE == 0 && !take_space(file, 0) {
                return fail(libc::ENOSPC);
            }
            // SAFETY: the caller's arguments are passed on unchanged.
            unsafe { real::$name(file, mode, at, length) }
        }
    )*};
}

allocates! {
    fallocate;
    fallocate64;
}
