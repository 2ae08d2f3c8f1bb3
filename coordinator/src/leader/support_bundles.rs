//! Fetches the support bundle of a host.

use std::time::Duration;

use outrider_process::support::COMMAND_TIMEOUT;
use outrider_proto::rpc::{self, agent_down};
use tokio::sync::oneshot;

use super::Leader;

/// Leaves the host time to report that its command has hung.
const FETCH_TIMEOUT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(10));

impl Leader {
    /// The zip file that the host's agent makes.
    ///
    /// # Errors
    /// Why there is none, as a clause.
    pub async fn support_bundle(&self, host: &str) -> Result<Vec<u8>, String> {
        let (caller, answer) = oneshot::channel();
        // Without a connection, `caller` is dropped.
        self.with_term(|term, _| {
            let Some(agent) = term.agents.get_mut(host) else { return };
            let number = self.next_serial();
            agent.support_bundles.retain(|_, caller| !caller.is_closed());
            agent.support_bundles.insert(number, caller);

            let request = rpc::SupportBundleRequest { number };
            term.send_to_agent(host, agent_down::What::SupportBundle(request));
        });

        match tokio::time::timeout(FETCH_TIMEOUT, answer).await {
            Ok(Ok(bundle)) if bundle.error.is_empty() => Ok(bundle.archive),
            Ok(Ok(bundle)) => Err(bundle.error),
            Ok(Err(_)) => Err("its agent is not connected".to_owned()),
            Err(_) => Err("its agent does not answer".to_owned()),
        }
    }
}
