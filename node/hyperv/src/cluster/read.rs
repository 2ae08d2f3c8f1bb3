//! Repeats failed reads of the cluster. Around a failover its provider refuses valid queries with
//! all kinds of codes, so no code counts as final.

use std::time::Duration;

use outrider_hypervisor::HypervisorError;
use outrider_process::runtime::backoff::Backoff;
use outrider_wmi::{NS_CIM, NS_CLUSTER, Object, WmiError};
use tokio::time::Instant;

use super::Cluster;
use crate::error::wmi_error;

const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

impl Cluster {
    /// Finds nothing on a stand-alone host.
    pub(crate) async fn query(
        &self,
        doing: &str,
        wql: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        self.retrying(|| async {
            match self.provider.wmi.query(NS_CLUSTER, wql).await {
                Err(error) if self.is_stand_alone(&error).await => Ok(Vec::new()),
                answer => answer.map_err(wmi_error(doing)),
            }
        })
        .await
    }

    /// For reads that the caller can do without, or repeats itself.
    pub(crate) fn without_retries(&self) -> Self {
        Self { retries: false, ..self.clone() }
    }

    pub(super) async fn retrying<T, Fut>(
        &self,
        read: impl Fn() -> Fut,
    ) -> Result<T, HypervisorError>
    where
        Fut: Future<Output = Result<T, HypervisorError>>,
    {
        let until = Instant::now() + RETRY_TIMEOUT.min(self.provider.times.busy_patience);
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, Backoff::any_seed());
        loop {
            let error = match Box::pin(read()).await {
                Err(error) if self.retries && Instant::now() < until => error,
                answer => return answer,
            };
            // Callers handle an outage of WMI as a whole.
            if self.service().await.is_err_and(|error| error.is_transient()) {
                return Err(error);
            }
            tracing::info!(%error, "cannot read the cluster; will retry");
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Whether the provider fails because this host is in no cluster. With the feature installed,
    /// the service is disabled until the host joins one. A service that is only stopped proves nothing.
    pub(crate) async fn is_stand_alone(&self, error: &WmiError) -> bool {
        let is_disabled = |service: &Object| {
            service.str("StartMode") == Some("Disabled") && service.str("State") == Some("Stopped")
        };
        matches!(error, WmiError::NoNamespace { .. })
            || self.service().await.is_ok_and(|found| found.iter().any(is_disabled))
    }

    async fn service(&self) -> Result<Vec<Object>, WmiError> {
        self.provider.wmi.query(NS_CIM, "SELECT * FROM Win32_Service WHERE Name='ClusSvc'").await
    }
}
