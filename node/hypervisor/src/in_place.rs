//! Writing into the disks of an existing VM, as failbacks and rollbacks do.

#![expect(clippy::missing_errors_doc, reason = "all of them fail with the hypervisor or the file")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet, ReadDisk};
use outrider_proto::ids::{DiskId, VmGuid};

use crate::lease::Lease;
use crate::{HypervisorError, NewDisk, RestoreTarget};

/// How often a fault has to be found again. A check that races with a guest can see a fault in a block
/// that is allocated and released in quick turns, at worst in one run of four.
const CONFIRMATIONS: u32 = 8;

/// Turns VMs off, and opens their disks.
#[async_trait]
pub trait InPlaceHost: RestoreTarget {
    /// The disks that backups read. The VM may run. Fails if one cannot be opened once it is off.
    async fn disks_at_rest(&self, vm: VmGuid) -> Result<Vec<DiskAtRest>, HypervisorError>;

    /// The files of `disks` on which another VM of this host depends.
    async fn shared_files(
        &self,
        vm: VmGuid,
        disks: &[DiskAtRest],
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let paths = Vec::from_iter(disks.iter().map(|disk| disk.path.clone()));
        self.files_in_use(&paths, Some(vm)).await
    }

    /// Turns a VM off at once, in a way that its cluster does not count as a failure. A saved state is
    /// discarded, and the VM can be started again.
    async fn power_off(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.stop_vm(lease, vm).await
    }

    /// A folder that each host reaches to which the VM can move while it is off. `None`: the VM stays
    /// on this host.
    async fn travelling_folder(&self, _vm: VmGuid) -> Result<Option<PathBuf>, HypervisorError> {
        Ok(None)
    }

    /// Makes the VM's definition name a device that does not exist, or the right one again. This keeps
    /// a VM from starting whose disk is not a file that could be renamed. It can be repeated.
    async fn hide_device(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        slot: &str,
        _is_hidden: bool,
    ) -> Result<(), HypervisorError> {
        Err(HypervisorError::Unsupported {
            doing: format!("keep a VM from starting while its device {slot} is written"),
            remedy: "use `outrider restore --overwrite`",
        })
    }

    /// The disk of a slot, at a path that the VM's definition does not name.
    async fn hidden_disk(
        &self,
        vm: VmGuid,
        slot: &str,
        path: &Path,
    ) -> Result<Arc<dyn DiskAccess>, HypervisorError>;

    /// Tells the hypervisor that the VM's files have their names back.
    async fn rescan_disks(&self, _vm: VmGuid) -> Result<(), HypervisorError> {
        Ok(())
    }
}

/// A disk of an existing VM, as it can be opened while that is off.
#[derive(Clone)]
pub struct DiskAtRest {
    /// Slot that it is attached to.
    pub slot: String,
    /// Its id in recovery points.
    pub id: Option<DiskId>,
    /// The image or device that the guest writes to.
    pub path: PathBuf,
    /// The size that the guest sees, in bytes.
    pub size: u64,
    /// Whether [`crate::StandbyHost::grow_disk`] works for it.
    pub can_grow: bool,
    /// Whether its change tracking outlasts a shutdown. If not, the next backup reads all of it.
    pub keeps_tracking: bool,
    /// Opens it.
    pub access: Arc<dyn DiskAccess>,
}

/// Reads and writes a disk as its guest would, so that its snapshots and its format stay. Blocks.
pub trait DiskAccess: Send + Sync {
    /// Opens it for reading.
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError>;

    /// Opens it for writing, unless a VM uses it.
    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError>;

    /// Checks the tables of the image, and that its parents open, without changing anything. The VM
    /// may run.
    fn check(&self) -> Result<Soundness, DiskError>;

    /// At most how much space the file takes in addition if `data` is written with
    /// [`NewDisk::write_at`], and each range of `zeros` is zeroed by one [`NewDisk::write_zeroes`].
    /// The VM may run, but the bound holds only for the image as it is now.
    fn growth(&self, data: &RangeSet, zeros: &RangeSet) -> Result<FileGrowth, DiskError>;

