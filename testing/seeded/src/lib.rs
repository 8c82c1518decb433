//! Deterministic `getrandom` and `clock_gettime`, for reproducible simulations. Dependencies call these
//! implicitly: for hash map keys, the order in which tokio wakes some tasks, hyper's date header, and how
//! long h2 remembers a stream.
//!
//! Linking this crate overrides both functions of the C library. They forward to the kernel until [`seed`] is
//! called.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use libc::{
    CLOCK_MONOTONIC, CLOCK_REALTIME, SYS_clock_gettime, SYS_getrandom, c_int, c_long, c_uint, c_void,
    clockid_t, timespec,
};

/// The fixed wall-clock time, 2023-11-14, in Unix seconds.
const NOW_S: i64 = 1_700_000_000;

static SEEDED: AtomicBool = AtomicBool::new(false);
static STATE: AtomicU64 = AtomicU64::new(0);
static MONOTONIC_MS: AtomicU64 = AtomicU64::new(0);

/// Makes the whole process deterministic from now on: random bytes derive from `seed`, the wall clock is
/// frozen, and the monotonic clock returns the value that was last [set](set_monotonic_ms).
pub fn seed(seed: u64) {
    STATE.store(seed, Relaxed);
    SEEDED.store(true, Relaxed);
}

/// Sets the monotonic clock. Has no effect before [`seed`] is called.
pub fn set_monotonic_ms(ms: u64) {
    MONOTONIC_MS.store(ms, Relaxed);
}

/// See getrandom(2).
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if !SEEDED.load(Relaxed) {
        // SAFETY: the arguments are forwarded unchanged, and the caller upholds the system call's contract.
        return unsafe { libc::syscall(SYS_getrandom, buffer, length, flags) } as isize;
    }
    // SAFETY: the caller guarantees that `buffer` is valid for `length` bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for byte in bytes {
        // The high bits of a linear congruential generator (Knuth's MMIX).
        let next = |state: u64| {
            Some(
                state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407),
            )
        };
        let state = STATE.try_update(Relaxed, Relaxed, next).unwrap_or_default();
        *byte = (state >> 56) as u8;
    }
    length.cast_signed()
}

/// See clock_gettime(3).
///
/// # Safety
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if SEEDED.load(Relaxed) && [CLOCK_REALTIME, CLOCK_MONOTONIC].contains(&clock) {
        let ms = if clock == CLOCK_MONOTONIC {
            MONOTONIC_MS.load(Relaxed).cast_signed()
        } else {
            0
        };
        let now = timespec {
            tv_sec: NOW_S + ms / 1000,
            tv_nsec: ms % 1000 * 1_000_000,
        };
        // SAFETY: the caller guarantees that `time` is valid for writes.
        unsafe { time.write(now) };
        return 0;
    }
    // SAFETY: the arguments are forwarded unchanged, and the caller upholds the system call's contract.
    let result: c_long = unsafe { libc::syscall(SYS_clock_gettime, clock, time) };
    result as c_int
}
