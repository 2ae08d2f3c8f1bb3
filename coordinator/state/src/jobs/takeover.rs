//! Gives a restore to another host of the cluster when its host is down.
//!
//! That is safe only while the host has done nothing but write files to a shared volume. So the host
//! offers the restore when it starts to write them, and withdraws the offer before it defines or changes
//! a VM. Its lease fences both, so a host that has lost a restore makes no VM of it.

use outrider_proto::ids::{JobId, LeaseEpoch, VmGuid};
use serde::{Deserialize, Serialize};

use super::{Job, JobStage, Restore, Work};
use crate::{Outcome, Refusal, State};

/// What the holder of a lease said about a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverOffer {
    pub epoch: LeaseEpoch,
    /// The VM that the restore replaces. Only the host of that VM can continue.
    pub replaces: Option<VmGuid>,
    pub withdrawn: bool,
}

impl Job {
    /// Tells the operator that the VM is not on the host that was asked for.
    pub(super) fn takeover_note(&self) -> Option<String> {
        let (Work::Restore(restore), Some(first)) = (&self.work, self.attempts.first()) else {
            return None;
        };
        (first.host != restore.host).then(|| {
            format!("host {} went down, so host {} continued the restore", first.host, restore.host)
        })
    }
}

impl State {
    pub(crate) fn offer_restore(&mut self, id: JobId, offer: TakeoverOffer) -> Outcome {
        let Some(job) = self.jobs.get_mut(id) else { return Refusal::UnknownJob(id).into() };
        if job.current(offer.epoch).is_none() {
            return Outcome::Superseded(job.superseded(offer.epoch));
        }
        let Work::Restore(restore) = &mut job.work else {
            return Refusal::WrongKind { job: id, expected: "restore".to_owned() }.into();
        };
        // An offer that was sent twice may arrive after its withdrawal.
        if !restore.offer.is_some_and(|known| known.epoch == offer.epoch && known.withdrawn) {
            restore.offer = Some(offer);
        }
        Outcome::Done
    }

    /// The restore of a job that another host may continue now, and the VM that it replaces.
    pub fn stranded<'j>(&self, job: &'j Job) -> Option<(&'j Restore, Option<VmGuid>)> {
        let (Work::Restore(restore), JobStage::Pending { .. }) = (&job.work, &job.stage) else {
            return None;
        };
        let offer = restore.offer.filter(|it| it.epoch == job.lease_epoch && !it.withdrawn)?;
        // A host whose agent is only unreachable may still write. One that is down has no shared volumes.
        let is_down = self.hosts.get(&restore.host).is_some_and(|host| !host.up);
        let holds_files = || self.jobs.open().any(|(open, _)| open.id == job.id);
        (is_down && !holds_files()).then_some((restore, offer.replaces))
    }

    pub(crate) fn take_over_restore(&mut self, id: JobId, host: String) -> Outcome {
        let realm = |host: &String| self.hosts.get(host).map(|host| &host.realm);
        let stranded = self.jobs.get(id).and_then(|job| self.stranded(job));
        let fits = stranded.is_some_and(|(restore, _)| realm(&restore.host) == realm(&host));
        match self.jobs.get_mut(id).map(|job| &mut job.work) {
            Some(Work::Restore(restore)) if fits => {
                restore.host = host;
                Outcome::Done
            }
            _ => Refusal::NotLeasable(id).into(),
        }
    }
}
