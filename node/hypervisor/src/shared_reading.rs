//! Lets the callers that need a reading of the whole host share one.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// A reading whose cost grows with the number of VMs, such as the chains of all disks.
///
/// By default, a caller gets only a reading that began after its call. That is as fresh as one of its
/// own, so a job may decide by it. All callers that arrive during a reading share the next one.
#[derive(Debug)]
pub struct SharedReading<T> {
    is_kept: bool,
    readings_begun: AtomicU64,
    /// With the number of readings that had begun before it. Locked while the host is read.
    latest: Mutex<Option<(u64, T)>>,
}

impl<T> Default for SharedReading<T> {
    fn default() -> Self {
        Self { is_kept: false, readings_begun: AtomicU64::new(0), latest: Mutex::new(None) }
    }
}

impl<T: Clone> SharedReading<T> {
    /// For a plan, which changes nothing: the first reading serves all later callers, too.
    #[must_use]
    pub fn kept() -> Self {
        Self { is_kept: true, ..Self::default() }
    }

    /// The result of `read`, or of the same reading by another caller.
    ///
    /// # Cancel safety
    /// Cancel safe: the next caller begins the reading again.
    pub async fn get(&self, read: impl Future<Output = T>) -> T {
        let begun_before_call = self.readings_begun.load(Ordering::SeqCst);

        let mut latest = self.latest.lock().await;
        if let Some((number, reading)) = &*latest
            && (self.is_kept || *number >= begun_before_call)
        {
            return reading.clone();
        }

        let number = self.readings_begun.fetch_add(1, Ordering::SeqCst);
        let reading = read.await;
        *latest = Some((number, reading.clone()));
        reading
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use tokio::sync::oneshot;

    use super::*;

    fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_caller_shares_only_a_reading_that_began_after_its_call() {
        let shared = SharedReading::default();
        let (finish, slow_reading) = oneshot::channel();
        let mut first = pin!(shared.get(async { slow_reading.await.expect("sent") }));
        let mut second = pin!(shared.get(ready("second")));
        let mut third = pin!(shared.get(ready("third")));
        assert!(poll(first.as_mut()).is_pending());
        assert!(poll(second.as_mut()).is_pending());
        assert!(poll(third.as_mut()).is_pending());

        finish.send("first").expect("it is awaited");

        assert_eq!(poll(first), Poll::Ready("first"));
        assert_eq!(poll(second), Poll::Ready("second"));
        assert_eq!(poll(third), Poll::Ready("second"));
        assert_eq!(poll(pin!(shared.get(ready("fourth")))), Poll::Ready("fourth"));
    }

    #[test]
    fn a_plan_keeps_its_first_complete_reading() {
        let shared = SharedReading::kept();
        assert!(poll(pin!(shared.get(std::future::pending()))).is_pending());

        assert_eq!(poll(pin!(shared.get(ready("first")))), Poll::Ready("first"));
        assert_eq!(poll(pin!(shared.get(ready("second")))), Poll::Ready("first"));
    }
}
