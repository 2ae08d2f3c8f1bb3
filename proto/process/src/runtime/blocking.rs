//! Runs work that blocks: on other threads, or as tasks of a simulation, whose order of events must
//! follow from its seed.

use std::any::Any;
use std::cell::Cell;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle};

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

/// Replaces [`tokio::task::spawn_blocking`].
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    Task::new(start, work)
}

/// Waits for [`spawn`], and passes a panic on.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    joined(spawn(work).await).await
}

/// The result of a task that is cancelled only when the runtime shuts down, and its caller with it.
pub async fn joined<T>(result: Result<T, JoinError>) -> T {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => std::future::pending().await,
    }
}

fn start(work: Work) -> JoinHandle<Output> {
    if is_single_threaded() {
        tokio::spawn(async { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

pub(super) type Output = Box<dyn Any + Send>;
pub(super) type Work = Box<dyn FnOnce() -> Output + Send>;

/// The result of work that has started, and that goes on if this is dropped. Tokio sees neither
/// its type nor that of the work, so its task is compiled once instead of hundreds of times.
#[derive(Debug)]
pub struct Task<T>(JoinHandle<Output>, PhantomData<fn() -> T>);

impl<T: Send + 'static> Task<T> {
    pub(super) fn new(
        start: fn(Work) -> JoinHandle<Output>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Self {
        Self(start(Box::new(|| Box::new(work()))), PhantomData)
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = Pin::new(&mut self.0).poll(context);
        polled.map_ok(|output| *output.downcast().expect("the type that the work returns"))
    }
}
