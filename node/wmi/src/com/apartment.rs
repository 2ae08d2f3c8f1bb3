//! Threads that enter COM's multi-threaded apartment and run calls there.
//!
//! A COM call that never returns cannot be aborted from outside. After a time limit, the caller
//! gets an error that the outcome is unknown, and a new thread replaces the stuck one. If too many
//! threads are stuck, new calls are refused.
#![allow(unsafe_code)] // entering and leaving COM

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use windows::Win32::System::Com::{
    COINIT_MULTITHREADED, CoInitializeEx, CoInitializeSecurity, CoUninitialize, EOAC_NONE,
    RPC_C_AUTHN_LEVEL_PKT_PRIVACY, RPC_C_IMP_LEVEL_IMPERSONATE,
};

use super::failure::ComError;
use super::session::{CONNECT_TIMEOUT, Deadline, Session};
use super::status::{self, Operation};
use crate::WmiError;

/// Number of calls that can wait for a thread. Further callers wait until there is room.
const MAX_QUEUED_CALLS: usize = 64;
/// Maximum number of threads stuck in calls that never return.
const MAX_STUCK: usize = 8;
/// Time in which a thread must notice that its call exceeded the limit.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

type Work = Box<dyn FnOnce(&mut Sessions) + Send>;

/// A group of threads for one type of call.
pub(super) struct Apartment {
    name: &'static str,
    shared: Arc<Shared>,
    calls: mpsc::Sender<Work>,
}

struct Shared {
    queue: Mutex<mpsc::Receiver<Work>>,
    stuck: AtomicUsize,
}

impl Apartment {
    /// Starts `threads` threads.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub(super) fn start(name: &'static str, threads: usize) -> std::io::Result<Self> {
        let (calls, queue) = mpsc::channel(MAX_QUEUED_CALLS);
        let shared = Arc::new(Shared { queue: Mutex::new(queue), stuck: AtomicUsize::new(0) });
        let apartment = Self { name, shared, calls };
        for _ in 0..threads {
            apartment.add_thread()?;
        }
        Ok(apartment)
    }

    fn add_thread(&self) -> std::io::Result<()> {
        let shared = self.shared.clone();
        // The thread is not joined, because it may be stuck in a call forever. It ends when the
        // queue is closed.
        std::thread::Builder::new().name(format!("wmi-{}", self.name)).spawn(move || {
            let Ok(_com) = Com::enter() else { return };
            let mut sessions = Sessions::default();
            loop {
                // The lock is held while waiting for work. Another thread can take it once this
                // thread has work.
                let work = shared.queue.lock().blocking_recv();
                match work {
                    Some(work) => work(&mut sessions),
                    None => break,
                }
            }
        })?;
        Ok(())
    }

    /// Runs `call` on one of the threads, with its session for `namespace`, for at most `limit`.
    ///
    /// # Cancel safety
    /// Dropping the future asks the call to stop at its next time slice. Effects until then are not
    /// undone.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        what: &str,
        limit: Duration,
        reconnect: Reconnect,
        call: impl Fn(&Session, &Deadline<'_>) -> Result<T, ComError> + Send + 'static,
    ) -> Result<T, WmiError> {
        let started = Instant::now();
        let operation = |what: &str| Operation {
            namespace: namespace.to_owned(),
            what: what.to_owned(),
            waited: started.elapsed(),
        };
        if self.shared.stuck.load(Ordering::Relaxed) >= MAX_STUCK {
            let reason = "too many earlier calls have never returned; WMI on this host hangs \
                          (restart the service \"winmgmt\", then this agent)";
            return Err(status::unreachable(reason.into(), operation(what)));
        }
        let (sender, receiver) = oneshot::channel();
        let state = Arc::new(CallState::default());
        let wanted = namespace.to_owned();
        let (shared, thread_state) = (self.shared.clone(), state.clone());
        let work: Work = Box::new(move |sessions| {
            let gone = || thread_state.dropped.load(Ordering::Relaxed) || sender.is_closed();
            let deadline = Deadline { until: started + limit, cancelled: &gone };
            let done = sessions.call(&wanted, reconnect, |session| call(session, &deadline));
            if thread_state.settled.swap(true, Ordering::AcqRel) {
                shared.stuck.fetch_sub(1, Ordering::Relaxed);
            }
            // The caller may have stopped waiting.
            let _ = sender.send(done);
        });
        let _watch = DropFlag(state.clone());
        // Connecting has its own limit, which is longer than that of most calls.
        let bound = limit.max(CONNECT_TIMEOUT) + GRACE_PERIOD;
        let asked = async {
            self.calls.send(work).await.map_err(|_| None)?;
            receiver.await.map_err(|_| None::<ComError>)?.map_err(Some)
        };
        match tokio::time::timeout(bound, asked).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(Some(ComError::Com { code, message }))) => {
                Err(status::error(code, &message, operation(what)))
            }
            Ok(Err(Some(ComError::Late))) => {
                Err(status::unreachable("not finished in time".into(), operation(what)))
            }
            Ok(Err(Some(ComError::NoResult))) => {
                Err(status::unreachable("the method returned no result".into(), operation(what)))
            }
            Ok(Err(Some(ComError::Arguments(reason)))) => {
                Err(WmiError::Invalid { what: what.to_owned(), reason })
            }
            Ok(Err(Some(ComError::Cancelled) | None)) => {
                Err(status::unreachable("the agent is ending".into(), operation(what)))
            }
            Err(_) => {
                // Counted first: the thread takes itself off the count as soon as the state is settled.
                self.shared.stuck.fetch_add(1, Ordering::Relaxed);
                if state.settled.swap(true, Ordering::AcqRel) {
                    // The call ended just now, so its thread is free.
                    self.shared.stuck.fetch_sub(1, Ordering::Relaxed);
                } else {
                    tracing::warn!(%namespace, what, "a WMI call does not return; replacing its thread");
                    if let Err(e) = self.add_thread() {
                        tracing::error!(error = %e, "cannot start a thread to replace it");
                    }
                }
                Err(status::unreachable("the call does not return".into(), operation(what)))
            }
        }
    }
}

