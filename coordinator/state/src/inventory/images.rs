//! The image files by which a QEMU VM is distinguished from a clone with its UUID (rule F18).

use outrider_proto::ids::{CleanupTaskId, VmGuid, VmKey};
use serde::{Deserialize, Serialize};

use crate::jobs::Job;
use crate::{Outcome, Refusal, State};

/// The images of a VM when it last ran.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VmImages {
    /// The images that the VM writes to. Empty: unknown.
    pub top: Vec<ImageFile>,
    /// Their backing files.
    pub backing: Vec<ImageFile>,
    /// The host that reported them.
    pub host: String,
    /// Identifies the QEMU process on that host. Empty: unknown.
    pub process: String,
    /// Of a clone: the UUID that it was started with.
    pub clone_of: Option<VmGuid>,
}

/// A file, a device or a network disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageFile {
    pub path: String,
    /// 0: unknown, or not a regular file.
    pub inode: u64,
    /// Creation time, Unix nanoseconds. 0: unknown.
    pub created_ns: u64,
}

impl VmImages {
    pub fn is_empty(&self) -> bool {
        self.top.is_empty()
    }

    pub fn paths(&self) -> Vec<String> {
        self.top.iter().map(|image| image.path.clone()).collect()
    }
}

impl ImageFile {
    /// Whether both are the same file, possibly renamed or seen from another host.
    pub fn is(&self, other: &Self) -> bool {
        let agree = |a: u64, b: u64| (a != 0 && b != 0).then_some(a == b);
        match (agree(self.inode, other.inode), agree(self.created_ns, other.created_ns)) {
            (Some(inode), Some(created)) => inode && created,
            (inode, _) => inode != Some(false) && self.path == other.path,
        }
    }
}

impl State {
    /// Whether `clone` is shown as a clone of `original`, or as an instance that it has superseded.
    pub fn is_clone_of(&self, clone: &VmKey, original: &VmKey) -> bool {
        let traits = self.vms.get(clone).map(|vm| &vm.traits);
        let of = traits.and_then(|traits| traits.superseded_by.or(traits.images.clone_of));
        of.is_some_and(|guid| *original == VmKey { guid, ..clone.clone() })
    }

    /// Makes the images of a clone those of the VM, at an operator's request. Follow then finds the
    /// VM where the clone runs.
    pub(crate) fn accept_clone(&mut self, clone: &VmKey, original: &VmKey, now: u64) -> Outcome {
        // A job that waits for its next attempt would leave its checkpoint at the original.
        let has_checkpoint = |job: &Job| {
            self.cleanup_tasks.values().any(|task| task.job == job.id && task.is_open())
        };
        let active = self.jobs.active(original);
        if let Some(job) = active.filter(|job| job.lease().is_some() || has_checkpoint(job)) {
            return Refusal::Busy { vm: original.clone(), job: job.id }.into();
        }
        self.reinstate_superseded(clone, original, now);

        let images = self.vms.get(clone).map(|vm| vm.traits.images.clone()).unwrap_or_default();
        let Some(vm) = self.vms.get_mut(original) else {
            return Refusal::UnknownVm(original.clone()).into();
        };
        vm.traits.images = VmImages { clone_of: None, ..images };
        vm.incarnation = vm.incarnation.next();
        // A job binds one base, so its number is free for one cleanup task.
        let duty = self.bases.get(original).map(|base| CleanupTaskId(base.job.0));
        self.give_up_base(original, duty, "a clone has taken the VM's place");
        Outcome::Done
    }
}
