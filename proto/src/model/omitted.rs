//! Disks of a VM that its recovery point does not contain.

use serde::{Deserialize, Serialize};

use super::legacy;
use crate::rpc;

/// A disk that the host could not capture, such as a pass-through or shared disk.
///
/// Manifests and journals store it with postcard, so its fields cannot change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OmittedDisk {
    /// Controller and position at which the disk is attached.
    pub slot: String,
    /// The disk's file or device on the host.
    pub path: String,
    /// The cause and the remedy, for display only. It is also one of the point's reasons.
    pub message: String,
}

impl OmittedDisk {
    /// `explanation` says why the host cannot capture the disk, and what to do.
    #[must_use]
    pub fn new(slot: &str, path: &str, explanation: &str) -> Self {
        let message = format!("{explanation}; it is not part of this recovery point");
        Self { slot: slot.to_owned(), path: path.to_owned(), message }
    }

    /// The omitted disks of a point: those that it records, or, for a point of version 0.1.0, those
    /// that its reasons name.
    #[must_use]
    pub fn resolve(recorded: &[Self], reasons: &[String]) -> Vec<Self> {
        if !recorded.is_empty() {
            return recorded.to_vec();
        }
        reasons.iter().filter_map(|reason| Self::from_legacy(reason)).collect()
    }

    fn from_legacy(reason: &str) -> Option<Self> {
        let explanation = reason.strip_suffix(legacy::OMITTED_DISK_SUFFIX)?;
        let (slot, path) = explanation
            .strip_prefix("disk ")
            .and_then(|rest| rest.split_once(") of VM \"")?.0.split_once(" ("))
            .unwrap_or_default();
        Some(Self { slot: slot.to_owned(), path: path.to_owned(), message: reason.to_owned() })
    }
}

impl From<&OmittedDisk> for rpc::OmittedDisk {
    fn from(disk: &OmittedDisk) -> Self {
        let OmittedDisk { slot, path, message } = disk.clone();
        Self { slot, path, message }
    }
}

impl From<&rpc::OmittedDisk> for OmittedDisk {
    fn from(disk: &rpc::OmittedDisk) -> Self {
        let rpc::OmittedDisk { slot, path, message } = disk.clone();
        Self { slot, path, message }
    }
}

impl rpc::Point {
    /// The disks that the point lacks.
    #[must_use]
    pub fn omitted_disks(&self) -> Vec<OmittedDisk> {
        self.omitted.iter().map(Into::into).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_disk_counts_whatever_its_message_says() {
        let disk = OmittedDisk { slot: "0/1".into(), path: "x".into(), message: "anders".into() };
        assert_eq!(OmittedDisk::resolve(std::slice::from_ref(&disk), &["anders".into()]), [disk]);
    }

    #[test]
    fn the_sentence_of_version_0_1_0_is_still_read() {
        let sentence = "disk SCSI 0:1 (C:\\VMs (old)\\q.vhdx) of VM \"sql\" cannot be captured from the host: it is \
                        shared; protect it from inside the guest; it is not part of this recovery point";
        let reasons = ["first backup".to_owned(), sentence.to_owned()];
        let expected = OmittedDisk {
            slot: "SCSI 0:1".into(),
            path: "C:\\VMs (old)\\q.vhdx".into(),
            message: sentence.into(),
        };
        assert_eq!(OmittedDisk::resolve(&[], &reasons), [expected]);
        assert_eq!(OmittedDisk::resolve(&[], &reasons[..1]), []);
    }
}
