//! Which volumes a backup holds, and which it lacks. Blocks.
//!
//! Hours may pass between the first round and the point's instant, so the plan is checked again.

use std::io;
use std::mem::discriminant;
use std::path::Path;

use rustix::fs::Dev;

use super::error::MachineError;
use super::inventory::DeviceInventory;
use super::known_volumes::{self, KnownVolume};
use super::settle::BusyReason;
use super::volume::{Method, Volume, VolumeSelection};
use super::{layout, mounts, recorded_errors, trace};
use crate::frozen::{FrozenMachine, FrozenVolume, Settings};
use crate::layout::SavedLayout;

const APPEARED: &str = "it appeared during the backup; back up again";

pub(super) struct CapturePlan {
    pub(super) volumes: Vec<Volume>,
    /// Lacks its volumes.
    machine: FrozenMachine,
    /// The volumes that were left out, each with the reason.
    busy: Vec<(String, &'static str)>,
    /// All other data that the backup lacks, as of the last check.
    unplanned: Vec<(String, &'static str)>,
    /// The planned volumes that have recorded errors, as of the last check.
    pub(super) damaged: Vec<(String, &'static str)>,
    /// What the next backup is to expect.
    known: Option<Vec<KnownVolume>>,
}

impl CapturePlan {
    pub(super) fn of_machine(
        settings: &Settings,
        inventory: &DeviceInventory,
    ) -> Result<Self, MachineError> {
        let mut plan = Self::of_volumes(inventory.select(settings).into_volumes()?);
        plan.check(settings, inventory)?;
        plan.save_layout(settings, inventory);
        Ok(plan)
    }

    /// Knows nothing of the machine's disks and other volumes.
    pub(super) fn of_volumes(volumes: Vec<Volume>) -> Self {
        let machine = FrozenMachine {
            volumes: Vec::new(),
            devices: Vec::new(),
            mounts: Vec::new(),
            layout: Ok(None),
        };
        Self {
            volumes,
            machine,
            busy: Vec::new(),
            unplanned: Vec::new(),
            damaged: Vec::new(),
            known: None,
        }
    }

    /// Notes which data of the machine the backup lacks by now.
    ///
    /// # Errors
    /// [`MachineError::Changed`] if a volume is another one now, or its snapshot is no longer safe.
    pub(super) fn check(
        &mut self,
        settings: &Settings,
        inventory: &DeviceInventory,
    ) -> Result<(), MachineError> {
        let VolumeSelection { volumes: present, omitted, .. } = inventory.select(settings);

        for planned in &mut self.volumes {
            let Some(volume) = present.iter().find(|volume| is_as_planned(volume, planned)) else {
                return Err(MachineError::Changed { volume: planned.name.clone() });
            };
            if !planned.is_live() {
                // LVM takes a snapshot by the volume's name, which may have changed.
                planned.method = volume.method.clone();
            }
        }

        let added = present
            .iter()
            .filter(|volume| self.device_of(&volume.name).is_none())
            .map(|volume| (volume.name.display().to_string(), APPEARED));
        self.unplanned = added
            .chain(omitted.into_iter().map(|volume| (volume.name, volume.why)))
            .filter(|(name, _)| self.busy.iter().all(|(busy_name, _)| busy_name != name))
            .collect();

        self.damaged.clear();
        let mut sound = self.volumes.clone();
        for volume in self.volumes.iter().filter(|volume| volume.ciphertext.is_none()) {
            if let Some(reason) = recorded_errors::describe(volume) {
                self.damaged.push((volume.name.display().to_string(), reason));
                sound.retain(|other| other.number != volume.number);
            }
        }

        self.known = inventory.volumes_to_remember(settings, &present);
        self.machine.devices = inventory.coverage(&inventory.scope(settings, &sound)).disks;
        self.machine.mounts =
            mounts::record(&self.volumes, inventory, self.known.as_deref().unwrap_or_default())?;
        Ok(())
    }

    /// Goes on without a volume, and returns its device. The machine is then incomplete.
    ///
    /// # Errors
    /// [`MachineError::Busy`] if no other volume is left.
    pub(super) fn leave_out(
        &mut self,
        settings: &Settings,
        name: &Path,
        reason: BusyReason,
    ) -> Result<Dev, MachineError> {
        let Some(device) = self.device_of(name).filter(|_| self.can_leave_out(name)) else {
            return Err(MachineError::Busy { volume: name.to_owned(), reason });
        };

        // An encrypted volume is listed twice, with one device.
        tracing::warn!(volume = %name.display(), ?reason, "a busy volume is left out");
        for volume in self.volumes.extract_if(.., |volume| volume.number == device) {
            self.busy.push((volume.name.display().to_string(), reason.text()));
        }

        // The layout also names the mounts that a restored machine lacks.
        self.machine.layout = Ok(None);

        let inventory = DeviceInventory::scan()?;
        self.check(settings, &inventory)?;
        self.save_layout(settings, &inventory);
        Ok(device)
    }

    /// Whether it is in the plan, and not the only one.
    pub(super) fn can_leave_out(&self, name: &Path) -> bool {
        let has_others = |device| self.volumes.iter().any(|volume| volume.number != device);
        self.device_of(name).is_some_and(has_others)
    }

    /// Gives up the snapshots of all volumes that can be read in use. Returns whether there was any.
    pub(super) fn read_all_in_use(&mut self) -> bool {
        let mut has_changed = false;
        for volume in self.volumes.iter_mut().filter(|volume| !volume.is_live()) {
            if volume.mount.is_some()
                && trace::is_in_kernel()
                && !trace::misses_writes_to(volume.number)
            {
                volume.method = Method::Live;
                has_changed = true;
            }
        }
        has_changed
    }

    /// Lets later backups notice that one of the volumes is gone.
    pub(super) fn remember(&self, settings: &Settings) -> io::Result<()> {
        self.known.as_ref().map_or(Ok(()), |known| known_volumes::save(settings, known))
    }

    /// The volumes with data that the backup lacks, each with the reason.
    pub(super) fn omitted(&self) -> Vec<(String, &'static str)> {
        [self.busy.as_slice(), self.unplanned.as_slice()].concat()
    }

    /// Hands the saved layout over.
    pub(super) fn complete(&mut self, mut volumes: Vec<FrozenVolume>) -> FrozenMachine {
        volumes.sort_by_key(|own| self.volumes.iter().position(|volume| volume.name == own.name));
        let layout = std::mem::replace(&mut self.machine.layout, Ok(None));
        FrozenMachine {
            volumes,
            devices: self.machine.devices.clone(),
            mounts: self.machine.mounts.clone(),
            layout,
        }
    }

    /// Comes before the snapshots, which must not be in LVM's saved metadata. It is repeated before
    /// each later round, because a boot loader has to fit the files of the point's instant.
    pub(super) fn save_layout(&mut self, settings: &Settings, inventory: &DeviceInventory) {
        let found = layout::survey(inventory, &self.volumes);

        // Its files may lie on a volume that is read, where a needless write prolongs the freeze.
        if let (Ok(Some(saved)), Ok(Some((_, disks)))) = (&self.machine.layout, &found)
            && saved.matches(disks)
        {
            return;
        }

        // The old layout goes first, because dropping it removes the files that the new one uses.
        self.machine.layout = Ok(None);

        let save = |(machine, disks)| SavedLayout::save(machine, disks, &settings.scratch);
        self.machine.layout = found.and_then(|found| found.map(save).transpose());
    }

    fn device_of(&self, name: &Path) -> Option<Dev> {
        self.volumes.iter().find(|volume| volume.name == name).map(|volume| volume.number)
    }
}

/// A volume that is read in use does not mind that a snapshot has become possible.
fn is_as_planned(present: &Volume, planned: &Volume) -> bool {
    present.name == planned.name
        && present.number == planned.number
        && present.identity == planned.identity
        && (planned.is_live() || discriminant(&present.method) == discriminant(&planned.method))
}
