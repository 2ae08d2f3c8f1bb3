//! Runs a simulation on one thread, in virtual time, with all randomness drawn from its seed.
//!
//! Each run is a child process, because tokio mixes a global counter into its random choices.
//! `OUTRIDER_SIM_LOG=outrider=debug` prints the product's log.

mod file_system;
mod system;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Stack of the simulation's thread, bytes. Futures are large without optimisation.
const STACK_BYTES: usize = 32 << 20;
/// File in which the child leaves its result.
const RESULT_FILE: &str = "result";

/// A path of [`folder`] that is the same in every run, for files whose paths the product stores.
pub(crate) const FOLDER_ALIAS: &str = "/proc/self/cwd";

static FOLDER: OnceLock<PathBuf> = OnceLock::new();

/// A run that gave no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Aborted {
    /// A task panicked, or all of them waited for ever.
    #[error("{0}")]
    Panic(String),
    /// The process was killed, for example because it did not end.
    #[error("the simulation crashed or did not end (wait status {0})")]
    Killed(i32),
}

/// Runs a simulation. It may use [`tokio::task::spawn_local`], but no other threads. The calling
/// process must not have built a tokio runtime.
///
/// # Errors
/// [`Aborted`].
pub fn run<T: Serialize + DeserializeOwned, F: Future<Output = T>>(
    seed: u64,
    simulation: impl FnOnce() -> F + Send,
) -> Result<T, Aborted> {
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let folder = folder.expect("a temporary folder");
    let child = || {
        FOLDER.get_or_init(|| folder.path().to_owned());
        std::panic::set_hook(Box::new(|panic| end::<()>(&Err(panic.to_string()))));
        std::env::set_current_dir(&folder).expect("the folder exists");
        end(&Ok(block_on(simulation)));
    };
    // A new thread has not drawn the keys of its hash maps yet.
    let status = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread = thread.spawn_scoped(scope, || system::in_child(seed, child));
        thread.expect("a thread").join().expect("only the child can panic")
    });
    let bytes = std::fs::read(folder.path().join(RESULT_FILE));
    let bytes = bytes.map_err(|_| Aborted::Killed(status))?;
    let result: Result<T, String> = postcard::from_bytes(&bytes).expect("the child wrote it");
    result.map_err(Aborted::Panic)
}

/// A folder of the current run, in memory if the system has such a file system.
#[must_use]
pub fn folder() -> &'static Path {
    FOLDER.get().expect("called within a simulation")
}

/// Sleeps, and lets all other tasks oversleep as long as soon as they are idle. So each periodic task
/// runs once, however short its interval is.
pub(crate) async fn oversleep(time: Duration) {
    system::OVERSLEEP_MS.store(u64::try_from(time.as_millis()).unwrap_or(u64::MAX), Relaxed);
    tokio::time::sleep(time).await;
    system::OVERSLEEP_MS.store(0, Relaxed);
}

fn block_on<F: Future>(simulation: impl FnOnce() -> F) -> F::Output {
    // Also without a log, so that asking for one does not change which random numbers a run draws.
    let filter = std::env::var("OUTRIDER_SIM_LOG").unwrap_or_else(|_| "outrider=off".to_owned());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
    log.with_writer(std::io::stderr).init();
    outrider_process::runtime::blocking::stay_on_this_thread();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_start(|| panic!("simulated code has called spawn_blocking"))
        .build();
    let parts = (runtime.expect("a runtime"), tokio::task::LocalSet::new());
    // The process ends without stopping its tasks.
    let (runtime, tasks) = &*std::mem::ManuallyDrop::new(parts);
    tasks.block_on(runtime, async { simulation().await })
}

fn end<T: Serialize>(result: &Result<T, String>) -> ! {
    let bytes = postcard::to_vec(result).expect("the result can be encoded");
    system::exit(std::fs::write(folder().join(RESULT_FILE), bytes).is_ok())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use outrider_process::identity::sign::SigningKey;
    use outrider_proto::ids::JobId;

    use super::*;

    async fn observations() -> String {
        let began = std::time::Instant::now();
        tokio::time::sleep(Duration::from_secs(86_400)).await;
        let mut branches = Vec::new();
        for _ in 0..32 {
            branches.push(tokio::select! { () = async {} => 0, () = async {} => 1 });
        }
        let order: HashSet<u8> = (0..32).collect();
        let key = SigningKey::from_pkcs8(SigningKey::generate_pkcs8().expose());
        let (id, number) = (JobId::random(), rand::random::<u64>());
        let (slept, now) = (began.elapsed().as_secs(), std::time::SystemTime::now());
        format!("{slept} {now:?} {branches:?} {order:?} {key:?} {id} {number}")
    }

    #[test]
    fn time_and_all_randomness_follow_from_the_seed() {
        let first = run(1, observations).expect("it ends");
        assert!(first.starts_with("86400 "), "{first}");
        assert_eq!(run(1, observations), Ok(first.clone()));
        assert_ne!(run(2, observations), Ok(first));
    }

    async fn ticks_in_an_overslept_second() -> usize {
        let ticks = std::rc::Rc::new(std::cell::Cell::new(0));
        let counter = std::rc::Rc::clone(&ticks);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(100)).await;
                counter.set(counter.get() + 1);
            }
        });

        oversleep(Duration::from_secs(1)).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
        ticks.get()
    }

    #[test]
    fn a_periodic_task_that_oversleeps_runs_once() {
        assert_eq!(run(1, ticks_in_an_overslept_second), Ok(1));
    }

    #[test]
    fn a_panic_in_any_task_and_a_deadlock_end_the_run() {
        let panicked = run(1, || async { drop(tokio::spawn(async { panic!("broken") }).await) });
        assert!(panicked.is_err_and(|why| why.to_string().contains("broken")));
        let stuck = run(1, std::future::pending::<()>);
        assert!(stuck.is_err_and(|why| why.to_string().contains("for ever")));
    }
}
