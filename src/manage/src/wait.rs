//! The options of commands that start work in the fabric, and can wait for its end.

use std::time::Duration;

use clap::Args;
use outrider_terminal::CommandError;

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct WaitArgs {
    /// Wait for the end, and exit with 1 if it failed
    #[arg(long)]
    pub wait: bool,
    /// Wait no longer than this: the work continues, and the exit code is 4
    #[arg(long, value_parser = outrider_terminal::duration, value_name = "TIME", requires = "wait")]
    pub timeout: Option<Duration>,
}

impl WaitArgs {
    /// Waits for `end` until the timeout. `status` is the command that shows the progress of `work`.
    pub async fn until<T>(
        self,
        work: &str,
        status: &str,
        end: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        tokio::select! {
            result = end => result,
            () = elapsed(self.timeout) => {
                Err(CommandError::unfinished(format!("{work} has not ended yet; it continues"))
                    .hint(format!("`{status}` shows its progress.")))
            }
        }
    }
}

/// Returns after the timeout; without one, never.
pub(super) async fn elapsed(timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => tokio::time::sleep(timeout).await,
        None => std::future::pending().await,
    }
}
