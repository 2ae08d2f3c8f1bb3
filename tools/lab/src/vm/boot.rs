//! Acts as the boot sector that `outrider node qualify` puts on its VM: at each start, it counts up in
//! sector 1 and fills one more sector with that number.

use outrider_disk::{DiskChain, ReadDisk};
use uuid::Uuid;

use super::disks::VmIo;
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::initiator::HostDisk;
use crate::shape::Device;

const SECTOR: usize = 512;
const SIGNATURE: &[u8] = b"Outrider qualification guest";
const SIGNATURE_OFFSET: usize = 400;

/// What the guest writes when it starts.
pub(crate) struct BootWrite {
    disk: Uuid,
    pass_through: Option<HostDisk>,
    count: u16,
}

/// `None` for any other guest. Blocks.
pub(crate) fn first_write(cluster: &Cluster, vm: Uuid) -> Option<BootWrite> {
    let (disk, pass_through) = cluster.read(|s| {
        let vm = s.vms.get(&vm).filter(|vm| vm.generation == 1)?;
        let disk = vm.disks.first()?.clone();
        let pass_through = match disk.device {
            Some(Device::OfHost(number)) => s.host_disk(&vm.host, number).cloned(),
            _ => None,
        };
        Some((disk, pass_through))
    })?;
    let mut start = vec![0; 2 * SECTOR];
    match &pass_through {
        Some(disk) if disk.read_only => return None,
        Some(disk) => start = disk.session.lock().read_start(disk.lun, 2).ok()?,
        None => DiskChain::open(disk.leaf()?).ok()?.read_at(0, &mut start).ok()?,
    }
    let count = u16::from_le_bytes(start.get(SECTOR..SECTOR + 2)?.try_into().ok()?).wrapping_add(1);
    start[SIGNATURE_OFFSET..].starts_with(SIGNATURE).then_some(BootWrite {
        disk: disk.id,
        pass_through,
        count,
    })
}

impl BootWrite {
    pub(crate) fn perform(&self, io: &mut VmIo) -> Result<(), LabError> {
        let data = self.count.to_le_bytes().repeat(SECTOR / 2);
        for sector in [u64::from(self.count % 16) * 2048 + 8, 1] {
            let offset = sector * SECTOR as u64;
            match &self.pass_through {
                Some(disk) => disk
                    .session
                    .lock()
                    .write(disk.lun, offset, &data)
                    .map_err(LabError::io("write to the iSCSI disk", &disk.serial))?,
                None => io.write(self.disk, offset, &data)?,
            }
        }
        Ok(())
    }
}
