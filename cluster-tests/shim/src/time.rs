//! Replaces the C library's clocks with the real time plus the offset and drift that the test harness has set. The
//! harness changes several words of a shared control file at once under a sequence lock, and readers retry until the
//! words are consistent.

use std::ffi::c_void;
use std::sync::atomic::{AtomicU64, Ordering};

use libc::{c_int, time_t, timespec, timeval};

use crate::control::{count, word};
use crate::layout::Word;
use crate::real;

const SECOND: i128 = 1_000_000_000;
const MILLION: i128 = 1_000_000;

/// The fault of one clock.
#[derive(Clone, Copy)]
struct ClockFault {
    offset_ns: i128,
    drift_ppm: i128,
    since_ns: i128,
}

/// Reads the fault of one clock from its three words. `None` if the clock is right.
fn read_fault(words: [Word; 3]) -> Option<ClockFault> {
    let [offset, drift, since] = words;
    let load = |at: Word| word(at).map(|word| word.load(Ordering::SeqCst));

    // The retries are limited, so as not to hang if the harness died while it was writing.
    for _ in 0..1_000 {
        let before = load(Word::ClockTurn)?;
        let signed = |word: Option<u64>| Some(i128::from(word?.cast_signed()));
        let fault = ClockFault {
            offset_ns: signed(load(offset))?,
            drift_ppm: signed(load(drift))?,
            since_ns: signed(load(since))?,
        };
        if before % 2 == 0 && load(Word::ClockTurn) == Some(before) {
            return (fault.offset_ns != 0 || fault.drift_ppm != 0).then_some(fault);
        }
        std::hint::spin_loop();
    }
    None
}

fn real_ns(clock: libc::clockid_t) -> Option<i128> {
    let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the write.
    let done = unsafe { real::clock_gettime(clock, &raw mut time) };
    (done == 0).then(|| i128::from(time.tv_sec) * SECOND + i128::from(time.tv_nsec))
}

/// The highest monotonic time returned so far. It keeps that clock from going back, whatever fault the harness sets.
static HIGHEST: AtomicU64 = AtomicU64::new(0);

/// Returns the wrong time that a clock has to show, in nanoseconds. `None` if the clock has no fault.
fn shown(clock: libc::clockid_t) -> Option<i128> {
    let words = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
            [Word::WallOffsetNs, Word::WallDriftPpm, Word::WallSinceNs]
        }
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_BOOTTIME => {
            [Word::MonotonicOffsetNs, Word::MonotonicDriftPpm, Word::MonotonicSinceNs]
        }
        _other => return None,
    };

    let fault = read_fault(words)?;
    let now = real_ns(clock)?;

    // Use one reading of the real clock for both the time and the duration of the drift. With two readings the process
    // might wait for a CPU in between, and a clock that the harness has stopped would appear to move.
    let drifted_until = if clock == libc::CLOCK_BOOTTIME { real_ns(libc::CLOCK_MONOTONIC)? } else { now };
    let drifting = drifted_until - fault.since_ns;
    let shown = (now + fault.offset_ns + drifting * fault.drift_ppm / MILLION).max(0);
    count(Word::ClockLies);

    if clock != libc::CLOCK_MONOTONIC {
        return Some(shown);
    }
    let shown = u64::try_from(shown).ok()?;
    Some(i128::from(HIGHEST.fetch_max(shown, Ordering::SeqCst).max(shown)))
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, to: *mut timespec) -> c_int {
    if let Some(shown) = shown(clock)
        && let (Ok(seconds), Ok(rest)) = (time_t::try_from(shown / SECOND), i64::try_from(shown % SECOND))
    {
        // SAFETY: the caller passes a pointer that is valid for this write.
        unsafe { to.write(timespec { tv_sec: seconds, tv_nsec: rest }) };
        return 0;
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    unsafe { real::clock_gettime(clock, to) }
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn gettimeofday(to: *mut timeval, zone: *mut c_void) -> c_int {
    if let Some(shown) = shown(libc::CLOCK_REALTIME)
        && !to.is_null()
        && let (Ok(seconds), Ok(rest)) = (time_t::try_from(shown / SECOND), i64::try_from(shown % SECOND / 1_000))
    {
        // SAFETY: the caller passes a pointer that is valid for this write.
        unsafe { to.write(timeval { tv_sec: seconds, tv_usec: rest }) };
        return 0;
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    unsafe { real::gettimeofday(to, zone) }
}

/// # Safety
/// The caller must meet the requirements of the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn time(to: *mut time_t) -> time_t {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is valid for the write.
    if unsafe { clock_gettime(libc::CLOCK_REALTIME, &raw mut now) } != 0 {
        return -1;
    }
    if !to.is_null() {
        // SAFETY: the caller passes a pointer that is valid for this write.
        unsafe { to.write(now.tv_sec) };
    }
    now.tv_sec
}