    /// The passphrase of an encrypted disk.
    fn passphrase(&self) -> Option<&[u8]> {
        None
    }
}

/// Whether an image keeps what is written to it, and changes nothing else.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Soundness {
    /// Its tables are consistent. Leaked space does not count.
    Sound,
    /// What is wrong with it, as a clause without its path or a remedy.
    Damaged(String),
    /// It cannot be told while a VM has the image open.
    InUse,
}

impl Soundness {
    /// Judges an image that a guest may be writing to. `find_faults` does not read all tables at one
    /// moment, so it can report faults that never existed. Only those that persist are believed.
    pub fn of_repeated_check(
        mut find_faults: impl FnMut() -> Result<Vec<String>, DiskError>,
    ) -> Result<Self, DiskError> {
        let mut suspects = find_faults()?;
        if suspects.is_empty() {
            return Ok(Self::Sound);
        }

        let mut confirmations = 0;
        while confirmations < CONFIRMATIONS {
            let faults = find_faults()?;
            if faults.is_empty() {
                return Ok(Self::Sound);
            }

            let earlier_count = suspects.len();
            suspects.retain(|suspect| faults.contains(suspect));
            confirmations = if suspects.len() == earlier_count { confirmations + 1 } else { 0 };
        }
        Ok(suspects.into_iter().next().map_or(Self::InUse, Self::Damaged))
    }
}

/// The space that writing to a disk can take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileGrowth {
    /// The file that grows, with all links resolved.
    pub file: PathBuf,
    /// An upper bound; 0 for a device.
    pub bytes: u64,
}

impl FileGrowth {
    /// The growth of the file to which `path` leads.
    pub fn of(path: &Path, bytes: u64) -> Result<Self, DiskError> {
        let failed = |source| DiskError::Io { path: path.to_owned(), op: "find", source };

        // A link among the folders leads to the right volume by itself.
        let file =
            if path.is_symlink() { path.canonicalize().map_err(failed)? } else { path.into() };
        Ok(Self { file: without_verbatim_prefix(file), bytes })
    }
}

/// Windows resolves a path to the form `\\?\C:\`, in which no volume is listed.
fn without_verbatim_prefix(path: PathBuf) -> PathBuf {
    let Some(rest) = path.to_str().and_then(|text| text.strip_prefix(r"\\?\")) else { return path };

    match rest.strip_prefix(r"UNC\") {
        Some(share) => format!(r"\\{share}").into(),
        None if rest.get(1..2) == Some(":") => rest.into(),
        None => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is what one check finds, a fault for each letter. The last one repeats.
    fn judge(checks: &str) -> Soundness {
        let last = checks.rsplit(' ').take(1).cycle();
        let mut checks = checks.split(' ').chain(last);
        let faults = || Ok(checks.next().unwrap_or_default().chars().map(String::from).collect());
        Soundness::of_repeated_check(faults).expect("no check fails")
    }

    #[test]
    fn only_a_fault_that_persists_is_damage_and_only_a_clean_check_is_sound() {
        assert_eq!(judge(""), Soundness::Sound);
        assert_eq!(judge("a a a a a a a a "), Soundness::Sound);
        assert_eq!(judge("a b c "), Soundness::Sound);
        assert_eq!(judge("ab bc db"), Soundness::Damaged("b".into()));
        assert_eq!(judge("a b"), Soundness::InUse);
        assert_eq!(judge("ab ab ab ab ab ab ab ab a a c"), Soundness::InUse);
    }

    #[test]
    fn a_resolved_windows_path_has_the_form_in_which_volumes_are_listed() {
        for (resolved, expected) in [
            (r"\\?\C:\ClusterStorage\Volume1\a.vhdx", r"C:\ClusterStorage\Volume1\a.vhdx"),
            (r"\\?\UNC\files\vms\a.vhdx", r"\\files\vms\a.vhdx"),
            (r"\\?\Volume{1}\a.vhdx", r"\\?\Volume{1}\a.vhdx"),
            ("/srv/a.qcow2", "/srv/a.qcow2"),
        ] {
            assert_eq!(without_verbatim_prefix(resolved.into()), Path::new(expected));
        }
    }
}
