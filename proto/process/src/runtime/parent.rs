//! Ends the process together with its parent.
//!
//! The parent holds the write end of this process's standard input. However the parent ends, even
//! by SIGKILL, the system closes that end, and this process reads the end of the file. No process
//! ids are compared, so none can be confused.

use std::io::Read;
use std::process;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// Longest wait for an orderly exit. The parent that could observe it is gone.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Cancels `token` when standard input closes. Ends the process if it is still running after
/// ten seconds.
pub fn exit_with_parent(token: CancellationToken) {
    // Uses a separate thread: tokio's stdin would delay the end of the runtime.
    let watch = move || {
        let mut bytes = [0; 64];
        while std::io::stdin().read(&mut bytes).is_ok_and(|n| n > 0) {}
        tracing::info!("the parent has exited; stopping");
        token.cancel();
        std::thread::sleep(EXIT_TIMEOUT);
        process::exit(1);
    };
    if let Err(error) = std::thread::Builder::new().name("parent-watch".into()).spawn(watch) {
        tracing::warn!(%error, "cannot watch the parent; this process may outlive it");
    }
}
