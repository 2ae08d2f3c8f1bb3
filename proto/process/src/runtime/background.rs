//! Threads of low priority, for computing that should yield to the other work of a machine.

use std::sync::OnceLock;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use super::blocking::{Output, Task, Work};

/// Like [`tokio::task::spawn_blocking`], at a lower priority. The threads are separate, because a
/// thread cannot raise its priority again, and the processes that it starts inherit it.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    Task::new(start, work)
}

fn start(work: Work) -> JoinHandle<Output> {
    static THREADS: OnceLock<Option<Runtime>> = OnceLock::new();
    let build = || {
        Builder::new_current_thread().thread_name("background").on_thread_start(lower).build().ok()
    };
    match THREADS.get_or_init(build) {
        Some(threads) => threads.spawn_blocking(work),
        None => tokio::task::spawn_blocking(work),
    }
}

/// Lowers the priority of this thread. If that is refused, it works at the usual one.
#[cfg_attr(windows, expect(unsafe_code, reason = "calls of the Windows API"))]
fn lower() {
    // On Linux this concerns one thread, which then gets a third of another one's share.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::nice(5);
    #[cfg(windows)]
    {
        use windows_sys::Win32::System::Threading::{
            GetCurrentThread, SetThreadPriority, THREAD_PRIORITY_BELOW_NORMAL,
        };
        // SAFETY: the handle of the current thread is always valid, and need not be closed.
        unsafe { SetThreadPriority(GetCurrentThread(), THREAD_PRIORITY_BELOW_NORMAL) };
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[tokio::test]
    async fn only_the_background_threads_give_way() {
        let niceness = || rustix::process::getpriority_process(None).expect("a priority");
        let before = niceness();
        assert_eq!(super::spawn(niceness).await.expect("ran"), (before + 5).min(19));
        assert_eq!(tokio::task::spawn_blocking(niceness).await.expect("ran"), before);
    }
}
