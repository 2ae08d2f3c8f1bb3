//! Issues the tickets that jobs and operators present to storage nodes.

use std::time::Duration;

use outrider_proto::ids::{FabricId, JobId, LeaseEpoch, VmGuid};
use outrider_proto::ticket::{self, Operations, Ticket};
use outrider_state::State;
use outrider_state::facts::BackupKind;
use outrider_state::jobs::{Job, Lease, Work};
use outrider_state::points::Point;

use super::Leader;
use crate::keys::KeyRing;
use crate::lease::Held;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Validity of a backup's ticket for agents that cannot renew it. The first backup of a large VM
/// takes days.
const LONGEST_BACKUP: Duration = Duration::from_secs(60 * DAY.as_secs());
/// Validity of a ticket that reads data and is not renewed: of an export, and of a restore by an
/// agent that cannot renew tickets.
const LONGEST_RESTORE: Duration = Duration::from_secs(14 * DAY.as_secs());

/// A signed ticket.
pub(super) struct Issued {
    pub(super) ticket: Vec<u8>,
    /// Expiry time, Unix milliseconds.
    pub(super) ends_ms: u64,
}

impl Leader {
    /// Issues the ticket of a lease. `renews`: the agent accepts new tickets while the job runs.
    pub(super) fn ticket(
        &self,
        keys: &KeyRing,
        state: &State,
        job: &Job,
        lease: &Lease,
        renews: bool,
    ) -> Issued {
        let operations = operations(&job.work);
        let life = match renews {
            true => ticket::VALIDITY,
            false if operations.allows(Operations::GET_DATA) => LONGEST_RESTORE,
            false => LONGEST_BACKUP,
        };
        let ends_ms = not_after(self.member.clock().unix_millis(), life);
        let ticket = keys.sign(&Ticket {
            operations,
            fabric: self.settings.fabric,
            job: job.id,
            vm: reads(state, job),
            domain: job.domain.unwrap_or(keys.first().keys.domain),
            lease_epoch: lease.epoch,
            not_after_unix_ms: ends_ms,
            host: lease.host.clone(),
        });
        Issued { ticket, ends_ms }
    }

    /// Issues the next ticket of a lease that an agent holds.
    pub(super) fn next_ticket(&self, held: Held) -> Option<Issued> {
        let keys = self.keys()?;
        self.member.replica().read(|state| {
            let job = state.jobs.get(held.0)?;
            Some(self.ticket(keys, state, job, job.current(held.1)?, true))
        })
    }
}

/// Issues a ticket with which an operator's machine may read a point.
pub(crate) fn operator_ticket(
    fabric: FabricId,
    keys: &KeyRing,
    point: &Point,
    operator: &str,
    now_ms: u64,
) -> Vec<u8> {
    keys.sign(&Ticket {
        operations: Operations::RESTORE,
        fabric,
        job: JobId::random(),
        vm: point.origin().guid,
        domain: point.domain.unwrap_or(keys.first().keys.domain),
        lease_epoch: LeaseEpoch(0),
        not_after_unix_ms: not_after(now_ms, LONGEST_RESTORE),
        host: operator.to_owned(),
    })
}

/// The VM whose recovery points the job reads. Storage nodes know each point by the VM that was backed
/// up.
fn reads(state: &State, job: &Job) -> VmGuid {
    let point = match &job.work {
        Work::Restore(restore) => state.points.get(&restore.point),
        Work::Backup { .. } | Work::Cleanup { .. } => None,
    };
    point.map_or(job.vm.guid, |point| point.origin().guid)
}

fn operations(work: &Work) -> Operations {
    match work {
        // These must not rely on stored data that has rotted unnoticed.
        Work::Backup { kind: BackupKind::Full | BackupKind::ConsistencyCheck, .. } => {
            Operations::BACKUP.and(Operations::COMPARE)
        }
        Work::Backup { .. } => Operations::BACKUP,
        Work::Restore(_) => Operations::RESTORE,
        // A cleanup needs only the hypervisor, not the storage nodes.
        Work::Cleanup { .. } => Operations(0),
    }
}

fn not_after(now_ms: u64, life: Duration) -> u64 {
    now_ms.saturating_add(u64::try_from(life.as_millis()).unwrap_or(u64::MAX))
}
