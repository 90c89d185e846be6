//! Clocks and random numbers, by overriding two functions of the C library in every program that links this crate.
//!
//! `Instant`, `SystemTime`, tokio's timers and TLS read the clocks here. Hash maps, tokio's `select!`, openraft's
//! election timeouts and the `rand` crates draw from here. Other threads than a simulation's get the C library's
//! own functions.
#![allow(unsafe_code)]

use std::{
    cell::Cell,
    ffi::{CStr, c_int, c_uint, c_void},
    sync::atomic::{AtomicPtr, Ordering},
    time::Duration,
};

use nix::libc::{self, clockid_t, timespec};

/// The wall clock at the start of every simulation: 2027-01-01, in Unix seconds.
const WALL_CLOCK_START: i64 = 1_798_761_600;
/// The monotonic clock at the start, in seconds. Programs subtract durations from it.
const UPTIME_START: i64 = 1_000_000;

thread_local! {
    /// The state of the random numbers; `None` outside a simulation.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
    static ELAPSED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The error of the running host's wall clock, in seconds.
    static CLOCK_OFFSET: Cell<i64> = const { Cell::new(0) };
}

/// Gives this thread simulated clocks, and random numbers that follow from `seed`.
pub(crate) fn start(seed: u64) {
    RANDOM.set(Some(seed));
}

/// The bytes that this process has allocated with the C library's `malloc`.
pub fn heap_bytes() -> u64 {
    // SAFETY: the function has no arguments, and only reads the allocator's counters.
    let info = unsafe { libc::mallinfo2() };
    (info.uordblks + info.hblkhd) as u64
}

pub(crate) fn elapsed() -> Duration {
    ELAPSED.get()
}

pub(crate) fn advance_to(time: Duration) {
    ELAPSED.set(time.max(elapsed()));
}

pub(crate) fn set_clock_offset(seconds: i64) {
    CLOCK_OFFSET.set(seconds);
}

/// The next number of a sequence (splitmix64).
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut number = *state;
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The address of the C library's own function. It takes no lock, because allocators read the clock.
fn original(name: &CStr, cache: &AtomicPtr<c_void>) -> *mut c_void {
    if cache.load(Ordering::Relaxed).is_null() {
        // SAFETY: the name is a C string.
        cache.store(unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }, Ordering::Relaxed);
    }
    cache.load(Ordering::Relaxed)
}

/// # Safety
///
/// `buffer` must be valid for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    type Function = unsafe extern "C" fn(*mut c_void, usize, c_uint) -> isize;
    static ORIGINAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    let Some(mut state) = RANDOM.get().filter(|_| length > 0) else {
        // SAFETY: the C library has this function, with this type.
        let function =
            unsafe { std::mem::transmute::<*mut c_void, Function>(original(c"getrandom", &ORIGINAL)) };
        // SAFETY: the arguments are the caller's.
        return unsafe { function(buffer, length, flags) };
    };
    // SAFETY: the caller guarantees that the buffer is valid.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&next(&mut state).to_le_bytes()[..chunk.len()]);
    }
    RANDOM.set(Some(state));
    length.cast_signed()
}

/// # Safety
///
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    type Function = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
    static ORIGINAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    if RANDOM.get().is_none() {
        // SAFETY: the C library has this function, with this type.
        let function =
            unsafe { std::mem::transmute::<*mut c_void, Function>(original(c"clock_gettime", &ORIGINAL)) };
        // SAFETY: the arguments are the caller's.
        return unsafe { function(clock, time) };
    }
    let start = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => WALL_CLOCK_START + CLOCK_OFFSET.get(),
        _ => UPTIME_START,
    };
    let (seconds, nanoseconds) = (elapsed().as_secs().cast_signed(), elapsed().subsec_nanos());
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe { time.write(timespec { tv_sec: start + seconds, tv_nsec: nanoseconds.into() }) };
    0
}
