//! A fault-injection library (the *shim*) between a replica and its disk and clock, loaded with `LD_PRELOAD`. It
//! replaces functions of the C library with versions that count, delay, hang or fail as the test harness demands. It
//! also records which bytes of each file were synced, so that the harness can simulate a power cut by killing the
//! replica and removing the unsynced bytes.
//!
//! The shim knows nothing about replicas, and changes nothing without its control file. It never allocates or waits for
//! a lock, since it runs inside any call of any thread.
//!
//! Directory entries are not modelled: a new or renamed file survives a power cut even if its directory was not synced.
//! For power cuts on a real file system, `steps` stops the replica after each step that changes the disk.
//!
//! Read `layout` (the control file) first, then `control`, and then the replaced functions in `disk`, `hang`, `steps`
//! and `time`.
#![allow(
    unsafe_code,
    reason = "functions of the C library are replaced and called through raw pointers; nothing else can do that"
)]

mod control;
mod disk;
mod hang;
mod layout;
mod real;
mod steps;
mod time;
