//! Where the disks of a restore go, and whether they fit there.
//!
//! The coordinator plans with these rules, and the agent applies them again before it writes. A
//! hypervisor pauses every VM whose disk cannot grow, so no restore may use a volume's reserve.

use bytesize::ByteSize;

use crate::rpc::{DiskLocation, DiskPlace, Room, SpaceClaim};
use crate::windows_names::WindowsPath;

/// A backup does not create its checkpoint on a volume with less than 1 GiB free.
const MIN_RESERVE_BYTES: u64 = 1 << 30;
/// More would refuse urgent restores on large volumes, without making their VMs safer.
const MAX_RESERVE_BYTES: u64 = 16 << 30;

/// The free space that restores leave on a volume: 1% of it, between 1 and 16 GiB, but no more than
/// a tenth of a small volume.
#[must_use]
pub fn reserve_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 100).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES).min(capacity_bytes / 10)
}

/// The space of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSpace {
    /// As the host writes it.
    pub path: String,
    /// What is free now.
    pub free_bytes: u64,
    /// 0 if it is unknown. The reserve then follows from the free space.
    pub capacity_bytes: u64,
    /// What other restores have yet to write.
    pub claimed_bytes: u64,
}

/// A volume lacks the space for a restore.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "volume {} lacks space: the restore needs {}, and {}",
    .volume.path,
    ByteSize(self.needed_bytes),
    .volume.describe()
)]
pub struct SpaceShortage {
    /// The volume at the time of the check.
    pub volume: VolumeSpace,
    /// What the restore has yet to write there.
    pub needed_bytes: u64,
}

impl VolumeSpace {
    /// The volume that a host has reported, or the one that holds a reported folder.
    #[must_use]
    pub fn of_room(room: &Room) -> Self {
        let path = if room.volume.is_empty() { &room.path } else { &room.volume };

        Self {
            path: path.clone(),
            free_bytes: room.free_bytes,
            capacity_bytes: room.capacity_bytes,
            claimed_bytes: 0,
        }
    }

    /// Whether `path` is a spelling of this volume's path.
    #[must_use]
    pub fn is(&self, path: &str) -> bool {
        WindowsPath::from(self.path.as_str()).is(path)
    }

    /// Counts those of the claims that are for this volume.
    pub fn add_claims(&mut self, claims: &[SpaceClaim]) {
        for claim in claims {
            if self.is(&claim.volume) {
                self.claimed_bytes = self.claimed_bytes.saturating_add(claim.bytes);
            }
        }
    }

    /// See [`reserve_bytes`].
    #[must_use]
    pub fn reserve_bytes(&self) -> u64 {
        reserve_bytes(self.capacity_bytes.max(self.free_bytes))
    }

    /// What one more restore may write.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.claimed_bytes).saturating_sub(self.reserve_bytes())
    }

    /// Checks that so many bytes fit beside the claims and the reserve.
    ///
    /// # Errors
    /// They do not. The caller adds the ways out, which depend on the kind of restore.
    pub fn check(&self, needed_bytes: u64) -> Result<(), SpaceShortage> {
        if needed_bytes <= self.available_bytes() {
            return Ok(());
        }

        Err(SpaceShortage { volume: self.clone(), needed_bytes })
    }

    fn describe(&self) -> String {
        let free = ByteSize(self.free_bytes);
        let reserve = ByteSize(self.reserve_bytes());
        let text = format!("{free} are free, of which {reserve} are reserved for running VMs");

        match self.claimed_bytes {
            0 => text,
            claimed => format!("{text} and {} for other restores", ByteSize(claimed)),
        }
    }
}

/// What decides where the disks go.
#[derive(Debug, Clone, Copy)]
pub enum Destination<'a> {
    /// The operator has named a folder. It gets all disks.
    Folder {
        /// The folder.
        folder: &'a str,
        /// The volume that holds it.
        volume: &'a str,
    },
    /// The VM with these disks is replaced, and each disk returns to its own volume. A disk that
    /// the VM no longer has joins the first one.
    InPlace(&'a [DiskLocation]),
    /// A new VM goes to the volume of its original if it fits there, and otherwise to the volume
    /// with the most available space. Test VMs prefer no volume.
    NewVm {
        /// The volume of the original's first disk.
        preferred_volume: Option<&'a str>,
    },
}

/// The host has no volume on which it makes folders by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the host has no shared volume to restore to; name a folder with --to")]
pub struct NoVolume;

/// Fills in the volume and the folder of each disk. `volumes` are those that the host lists.
/// Whether the disks fit is a separate question: see [`claims_of`] and [`VolumeSpace::check`].
///
/// # Errors
/// A volume has to be chosen, and there is none.
pub fn place_disks(
    disks: &mut [DiskPlace],
    destination: Destination<'_>,
    volumes: &[VolumeSpace],
) -> Result<(), NoVolume> {
    let total_bytes = disks.iter().map(|disk| disk.needed_bytes).fold(0, u64::saturating_add);

    for disk in disks {
        let volume = match destination {
            Destination::Folder { folder, volume } => {
                folder.clone_into(&mut disk.folder);
                volume
            }
            Destination::InPlace(present_disks) => match own_volume(disk, present_disks) {
                Some(volume) => volume,
                None => volume_for_new_vm(total_bytes, None, volumes)?,
            },
            Destination::NewVm { preferred_volume } => {
                volume_for_new_vm(total_bytes, preferred_volume, volumes)?
            }
        };
        volume.clone_into(&mut disk.volume);
    }
    Ok(())
}

