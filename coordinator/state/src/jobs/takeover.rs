//! Gives a restore to another host: when its host is down, or when the VM that it replaces has moved.
//!
//! Any host may continue a restore while its host has done nothing but write files to a shared volume.
//! So the host offers the restore when it starts to write them, and withdraws the offer before it
//! defines or changes a VM. Its lease fences both, so a host that has lost a restore makes no VM of it.
//!
//! A move does not end the lease, as it ends a backup's: two hosts must never write to one file. The
//! host asks for the VM's new owner, closes its files, and hands the restore over.

use outrider_proto::ids::{JobId, LeaseEpoch, VmGuid, VmKey, VmRole};
use serde::{Deserialize, Serialize};

use super::{Job, JobStage, Restore, RestoreKind, Work};
use crate::{Outcome, Refusal, State};

/// How an attempt ends that was handed over.
const MOVED: &str = "moved";

/// What the holder of a lease said about a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverOffer {
    pub epoch: LeaseEpoch,
    /// The VM that the restore replaces. Only the host of that VM can continue.
    pub replaces: Option<VmGuid>,
    pub withdrawn: bool,
}

impl Job {
    /// Tells the operator that the VM is not on the host that was asked for. Following a VM needs no
    /// attention.
    pub(super) fn takeover_note(&self) -> Option<String> {
        let Work::Restore(restore) = &self.work else { return None };
        let former = self.attempts.iter().rfind(|attempt| attempt.host != restore.host)?;

        (former.end != MOVED && !restore.is_rollback()).then(|| {
            format!(
                "host {} went down, so host {} continued the restore",
                former.host, restore.host
            )
        })
    }

    /// Whether a host that went down may have replaced the VM. If the restore started over, it could
    /// replace the restored VM again, with all that this has written since.
    pub fn must_resume(&self) -> bool {
        let Work::Restore(restore) = &self.work else { return false };
        let Some(offer) = restore.offer.filter(|offer| offer.withdrawn) else { return false };

        let withdrawing = self.attempts.iter().find(|attempt| attempt.epoch == offer.epoch);
        withdrawing.is_some_and(|attempt| attempt.host != restore.host)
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

        // A host whose agent is only unreachable may still write. One that is down has no shared volumes.
        let is_down = self.hosts.get(&restore.host).is_some_and(|host| !host.up);
        if !is_down || self.jobs.open().any(|(open, _)| open.id == job.id) {
            return None;
        }

        let open_offer =
            restore.offer.filter(|offer| offer.epoch == job.lease_epoch && !offer.withdrawn);
        if let Some(offer) = open_offer {
            return Some((restore, offer.replaces));
        }

        // The VM runs elsewhere, so the host has either not removed it yet, or has made its successor.
        // An instant recovery has its VM's writes in a form that only its own host can serve.
        let may_follow = restore.kind == RestoreKind::Vm && self.new_owner(job).is_some();
        may_follow.then(|| (&**restore, job.followed_vm.as_ref().map(|vm| vm.guid)))
    }

    /// The VM on its own host that a restore is to replace.
    pub fn vm_to_replace(&self, job: &Job) -> Option<VmKey> {
        let Work::Restore(restore) = &job.work else { return None };
        let key = self.vm_in_the_way(job, restore)?;
        let is_there = self.vms.get(&key)?.host.as_ref() == Some(&restore.host);
        is_there.then_some(key)
    }

    /// The VM that a restore would replace on that VM's host.
    fn vm_in_the_way(&self, job: &Job, restore: &Restore) -> Option<VmKey> {
        let options = &restore.options;
        if !options.overwrite || !restore.leaves_vm() {
            return None;
        }

        let realm = self.hosts.get(&restore.host)?.realm.clone();
        let guid = options.replace.parse().unwrap_or(job.vm.guid);
        let key = VmKey { realm, guid, role: VmRole::Primary };

        let is_namesake = restore.name.is_empty() || self.vms.get(&key)?.name == restore.name;
        let is_named_by_guid = options.keep_guid || !options.replace.is_empty();
        (is_named_by_guid || is_namesake).then_some(key)
    }

    /// The host to which the VM that a restore replaces has moved.
    pub fn new_owner(&self, job: &Job) -> Option<&String> {
        let Work::Restore(restore) = &job.work else { return None };
        let owner = self.vms.get(job.followed_vm.as_ref()?)?.host.as_ref()?;
        (restore.leaves_vm() && *owner != restore.host).then_some(owner)
    }

    /// Notes a move in the restores that replace the VM. One that no host has begun moves at once.
    pub(crate) fn restores_follow(&mut self, vm: &VmKey, from: &str, to: &str) {
        let replaces_vm = |job: &&Job| {
            let Work::Restore(restore) = &job.work else { return false };
            restore.host == from && self.vm_in_the_way(job, restore).as_ref() == Some(vm)
        };
        let following: Vec<JobId> =
            self.jobs.restores().filter(replaces_vm).map(|job| job.id).collect();

        for id in following {
            let Some(job) = self.jobs.get_mut(id) else { continue };
            job.followed_vm = Some(vm.clone());
            if let Work::Restore(restore) = &mut job.work
                && job.attempts.is_empty()
            {
                to.clone_into(&mut restore.host);
            }
        }
    }

    /// Ends the lease. If the VM has returned meanwhile, the same host gets the next one.
    pub(crate) fn hand_over_restore(&mut self, id: JobId, epoch: LeaseEpoch, now: u64) -> Outcome {
        let Some(job) = self.jobs.get(id) else { return Refusal::UnknownJob(id).into() };
        if job.current(epoch).is_none() {
            return Outcome::Superseded(job.superseded(epoch));
        }
        let new_owner = self.new_owner(job).cloned();

        let Some(Work::Restore(restore)) = self.jobs.get_mut(id).map(|job| &mut job.work) else {
            return Refusal::WrongKind { job: id, expected: "restore".to_owned() }.into();
        };
        if let Some(owner) = new_owner {
            restore.host = owner;
            restore.offer = None;
        }

        self.jobs.release(id, MOVED, 0, now);
        self.jobs.close(id, epoch);
        Outcome::Done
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
