//! Results of the commands of an attempt.

use std::sync::Arc;

use outrider_proto::rpc;
use parking_lot::Mutex;

/// Results of the commands of an attempt. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct HookReports(Arc<Mutex<Vec<rpc::CommandReport>>>);

impl HookReports {
    /// The results in the order in which the commands ran.
    #[must_use]
    pub fn reports(&self) -> Vec<rpc::CommandReport> {
        self.0.lock().clone()
    }

    /// Whether the last command that ran was this one ("before" or "after").
    pub(crate) fn last_was(&self, when: &str) -> bool {
        let all = self.0.lock();
        all.last().is_some_and(|report| report.when == when)
    }

    pub(crate) fn add(&self, report: rpc::CommandReport) {
        self.0.lock().push(report);
    }
}