/// What placed disks need on each of their volumes.
#[must_use]
pub fn claims_of(disks: &[DiskPlace]) -> Vec<SpaceClaim> {
    let mut claims: Vec<SpaceClaim> = Vec::new();

    for disk in disks {
        let volume = WindowsPath::from(disk.volume.as_str());
        match claims.iter_mut().find(|claim| volume.is(&claim.volume)) {
            Some(claim) => claim.bytes = claim.bytes.saturating_add(disk.needed_bytes),
            None => {
                claims.push(SpaceClaim { volume: disk.volume.clone(), bytes: disk.needed_bytes });
            }
        }
    }
    claims
}

/// Copies of a file share their id, and a disk may have changed its slot or its id since the backup.
fn own_volume<'a>(disk: &DiskPlace, present_disks: &'a [DiskLocation]) -> Option<&'a str> {
    let has_id = |present: &&DiskLocation| present.disk_id.eq_ignore_ascii_case(&disk.disk_id);
    let has_slot = |present: &&DiskLocation| present.slot == disk.slot;

    let present = present_disks
        .iter()
        .filter(has_id)
        .find(has_slot)
        .or_else(|| present_disks.iter().find(has_id))
        .or_else(|| present_disks.iter().find(has_slot))
        .or(present_disks.first())?;
    present.volume.as_ref().map(|volume| volume.path.as_str())
}

fn volume_for_new_vm<'a>(
    needed_bytes: u64,
    preferred_volume: Option<&str>,
    volumes: &'a [VolumeSpace],
) -> Result<&'a str, NoVolume> {
    let preferred = volumes
        .iter()
        .find(|volume| preferred_volume.is_some_and(|path| volume.is(path)))
        .filter(|volume| volume.check(needed_bytes).is_ok());
    let roomiest = volumes.iter().max_by_key(|volume| volume.available_bytes());

    preferred.or(roomiest).map(|volume| volume.path.as_str()).ok_or(NoVolume)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn volume(path: &str, free_gib: u64) -> VolumeSpace {
        VolumeSpace {
            path: path.into(),
            free_bytes: free_gib * GIB,
            capacity_bytes: 200 * GIB,
            claimed_bytes: 0,
        }
    }

    fn disk(id: &str, slot: &str) -> DiskPlace {
        DiskPlace {
            disk_id: id.into(),
            slot: slot.into(),
            needed_bytes: 10 * GIB,
            ..DiskPlace::default()
        }
    }

    fn present(id: &str, slot: &str, volume: &str) -> DiskLocation {
        DiskLocation {
            disk_id: id.into(),
            slot: slot.into(),
            volume: Some(Room { path: volume.into(), ..Room::default() }),
            ..DiskLocation::default()
        }
    }

    #[test]
    fn the_reserve_grows_with_the_volume_within_bounds() {
        let reserves = [5, 50, 400, 64_000].map(|gib| reserve_bytes(gib * GIB));

        assert_eq!(reserves, [GIB / 2, GIB, 4 * GIB, 16 * GIB]);
    }

    #[test]
    fn writes_fit_only_beside_the_reserve_and_the_claims_on_their_volume() {
        let mut space = volume(r"C:\ClusterStorage\Volume1", 32);
        space.add_claims(&[
            SpaceClaim { volume: r"c:\clusterstorage\volume1\".into(), bytes: 20 * GIB },
            SpaceClaim { volume: r"C:\ClusterStorage\Volume2".into(), bytes: 5 * GIB },
        ]);

        assert_eq!(space.check(10 * GIB), Ok(()));
        let shortage = space.check(10 * GIB + 1).expect_err("it would use the reserve");
        assert!(shortage.to_string().ends_with("20.0 GiB for other restores"), "{shortage}");
    }

    #[test]
    fn in_place_each_disk_returns_to_its_own_volume() {
        let present_disks =
            [present("a", "0", "V1"), present("a", "1", "V2"), present("b", "2", "V3")];
        let mut disks = [disk("a", "1"), disk("b", "0"), disk("new id", "2"), disk("gone", "9")];

        place_disks(&mut disks, Destination::InPlace(&present_disks), &[volume("V4", 100)])
            .expect("placed");

        assert_eq!(disks.clone().map(|disk| disk.volume), ["V2", "V3", "V3", "V1"]);
        assert_eq!(claims_of(&disks)[1], SpaceClaim { volume: "V3".into(), bytes: 20 * GIB });
    }

    #[test]
    fn a_new_vm_leaves_the_volume_of_its_original_only_if_it_does_not_fit() {
        let beside_original = Destination::NewVm { preferred_volume: Some("V1") };
        let mut disks = [disk("a", "0"), disk("b", "1")];

        for (free_gib, expected) in [(22, "V1"), (21, "V2")] {
            let volumes = [volume("V1", free_gib), volume("V2", 100), volume("V3", 50)];
            place_disks(&mut disks, beside_original, &volumes).expect("placed");
            assert_eq!(disks.clone().map(|disk| disk.volume), [expected; 2]);
        }
        assert_eq!(place_disks(&mut disks, beside_original, &[]), Err(NoVolume));
    }
}
