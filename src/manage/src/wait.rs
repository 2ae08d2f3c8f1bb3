//! How commands wait for the end of work in the fabric.

use std::time::Duration;

use clap::Args;
use outrider_client::{OUTAGE_TIMEOUT, Operator, OutageEvent};
use outrider_proto::error_code::MIXED_RELEASES;
use outrider_proto::status;
use outrider_terminal::CommandError;
use tonic::Status;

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
    /// Waits for `end` until the timeout.
    pub async fn until<T>(
        self,
        work: &AwaitedWork<'_>,
        end: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        tokio::select! {
            result = end => result,
            () = elapsed(self.timeout) => {
                work.check_contact()?;
                let AwaitedWork { name, status, .. } = work;
                Err(CommandError::unfinished(format!("{name} has not ended yet; it continues"))
                    .hint(format!("`{status}` shows its progress.")))
            }
        }
    }
}

/// Work that goes on in the fabric while a command waits for it.
#[derive(Debug)]
pub struct AwaitedWork<'a> {
    operator: &'a Operator,
    name: String,
    /// The command that shows its progress.
    status: String,
}

impl<'a> AwaitedWork<'a> {
    /// `name` fits into a sentence, as "the retrieval" does.
    pub fn new(operator: &'a Operator, name: impl Into<String>, status: impl Into<String>) -> Self {
        Self { operator, name: name.into(), status: status.into() }
    }

    /// The jobs with these ids, or all jobs.
    pub fn of_jobs(operator: &'a Operator, ids: &[String]) -> Self {
        match ids {
            [id] => Self::new(operator, format!("job {id}"), format!("outrider job show {id}")),
            _ => Self::new(operator, "the jobs", "outrider job list"),
        }
    }

    /// Asks about the work, and waits for a leader if none answers.
    pub async fn poll<T, Call: Future<Output = Result<T, Status>>>(
        &self,
        ask: impl Fn() -> Call,
    ) -> Result<T, CommandError> {
        self.poll_within(OUTAGE_TIMEOUT, ask).await
    }

    /// As [`Self::poll`], for a command that has only this much time left.
    pub async fn poll_within<T, Call: Future<Output = Result<T, Status>>>(
        &self,
        limit: Duration,
        ask: impl Fn() -> Call,
    ) -> Result<T, CommandError> {
        let answer = self.operator.outlast(limit.min(OUTAGE_TIMEOUT), ask).await;
        answer.map_err(|failure| self.explain(failure))
    }

    /// Reports the failure of a call that has followed the work.
    pub fn explain(&self, failure: Status) -> CommandError {
        // The work is under way, so the refusal of this call must not read like its own.
        if status::detail(&failure).is_some_and(|detail| detail.code == MIXED_RELEASES.code) {
            let what = format!(
                "the leading coordinator runs another release, so this command cannot wait for {}",
                self.name
            );
            let hint = format!("The work continues. Follow it with `{}`.", self.status);
            return CommandError::unfinished(what).hint(hint).with_bare_code(MIXED_RELEASES.code);
        }

        match self.check_contact() {
            Ok(()) => failure.into(),
            Err(unknown) => unknown.because(CommandError::from(failure).sentence()),
        }
    }

    /// Fails while no leader answers, because what was last seen of the work may be out of date.
    pub fn check_contact(&self) -> Result<(), CommandError> {
        if !self.operator.has_lost_leader() {
            return Ok(());
        }

        let what =
            format!("the outcome of {} is unknown: no leading coordinator answers", self.name);
        Err(CommandError::unfinished(what).hint(format!(
            "The work may still be running, or may have ended. When `outrider status` shows a \
             leader, look it up with `{}` before you repeat it.",
            self.status
        )))
    }
}

/// Tells the operator why a command waits.
pub(super) fn announce_outage(event: OutageEvent) {
    match event {
        OutageEvent::Began => eprintln!(
            "waiting: no leading coordinator answers; this command waits for one, for {} at most",
            humantime::format_duration(OUTAGE_TIMEOUT)
        ),
        OutageEvent::Ended => eprintln!("a leading coordinator answers again"),
    }
}

/// Returns after the timeout; without one, never.
pub(super) async fn elapsed(timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => tokio::time::sleep(timeout).await,
        None => std::future::pending().await,
    }
}
