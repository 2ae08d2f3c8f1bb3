//! The ticket of a job, which the coordinators renew while the job runs.

use std::sync::Arc;

use bytes::Bytes;
use outrider_proto::ticket::replaces;
use parking_lot::{Mutex, MutexGuard};

/// A job's current ticket. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct JobTicket(Arc<Mutex<Bytes>>);

impl JobTicket {
    /// The ticket, as signed by the coordinator.
    #[must_use]
    pub fn current(&self) -> Bytes {
        self.lock().clone()
    }

    /// Takes a newer ticket. Sessions that were opened with an earlier one are replaced when they
    /// are needed next.
    pub fn renew(&self, ticket: impl Into<Bytes>) {
        let ticket = ticket.into();
        let mut current = self.lock();
        if replaces(&ticket, &current) {
            *current = ticket;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Bytes> {
        self.0.lock()
    }
}

impl From<Bytes> for JobTicket {
    fn from(ticket: Bytes) -> Self {
        Self(Arc::new(Mutex::new(ticket)))
    }
}

impl From<Vec<u8>> for JobTicket {
    fn from(ticket: Vec<u8>) -> Self {
        Bytes::from(ticket).into()
    }
}
