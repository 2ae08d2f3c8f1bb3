//! The context of jobs that need a hypervisor.

use std::ops::Deref;
use std::sync::Arc;

use outrider_hypervisor::{Backend, Hypervisor};

use crate::job::{JobContext, JobError};

/// A [`JobContext`] whose source is a hypervisor.
pub(crate) struct RestoreContext {
    job: JobContext,
    pub(crate) hypervisor: Arc<dyn Hypervisor>,
}

impl RestoreContext {
    pub(crate) fn new(job: &JobContext) -> Result<Self, JobError> {
        Ok(Self { hypervisor: hypervisor_of(&job.source, &job.host)?.clone(), job: job.clone() })
    }
}

impl Deref for RestoreContext {
    type Target = JobContext;

    fn deref(&self) -> &JobContext {
        &self.job
    }
}

/// The configuration may have changed since the coordinators chose this host.
pub(crate) fn hypervisor_of<'a>(
    source: &'a Backend,
    host: &str,
) -> Result<&'a Arc<dyn Hypervisor>, JobError> {
    source.hypervisor().ok_or_else(|| {
        JobError::HostUnsuitable(format!(
            "host {host} has no hypervisor: choose another host, or use `outrider export`"
        ))
    })
}
