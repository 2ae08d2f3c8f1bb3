//! Gives each concurrent read of a file a handle of its own.
//!
//! Windows runs the requests of a synchronous handle one after the other. Readers that shared one
//! handle would therefore wait out each other's latency.

use std::io;

use parking_lot::{Condvar, Mutex};

use super::HostFile;

/// Twice the readers of a backup, so that a read of metadata need not wait for them.
const MAX_HANDLES: usize = 16;

/// A handle that serves one request at a time.
pub(crate) trait SerialHandle: HostFile + Sized {
    /// Opens another handle of the same file. It fails rather than open a file that has taken the name.
    fn reopen(&self) -> io::Result<Self>;
}

/// An open file. It opens a further handle when its last free one is taken, so that the next reader
/// finds one.
pub(crate) struct HandlePool<H> {
    handles: Mutex<Handles<H>>,
    returned: Condvar,
}

struct Handles<H> {
    free: Vec<H>,
    /// How many more may be opened.
    allowance: usize,
}

impl<H: SerialHandle> HandlePool<H> {
    pub(crate) fn new(first: H) -> Self {
        let handles = Handles { free: vec![first], allowance: MAX_HANDLES - 1 };
        Self { handles: Mutex::new(handles), returned: Condvar::new() }
    }

    fn with_handle<T>(&self, request: impl FnOnce(&H) -> T) -> T {
        let handle = self.take();
        let result = request(&handle);
        self.give(handle);
        result
    }

    fn take(&self) -> H {
        let mut handles = self.handles.lock();
        let handle = loop {
            match handles.free.pop() {
                Some(handle) => break handle,
                None => self.returned.wait(&mut handles),
            }
        };

        if handles.free.is_empty() && handles.allowance > 0 {
            handles.allowance -= 1;
            drop(handles);
            self.add_spare(&handle);
        }
        handle
    }

    /// A failure costs only speed, since the readers can share the handles that are open.
    fn add_spare(&self, handle: &H) {
        match handle.reopen() {
            Ok(spare) => self.give(spare),
            Err(error) => {
                tracing::debug!(%error, "a file gets no further handles");
                self.handles.lock().allowance = 0;
            }
        }
    }

    fn give(&self, handle: H) {
        self.handles.lock().free.push(handle);
        self.returned.notify_one();
    }
}

impl<H: SerialHandle> HostFile for HandlePool<H> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.with_handle(|handle| handle.read_at(buf, offset))
    }

    fn len(&self) -> io::Result<u64> {
        self.with_handle(H::len)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Barrier};

    use super::*;

    /// A file whose reads end only when a given number of them are in progress.
    struct SharedFile {
        meeting: Barrier,
        can_reopen: bool,
        open_handles: AtomicUsize,
    }

    struct Handle {
        file: Arc<SharedFile>,
        request: Mutex<()>,
    }

    impl Handle {
        fn open(file: &Arc<SharedFile>) -> Self {
            file.open_handles.fetch_add(1, Ordering::SeqCst);
            Self { file: Arc::clone(file), request: Mutex::new(()) }
        }
    }

    impl HostFile for Handle {
        fn read_at(&self, buf: &mut [u8], _offset: u64) -> io::Result<usize> {
            let _only_request = self.request.try_lock().expect("one request at a time");
            self.file.meeting.wait();
            Ok(buf.len())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(1)
        }
    }

    impl SerialHandle for Handle {
        fn reopen(&self) -> io::Result<Self> {
            if !self.file.can_reopen {
                return Err(io::ErrorKind::ResourceBusy.into());
            }
            Ok(Self::open(&self.file))
        }
    }

    /// Returns the number of handles that the readers have opened.
    fn read_concurrently(readers: usize, meeting_size: usize, can_reopen: bool) -> usize {
        let meeting = Barrier::new(meeting_size);
        let file = Arc::new(SharedFile { meeting, can_reopen, open_handles: AtomicUsize::new(0) });
        let pool = HandlePool::new(Handle::open(&file));

        std::thread::scope(|scope| {
            for _ in 0..readers {
                scope.spawn(|| assert_eq!(pool.read_at(&mut [0], 0).expect("a read"), 1));
            }
        });
        file.open_handles.load(Ordering::SeqCst)
    }

    #[test]
    fn eight_readers_read_at_the_same_time() {
        assert_eq!(read_concurrently(8, 8, true), 9, "one for each, and a spare");
    }

    #[test]
    fn readers_share_handles_beyond_the_limit_and_if_no_more_can_be_opened() {
        assert_eq!(read_concurrently(2 * MAX_HANDLES, MAX_HANDLES, true), MAX_HANDLES);
        assert_eq!(read_concurrently(8, 1, false), 1);
    }
}
