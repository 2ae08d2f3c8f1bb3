//! Fetches the boot screenshot of a test restore. It stays on the host that ran the test.

use std::time::Duration;

use outrider_proto::ids::JobId;
use outrider_proto::rpc::{self, agent_down};
use tokio::sync::oneshot;

use super::Leader;

const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The first bytes of a file, its media type and its extension.
const FORMATS: [(&[u8], &str, &str); 2] =
    [(b"\x89PNG", "image/png", "png"), (b"BM", "image/bmp", "bmp")];

/// The screen of a VM at the end of its boot check.
#[derive(Debug, Clone)]
pub struct Screenshot {
    pub image: Vec<u8>,
    pub media_type: &'static str,
    pub extension: &'static str,
}

impl Leader {
    /// `None` if the test took no screenshot, a later one has replaced it, or its host does not answer.
    pub async fn screenshot(&self, job: JobId) -> Option<Screenshot> {
        let (caller, answer) = oneshot::channel();
        self.with_term(|term, cx| {
            let found = cx.state.jobs.get(job)?;
            let host = &found.test_restore()?.host;
            let (agent, number) = (term.agents.get_mut(host)?, self.next_serial());
            agent.screenshots.retain(|_, caller| !caller.is_closed());
            agent.screenshots.insert(number, caller);
            let (vm_guid, job_id) = (found.vm.guid.to_string(), job.to_string());
            let request = rpc::ScreenshotRequest { number, vm_guid, job_id };
            term.send_to_agent(host, agent_down::What::Screenshot(request));
            Some(())
        })??;
        let image = tokio::time::timeout(FETCH_TIMEOUT, answer).await.ok()?.ok()?;
        let (_, media_type, extension) =
            FORMATS.into_iter().find(|(magic, ..)| image.starts_with(magic))?;
        Some(Screenshot { image, media_type, extension })
    }
}
