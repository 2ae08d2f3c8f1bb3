//! Runs work that blocks: on other threads, or as tasks of a simulation, whose order of events must
//! follow from its seed.

use std::cell::Cell;

use tokio::task::JoinHandle;

thread_local! {
    static IS_SINGLE_THREADED: Cell<bool> = const { Cell::new(false) };
}

/// Coordinators and storage nodes that run on this thread start no other threads from now on.
pub fn stay_on_this_thread() {
    IS_SINGLE_THREADED.set(true);
}

/// Whether [`stay_on_this_thread`] was called.
pub fn is_single_threaded() -> bool {
    IS_SINGLE_THREADED.get()
}

/// Replaces [`tokio::task::spawn_blocking`] in code that the simulator runs.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    // Boxed, so that tokio's task is compiled once for each type of result.
    start(Box::new(work))
}

fn start<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    if is_single_threaded() {
        tokio::spawn(async { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}
