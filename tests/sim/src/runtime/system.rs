//! Replaces the C library's clocks, waits and random numbers in the process of a simulation.
//!
//! The linker prefers these definitions to those of the library. Outside of a simulation they make the
//! system call. So the product needs no seam for timers, hash maps, `select!`, ids or keys.

#![expect(unsafe_code, reason = "defines and calls functions of the C library")]

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64};

use libc::{c_int, c_long, c_uint, c_void};

/// A run that takes longer is killed, real seconds.
const TIME_LIMIT: c_uint = 900;
/// The system's date when a run begins: 2030-01-01, Unix seconds.
pub(super) const FIRST_DATE: u64 = 1_893_456_000;
/// The monotonic time when a run begins, seconds. Code may subtract from it.
const FIRST_UPTIME: u64 = 1 << 30;
/// If no timer expires so soon, no message and no call of a hypervisor is under way, milliseconds.
const MIN_IDLE_MS: u64 = 16;

pub(super) static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
static ELAPSED_MS: AtomicU64 = AtomicU64::new(0);
/// The next wait of an idle fabric lasts at least so long.
pub(super) static OVERSLEEP_MS: AtomicU64 = AtomicU64::new(0);
static RANDOM_STATE: AtomicU64 = AtomicU64::new(0);

/// Calls `child` in a copy of this process, and returns its wait status.
pub(super) fn in_child(seed: u64, child: impl FnOnce()) -> c_int {
    // Looked up now, because the child may inherit a lock of the dynamic linker.
    library_syscall();
    // SAFETY: the child uses only this thread and the allocator, which the library prepares for a fork.
    let pid = unsafe { libc::fork() };
    assert!(pid >= 0, "cannot fork: {}", std::io::Error::last_os_error());
    if pid == 0 {
        // SAFETY: it has no preconditions.
        unsafe { libc::alarm(TIME_LIMIT) };
        RANDOM_STATE.store(seed, Relaxed);
        IS_SIMULATED.store(true, Relaxed);
        child();
        exit(false);
    }
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    while unsafe { libc::waitpid(pid, &raw mut status, 0) } < 0
        && std::io::Error::last_os_error().kind() == std::io::ErrorKind::Interrupted
    {}
    status
}

/// Ends the child without the parent's exit handlers.
pub(super) fn exit(is_success: bool) -> ! {
    // SAFETY: it has no preconditions.
    unsafe { libc::_exit(c_int::from(!is_success)) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if !IS_SIMULATED.load(Relaxed) {
        // SAFETY: these are the caller's arguments.
        return unsafe { library_syscall()(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    let first = if clock == libc::CLOCK_REALTIME { FIRST_DATE } else { FIRST_UPTIME };
    let elapsed = ELAPSED_MS.load(Relaxed);
    let (seconds, nanoseconds) = (first + elapsed / 1000, elapsed % 1000 * 1_000_000);
    // SAFETY: the caller passes a pointer to a `timespec`.
    unsafe { time.write(libc::timespec { tv_sec: seconds as _, tv_nsec: nanoseconds as _ }) };
    0
}

/// tokio calls this when no task can run. The wait for its next timer passes at once.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    poll: c_int,
    events: *mut libc::epoll_event,
    capacity: c_int,
    timeout_ms: c_int,
) -> c_int {
    let is_simulated = IS_SIMULATED.load(Relaxed);
    let real_timeout = if is_simulated { 0 } else { timeout_ms };
    // SAFETY: these are the caller's arguments, and the signal mask is optional.
    let ready =
        unsafe { libc::epoll_pwait(poll, events, capacity, real_timeout, std::ptr::null()) };
    if is_simulated && ready == 0 {
        let mut wait_ms = u64::try_from(timeout_ms).expect("all tasks wait for ever");
        if wait_ms >= MIN_IDLE_MS {
            wait_ms = wait_ms.max(OVERSLEEP_MS.swap(0, Relaxed));
        }
        ELAPSED_MS.fetch_add(wait_ms, Relaxed);
    }
    ready
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    if !IS_SIMULATED.load(Relaxed) || len == 0 {
        // SAFETY: these are the caller's arguments.
        return unsafe { library_syscall()(libc::SYS_getrandom, buffer, len, flags) } as isize;
    }
    // SAFETY: the caller passes a buffer of this length, which is initialised first.
    let buffer = unsafe {
        buffer.cast::<u8>().write_bytes(0, len);
        std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len)
    };
    for part in buffer.chunks_mut(8) {
        part.copy_from_slice(&next_random().to_le_bytes()[..part.len()]);
    }
    len as isize
}

/// ring gets its random numbers this way. Linux passes variadic integers like fixed ones.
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
    // SAFETY: these are the caller's arguments. The kernel ignores those that it has not passed.
    unsafe {
        if number == libc::SYS_getrandom {
            return getrandom(a as *mut c_void, b, c as c_uint) as c_long;
        }
        library_syscall()(number, a, b, c, d, e, f)
    }
}

type Syscall = unsafe extern "C" fn(c_long, ...) -> c_long;

pub(super) fn library_syscall() -> Syscall {
    // Not a `OnceLock`, which waits by a system call.
    static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    if ADDRESS.load(Relaxed).is_null() {
        // SAFETY: the name ends with a zero.
        ADDRESS.store(unsafe { libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()) }, Relaxed);
    }
    // SAFETY: the library's function has this type, and a null pointer is `None`.
    let found =
        unsafe { std::mem::transmute::<*mut c_void, Option<Syscall>>(ADDRESS.load(Relaxed)) };
    found.expect("the C library is linked dynamically")
}

/// SplitMix64.
fn next_random() -> u64 {
    let mut n = RANDOM_STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed);
    n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}
