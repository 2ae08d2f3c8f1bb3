//! The reports on past months. They outlast the jobs and recovery points that they describe.

use serde::{Deserialize, Serialize};

use crate::{Outcome, State};

const MAX_REPORTS: usize = 120;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthlyReport {
    pub created_ms: u64,
    /// The report as the HTTP API returns it: JSON, compressed with zstd, in Base64.
    pub content: std::sync::Arc<str>,
}

impl State {
    pub(crate) fn save_report(&mut self, month: u32, report: MonthlyReport) -> Outcome {
        self.reports.insert(month, report);
        if self.reports.len() > MAX_REPORTS {
            self.reports = self.reports.without_min().1;
        }
        Outcome::Done
    }
}
