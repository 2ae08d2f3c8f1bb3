//! The iSCSI initiator of a host. Its sessions are real: guests write to the target over TCP.

mod session;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use outrider_wmi::Object;
use parking_lot::Mutex;

pub(crate) use self::session::{Session, discover};
use crate::wmi::wql::path_of;

pub(crate) const PORTAL: &str = "MSFT_iSCSITargetPortal";
pub(crate) const TARGET: &str = "MSFT_iSCSITarget";
pub(crate) const DISK: &str = "MSFT_Disk";
pub(crate) const DRIVE: &str = "Msvm_DiskDrive";

/// Its service is stopped after the start of a host, and no session survives that.
#[derive(Default)]
pub(crate) struct Initiator {
    pub(crate) running: bool,
    /// The name of the target behind each portal.
    pub(crate) portals: BTreeMap<SocketAddr, String>,
    /// The disks of all sessions, by their number on the host.
    pub(crate) disks: BTreeMap<u64, HostDisk>,
}

/// A LUN that a host has.
#[derive(Clone)]
pub(crate) struct HostDisk {
    pub(crate) target: String,
    pub(crate) serial: String,
    pub(crate) lun: u8,
    pub(crate) size: u64,
    pub(crate) offline: bool,
    pub(crate) read_only: bool,
    pub(crate) session: Arc<Mutex<Session>>,
}

/// Object path of the drive with which Hyper-V passes a disk through.
pub(crate) fn drive_path(number: u64) -> String {
    path_of(DRIVE, &[("DeviceID", &format!("Microsoft:PhysicalDrive{number}"))])
}

impl Initiator {
    /// Hyper-V sees only the disks that are offline.
    pub(crate) fn drives(&self) -> Vec<Object> {
        let drive = |number: &u64| {
            Object::new(DRIVE, drive_path(*number))
                .with("DeviceID", format!("Microsoft:PhysicalDrive{number}"))
                .with("DriveNumber", *number)
        };
        self.disks.iter().filter(|(_, disk)| disk.offline).map(|(n, _)| drive(n)).collect()
    }

    /// `root\Microsoft\Windows\Storage`
    pub(crate) fn instances(&self, class: &str) -> Option<Vec<Object>> {
        let object = |class: &str, key: &str, value: &str| {
            Object::new(class, path_of(class, &[(key, value)])).with(key, value)
        };
        let portal = |at: &SocketAddr| object(PORTAL, "TargetPortalAddress", &at.ip().to_string());
        let target = |name: &String| {
            let connected = self.disks.values().any(|disk| disk.target == *name);
            object(TARGET, "NodeAddress", name).with("IsConnected", connected)
        };
        let disk = |(number, disk): (&u64, &HostDisk)| {
            let object = object(DISK, "SerialNumber", &disk.serial);
            object
                .with("Number", *number)
                .with("IsOffline", disk.offline)
                .with("IsReadOnly", disk.read_only)
        };
        match class {
            PORTAL if self.running => Some(self.portals.keys().map(portal).collect()),
            TARGET if self.running => Some(self.portals.values().map(target).collect()),
            DISK => Some(self.disks.iter().map(disk).collect()),
            _ => None,
        }
    }
}
