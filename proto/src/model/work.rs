//! Work that agents of older releases must refuse. They ignore unknown fields, but fail on an
//! unknown case of `JobLease.work`.

use crate::rpc::JobLease;
use crate::rpc::job_lease::Work;

impl JobLease {
    /// The lease with the plain case of its work, for an agent that knows all fields.
    #[must_use]
    pub fn with_plain_work(mut self) -> Self {
        self.work = match self.work {
            Some(Work::ExtendedBackup(work)) => Some(Work::Backup(work)),
            Some(Work::ExtendedRestore(work)) => Some(Work::Restore(work)),
            other => other,
        };
        self
    }
}
