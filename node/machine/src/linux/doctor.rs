//! Tries the method of each volume, for `outrider node doctor` and `node install`. Blocks.

use std::path::Path;

use outrider_hypervisor::config::MachineConfig;
use outrider_process::doctor::{Finding, Verdict};

use super::error::MachineError;
use super::inventory::{DeviceInventory, is_mounted};
use super::live::LiveCapture;
use super::volume::{Method, Volume, VolumeSelection};
use super::{layout, remove_snapshots};
use crate::frozen::{OmittedVolume, Settings};

/// `lvcreate` takes up to about a second.
const MAX_QUICK_SNAPSHOTS: usize = 2;

/// Freezes each volume as a backup would, and names those that are in no backup.
#[must_use]
pub fn examine(config: &MachineConfig, scratch: &Path) -> Vec<Finding> {
    if config.is_off() {
        return Vec::new();
    }
    let inventory = match DeviceInventory::scan() {
        Ok(inventory) => inventory,
        Err(error) => return vec![finding("tools".as_ref(), Err(error))],
    };
    let settings = |volumes, is_shared| Settings {
        is_shared,
        ..Settings::for_trial(MachineConfig { volumes, ..config.clone() }, scratch)
    };
    let has_own = config.volumes.as_ref().is_none_or(|it| !it.is_empty());
    let own = has_own.then(|| settings(config.volumes.clone(), false));
    let shared = config.shared.values().filter(|it| it.first().is_some_and(|it| is_mounted(it)));
    let all = own.into_iter().chain(shared.map(|it| settings(Some(it.clone()), true)));
    all.flat_map(|settings| examine_set(&inventory, &settings)).collect()
}

fn examine_set(inventory: &DeviceInventory, settings: &Settings) -> Vec<Finding> {
    let VolumeSelection { volumes, omitted, mut failures } = inventory.select(settings);
    if volumes.is_empty() && failures.is_empty() {
        failures.push(("all".into(), MachineError::NoVolumes));
    }
    let mut found = Vec::from_iter(volumes.iter().map(|it| finding(&it.name, trial(settings, it))));
    let snapshots =
        volumes.iter().filter(|it| matches!(it.method, Method::Snapshot { .. })).count();
    if snapshots > MAX_QUICK_SNAPSHOTS {
        let detail = format!(
            "volumes wait for {snapshots} LVM snapshots in turn, which may take more than two \
             seconds; `[machine] snapshot_percent = 0` reads them in use instead"
        );
        found.push(Finding::new("volumes", "the pause", Verdict::Differs, detail));
    }
    found.extend(failures.into_iter().map(|(name, error)| finding(&name, Err(error))));
    found.extend(omitted.into_iter().map(OmittedVolume::into_finding));
    for volume in &volumes {
        if let Some(reason) = super::recorded_errors::describe(volume) {
            let detail = format!("may hold damaged files, so the machine is incomplete: {reason}");
            found.push(finding(&volume.name, Ok((Verdict::Differs, detail))));
        }
    }
    // The mount point of an excluded volume is empty while that is not mounted.
    let has_files = |path: &Path| path.read_dir().is_ok_and(|mut all| all.next().is_some());
    for name in settings.config.exclude.iter().filter(|it| has_files(it)) {
        if let Some(volume) =
            volumes.iter().find(|it| inventory.device_with(name) == Some(it.number))
        {
            let detail = format!(
                "is in `[machine] exclude`, but is backed up as a part of {}: only whole file \
                 systems can be excluded",
                volume.name.display()
            );
            found.push(finding(name, Ok((Verdict::Differs, detail))));
        }
    }
    if layout::has_root(inventory, &volumes) {
        let lacks = |why: &str| {
            (Verdict::Differs, format!("comes back as volumes, not as whole disks or a VM: {why}"))
        };
        let (verdict, detail) = match layout::survey(inventory, &volumes) {
            Ok(Some((machine, _))) if !machine.missing_mounts.is_empty() => (
                Verdict::Differs,
                format!(
                    "can be restored as a VM, or as whole disks, but would then stop at boot \
                     without {}; add the option nofail in /etc/fstab",
                    machine.missing_mounts.join(", ")
                ),
            ),
            Ok(Some(_)) => (Verdict::Good, "can be restored as a VM, or as whole disks".to_owned()),
            Ok(None) => lacks(
                "a volume that it boots from is not backed up, is thin, is striped or mirrored by \
                 LVM, is missing from `[machine] ciphertext`, or is on a degraded or unusual RAID",
            ),
            Err(error) => lacks(&error.to_string()),
        };
        found.push(Finding::new("volumes", "the machine", verdict, detail));
    }
    found
}

fn finding(name: &Path, result: Result<(Verdict, String), MachineError>) -> Finding {
    let (verdict, detail) = result.unwrap_or_else(|error| (Verdict::Stops, error.to_string()));
    Finding::new("volumes", name.display().to_string(), verdict, detail)
}

fn trial(settings: &Settings, volume: &Volume) -> Result<(Verdict, String), MachineError> {
    let read = || LiveCapture::trial(settings, volume).map(drop);
    let how = match volume.method {
        Method::Lock => read().map(|()| "is not mounted, and is locked while it is read")?,
        Method::Snapshot { .. } => {
            remove_snapshots(settings)?;
            read().and(remove_snapshots(settings)).map(|()| "is read from an LVM snapshot")?
        }
        Method::Live => match LiveCapture::trial(settings, volume)? {
            None if volume.ciphertext.is_some() => {
                "is a second copy for whole disks (`[machine] ciphertext`), and is read in use"
            }
            None => "is read in use, and frozen only for what changed meanwhile",
            Some(why) => {
                let how =
                    "is frozen while all its data is read, which works only while it is small";
                return Ok((
                    Verdict::Differs,
                    format!("{how}: its writes cannot be traced: {why}"),
                ));
            }
        },
    };
    Ok((Verdict::Good, format!("{how}; a trial has worked")))
}
