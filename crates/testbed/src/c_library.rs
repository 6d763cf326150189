//! Replaces functions of the C library on the thread of a run. Other threads get the originals.
//!
//! Libraries do not know the platform. The standard library seeds its hash maps with `getrandom`,
//! tokio seeds `select!` from a hash map, `ring` makes keys with `syscall`, and `h2` expires
//! streams by the system's clock. Each of them would make a run unrepeatable. Syncs would only make
//! it slow.

use std::{
    cell::Cell,
    ptr::null_mut,
    slice,
    sync::atomic::{AtomicPtr, Ordering::Relaxed},
    time::Duration,
};

use libc::{c_int, c_long, c_uint, c_void, clockid_t, timespec};

use crate::world::{START, STATE, random};

/// The C library's own function. A `OnceLock` cannot hold it, because a lock calls `syscall`.
macro_rules! original {
    ($name:literal as $type:ty) => {{
        static FOUND: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
        if FOUND.load(Relaxed).is_null() {
            FOUND.store(libc::dlsym(libc::RTLD_NEXT, $name.as_ptr()), Relaxed);
        }
        std::mem::transmute::<*mut c_void, $type>(FOUND.load(Relaxed))
    }};
}

/// The original is variadic. On the supported processors, it reads its arguments in the same way.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    match (number, STATE.get()) {
        (libc::SYS_fsync | libc::SYS_fdatasync, Some(_)) => 0,
        (libc::SYS_getrandom, Some(_)) if b > 0 => {
            // SAFETY: the caller passes a buffer and its length. The first call initialises it.
            let buffer = unsafe {
                (a as *mut u8).write_bytes(0, b);
                slice::from_raw_parts_mut(a as *mut u8, b)
            };
            random(|draw| draw.fill(buffer));
            b as c_long
        }
        // SAFETY: the arguments are those of the caller.
        _ => unsafe {
            original!(c"syscall" as unsafe extern "C" fn(c_long, ...) -> c_long)(
                number, a, b, c, d, e, f,
            )
        },
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    // SAFETY: the arguments are those of the caller.
    unsafe {
        syscall(libc::SYS_getrandom, buffer as usize, length, flags as usize, 0, 0, 0) as isize
    }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    // SAFETY: the call takes no pointer.
    unsafe { syscall(libc::SYS_fsync, file as usize, 0, 0, 0, 0, 0) as c_int }
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    // SAFETY: the call takes no pointer.
    unsafe { syscall(libc::SYS_fdatasync, file as usize, 0, 0, 0, 0, 0) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // The origin stays real, because `tempfile` makes its names unique with this clock.
    thread_local!(static ORIGIN: Cell<Option<Duration>> = const { Cell::new(None) });
    let now = match (clock, STATE.get(), ORIGIN.get()) {
        (libc::CLOCK_REALTIME, Some(state), _) => START + state.elapsed,
        (libc::CLOCK_MONOTONIC, Some(state), Some(origin)) => origin + state.elapsed,
        // SAFETY: the arguments are those of the caller, and a successful call fills `time`.
        (_, state, _) => unsafe {
            type Original = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
            let result = original!(c"clock_gettime" as Original)(clock, time);
            if result == 0 && clock == libc::CLOCK_MONOTONIC && state.is_some() {
                ORIGIN.set(Some(Duration::new((*time).tv_sec as u64, (*time).tv_nsec as u32)));
            }
            return result;
        },
    };
    let (tv_sec, tv_nsec) = (now.as_secs().cast_signed(), now.subsec_nanos().into());
    // SAFETY: the caller passes a place for the result.
    unsafe { time.write(timespec { tv_sec, tv_nsec }) };
    0
}