/// Whether a call may be repeated on a new connection if the old one is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reconnect {
    /// The call only reads.
    Once,
    /// The call may already have taken effect.
    Never,
}

/// The state of a call whose caller stopped waiting.
#[derive(Default)]
struct CallState {
    /// Set by what comes first: the end of the call, or the caller's limit.
    settled: AtomicBool,
    dropped: AtomicBool,
}

struct DropFlag(Arc<CallState>);

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.0.dropped.store(true, Ordering::Relaxed);
    }
}

/// The connections of one thread, by namespace.
#[derive(Default)]
pub(super) struct Sessions(HashMap<String, Session>);

impl Sessions {
    fn call<T>(
        &mut self,
        namespace: &str,
        reconnect: Reconnect,
        call: impl Fn(&Session) -> Result<T, ComError>,
    ) -> Result<T, ComError> {
        let kept = self.0.contains_key(namespace);
        match self.call_once(namespace, &call) {
            Err(ComError::Com { code, .. })
                if kept && reconnect == Reconnect::Once && status::breaks_connection(code) =>
            {
                self.call_once(namespace, &call)
            }
            done => done,
        }
    }

    fn call_once<T>(
        &mut self,
        namespace: &str,
        call: impl Fn(&Session) -> Result<T, ComError>,
    ) -> Result<T, ComError> {
        if !self.0.contains_key(namespace) {
            self.0.insert(namespace.to_owned(), Session::open(namespace)?);
        }
        let Some(session) = self.0.get(namespace) else { return Err(ComError::Cancelled) };
        let done = call(session);
        if let Err(ComError::Com { code, .. }) = &done
            && status::breaks_connection(*code)
        {
            self.0.remove(namespace);
        }
        done
    }
}

/// Marks that the current thread has entered the multi-threaded apartment. Dropping it leaves the
/// apartment.
pub(super) struct Com(());

impl Com {
    /// Enters the apartment. The first call also sets the security of the process.
    pub(super) fn enter() -> windows::core::Result<Self> {
        static SECURITY: OnceLock<()> = OnceLock::new();
        // SAFETY: balanced by CoUninitialize in drop, on this thread (`Com` is not sent: it lives on its stack).
        unsafe { CoInitializeEx(None, COINIT_MULTITHREADED).ok()? };
        SECURITY.get_or_init(|| {
            // SAFETY: no pointer is passed.
            let set = unsafe {
                CoInitializeSecurity(
                    None,
                    -1,
                    None,
                    None,
                    RPC_C_AUTHN_LEVEL_PKT_PRIVACY,
                    RPC_C_IMP_LEVEL_IMPERSONATE,
                    None,
                    EOAC_NONE,
                    None,
                )
            };
            if let Err(e) = set {
                tracing::warn!(error = %e, "cannot set the COM security of the process; each proxy gets its own");
            }
        });
        Ok(Self(()))
    }
}

impl Drop for Com {
    fn drop(&mut self) {
        // SAFETY: balances CoInitializeEx; all COM objects of this thread were dropped before.
        unsafe { CoUninitialize() };
    }
}
