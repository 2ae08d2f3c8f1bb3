//! Reads back that a change happened. A provider's report of success is not enough: no source shows
//! what real hosts do with every request, and a silently ignored one could leave a restored VM with the
//! disks of its original.

use std::time::Duration;

use outrider_hypervisor::HypervisorError;
use outrider_wmi::Object;
use tokio::time::Instant;

use super::Provider;
use super::job::poll_interval;
use crate::error::unexpected;

/// How long reads may lag behind a change.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(30);

/// A change that the provider reports as done.
#[must_use = "every change is read back"]
pub(crate) struct Unconfirmed {
    /// Out parameters.
    pub(crate) out: Object,
    /// Objects that its job created or changed.
    pub(crate) affected: Vec<Object>,
    pub(super) doing: String,
    pub(super) timeout: Duration,
}

impl Provider {
    pub(crate) fn unconfirmed(&self, doing: &str, out: Object) -> Unconfirmed {
        Unconfirmed {
            out,
            affected: Vec::new(),
            doing: doing.to_owned(),
            timeout: READ_BACK_TIMEOUT.min(self.times.busy_patience),
        }
    }

    /// Confirms that the object of Hyper-V at `path` no longer exists.
    pub(crate) async fn confirm_removed(
        &self,
        change: &Unconfirmed,
        path: &str,
    ) -> Result<(), HypervisorError> {
        change
            .confirm("it is still there", || async {
                Ok(self.get(&change.doing, path).await?.is_none())
            })
            .await
    }
}

impl Unconfirmed {
    /// Polls until `read` finds the result. `otherwise` says what it means if it never does.
    pub(crate) async fn read_back<T, Fut>(
        &self,
        otherwise: &str,
        read: impl Fn() -> Fut,
    ) -> Result<T, HypervisorError>
    where
        Fut: Future<Output = Result<Option<T>, HypervisorError>>,
    {
        poll(self.timeout, read)
            .await?
            .ok_or_else(|| unexpected(&self.doing, format!("it reports success, but {otherwise}")))
    }

    /// Like [`Self::read_back`], for a condition.
    pub(crate) async fn confirm<Fut>(
        &self,
        otherwise: &str,
        holds: impl Fn() -> Fut,
    ) -> Result<(), HypervisorError>
    where
        Fut: Future<Output = Result<bool, HypervisorError>>,
    {
        self.read_back(otherwise, || {
            futures::TryFutureExt::map_ok(holds(), |holds| holds.then_some(()))
        })
        .await
    }

    /// The path of the object of this class that the call created, if the provider names it.
    pub(crate) fn created(&self, class: &str, parameter: &str) -> Option<&str> {
        let affected = self.affected.iter().find(|o| o.class.eq_ignore_ascii_case(class));
        self.out
            .str(parameter)
            .filter(|path| !path.is_empty())
            .or(affected.map(|o| o.path.as_str()))
    }
}

/// Calls `read` until it returns a value; `None` after `timeout`.
pub(crate) async fn poll<T, E, Fut>(
    timeout: Duration,
    read: impl Fn() -> Fut,
) -> Result<Option<T>, E>
where
    Fut: Future<Output = Result<Option<T>, E>>,
{
    let began = Instant::now();
    let until = began + timeout;
    loop {
        if let Some(found) = read().await? {
            return Ok(Some(found));
        }
        if Instant::now() >= until {
            return Ok(None);
        }
        tokio::time::sleep_until(until.min(Instant::now() + poll_interval(began))).await;
    }
}
