//! Turns the failures of WMI and of Hyper-V's methods into errors for jobs.

use outrider_hypervisor::{BackendError, HypervisorError, RetryHint};
use outrider_wmi::WmiError;

use crate::codes::{self, Next};

/// The WMI provider did not answer.
#[derive(Debug, thiserror::Error)]
#[error("could not {doing}: {source}")]
pub(crate) struct ProviderError {
    pub(crate) doing: String,
    pub(crate) source: WmiError,
}

impl BackendError for ProviderError {
    fn retry(&self) -> RetryHint {
        if self.source.is_transient() { RetryHint::Inspect } else { RetryHint::Never }
    }
}

/// A method refused, or its job failed. The table of codes decides whether it is retried.
pub(crate) struct Refusal {
    pub(crate) doing: String,
    pub(crate) code: u32,
    pub(crate) reason: String,
    pub(crate) remedy: &'static str,
}

impl From<Refusal> for HypervisorError {
    fn from(Refusal { doing, code, reason, remedy }: Refusal) -> Self {
        let next = codes::of(code, &reason).map(|known| known.next);
        let retry = next.map_or(RetryHint::Never, Next::retry);
        let guest_failure = next == Some(Next::OtherWay);
        Self::Refused { doing, code, reason, remedy, retry, guest_failure }
    }
}

/// The meaning of a code of a Hyper-V method or job, and what the operator can do. `text` is the
/// job's own message.
#[must_use]
pub(crate) fn meaning(code: u32, text: &str) -> (&'static str, &'static str) {
    codes::of(code, text)
        .map_or(("unknown reason", "look at the host's Hyper-V-VMMS event log"), |known| {
            (known.meaning, known.remedy)
        })
}
