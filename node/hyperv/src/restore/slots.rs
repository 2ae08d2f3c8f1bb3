//! Decides which restored file belongs to which disk of a definition, and which disks are removed
//! from it. Pure.
//!
//! A definition may contain disks that its recovery point lacks: shared disks, pass-through disks,
//! and others that checkpoints omit. These are removed. Every restored file is used exactly once.

use std::path::{Path, PathBuf};

use outrider_hypervisor::HypervisorError;
use outrider_wmi::Object;

use crate::backup::checkpoint::is_virtual_disk;
use crate::error::unexpected;
use crate::inventory::disks::{PASS_THROUGH, described};
use crate::vm::drives::resource_of;
use crate::wql;

/// The result for the disks of a definition.
#[derive(Debug, Default)]
pub(crate) struct DiskAssignment<'a> {
    /// Settings that now refer to the restored files.
    pub(crate) set: Vec<Object>,
    /// Settings of disks that the recovery point lacks.
    pub(crate) out: Vec<&'a Object>,
}

/// Assigns each of `files` (by slot) to its disk. If the VM has a new GUID, the disk part of a slot
/// may be new, too, but controller and location are not. Such a slot gets the file with the same
/// controller and location, if the match is unique on both sides. With `others_stay`, disks without
/// a file stay unchanged.
pub(crate) fn assign<'a>(
    parts: &'a [Object],
    files: &[(String, PathBuf)],
    others_stay: bool,
) -> Result<DiskAssignment<'a>, HypervisorError> {
    let disks: Vec<&Object> = parts.iter().filter(|o| is_virtual_disk(o)).collect();
    let mut left: Vec<&(String, PathBuf)> = files.iter().collect();
    let mut found: Vec<(&Object, Option<&Path>)> = Vec::new();
    for disk in &disks {
        let exact = left.iter().position(|(slot, _)| slot.eq_ignore_ascii_case(slot_of(disk)));
        found.push((disk, exact.map(|at| left.remove(at).1.as_path())));
    }
    // Checkpoints cannot contain these disks, so no restored file belongs to them.
    let uncapturable: Vec<String> = described(parts)
        .into_iter()
        .filter(|d| d.uncapturable.is_some())
        .map(|d| d.slot.to_ascii_lowercase())
        .collect();
    let is_open = |(disk, file): &(&Object, Option<&Path>)| {
        file.is_none() && !uncapturable.contains(&slot_of(disk).to_ascii_lowercase())
    };
    let places: Vec<String> =
        found.iter().filter(|f| is_open(f)).map(|(d, _)| place(slot_of(d))).collect();
    let once = |all: &[String], wanted: &String| all.iter().filter(|p| *p == wanted).count() == 1;
    let of_files: Vec<String> = left.iter().map(|(slot, _)| place(slot)).collect();
    for disk in &mut found {
        let wanted = place(slot_of(disk.0));
        if is_open(disk) && once(&places, &wanted) && once(&of_files, &wanted) {
            let file = left.iter().position(|(slot, _)| place(slot) == wanted);
            disk.1 = file.map(|file| left.remove(file).1.as_path());
        }
    }
    if !left.is_empty() {
        let files: Vec<String> = left.iter().map(|(_, f)| f.display().to_string()).collect();
        return Err(unexpected(
            "set the disks of the planned VM",
            format!(
                "no place of the definition is surely that of the restored {}; restore with the VM's own GUID, or export \
                 the disks",
                files.join(", ")
            ),
        ));
    }
    let mut assigned = DiskAssignment::default();
    for (disk, file) in found {
        match file {
            Some(file) => {
                let mut disk = disk.clone();
                disk.set("HostResource", vec![file.display().to_string()]);
                assigned.set.push(disk);
            }
            None => assigned.out.push(disk),
        }
    }
    assigned.out.extend(parts.iter().filter(|o| o.str("ResourceSubType") == Some(PASS_THROUGH)));
    if others_stay {
        assigned.out.clear();
    }
    Ok(assigned)
}

/// The sentence for a disk that was removed.
pub(crate) fn describe(disk: &Object, of: &str) -> String {
    let file = resource_of(disk);
    format!(
        "the recovery point does not hold the disk {file:?} (slot {}) of the definition: it was taken out of {of}; attach it \
         again if it is needed",
        slot_of(disk)
    )
}

fn slot_of(disk: &Object) -> &str {
    disk.str("InstanceID").and_then(wql::slot).unwrap_or_default()
}

/// Controller and location of a slot.
fn place(slot: &str) -> String {
    slot.split_once('\\').map(|(_, place)| place).unwrap_or(slot).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wql::{RESOURCE, STORAGE};

    fn disk(slot: &str, file: &str) -> Object {
        Object::new(STORAGE, slot)
            .with("InstanceID", format!(r"Microsoft:VM\{slot}"))
            .with("ResourceType", 31_u16)
            .with("ResourceSubType", "Microsoft:Hyper-V:Virtual Hard Disk")
            .with("HostResource", vec![file])
    }

    fn file(slot: &str, file: &str) -> (String, PathBuf) {
        (slot.into(), file.into())
    }

    fn is(assigned: &DiskAssignment) -> (Vec<(String, String)>, Vec<String>) {
        let file = |o: &Object| o.array("HostResource")[0].as_str().unwrap_or_default().to_owned();
        let set = assigned.set.iter().map(|o| (slot_of(o).to_owned(), file(o)));
        (set.collect(), assigned.out.iter().map(|o| slot_of(o).to_owned()).collect())
    }

    #[test]
    fn no_file_is_in_two_places() {
        // The second controller has a disk at the same location, but there is no file for it.
        let parts = [disk(r"A\0\0\D", "os.vhdx"), disk(r"B\0\0\D", "data.vhdx")];
        let files = [file(r"a\0\0\d", "new")];
        let assigned = assign(&parts, &files, false).expect("it fits");
        let expected = (vec![(r"A\0\0\D".into(), "new".into())], vec![r"B\0\0\D".into()]);
        assert_eq!(is(&assigned), expected);
        assert!(describe(assigned.out[0], "the VM").contains("data.vhdx"));
        let assigned = assign(&parts, &files, true).expect("it fits");
        assert_eq!(is(&assigned), (expected.0, vec![]));
    }

    #[test]
    fn under_a_new_guid_a_disk_is_known_by_its_place_alone() {
        let parts = [disk(r"X\0\0\D", "os.vhdx"), disk(r"X\0\1\D", "data.vhdx")];
        let files = [file(r"A\0\1\D", "data"), file(r"A\0\0\D", "os")];
        let (set, out) = is(&assign(&parts, &files, false).expect("each has its place"));
        let expected = [(r"X\0\0\D".into(), "os".into()), (r"X\0\1\D".into(), "data".into())];
        assert_eq!((set.as_slice(), out.len()), (expected.as_slice(), 0));
        // A shared disk at the same location of another controller is not a candidate; an ordinary
        // one is.
        let one = [file(r"A\0\0\D", "os")];
        let shared = disk(r"Y\0\0\D", "quorum.vhdx").with("PersistentReservationsSupported", true);
        let parts = [shared, disk(r"X\0\0\D", "os.vhdx")];
        let (set, out) = is(&assign(&parts, &one, false).expect("the other one"));
        assert_eq!(set, [(r"X\0\0\D".to_owned(), "os".to_owned())]);
        assert_eq!(out, [r"Y\0\0\D"]);
        let parts = [disk(r"Y\0\0\D", "data.vhdx"), disk(r"X\0\0\D", "os.vhdx")];
        let refused = assign(&parts, &one, false).expect_err("which one?");
        assert!(refused.to_string().contains("os"), "{refused}");
    }

    #[test]
    fn a_pass_through_disk_is_of_another_host_perhaps_and_goes() {
        let device = Object::new(RESOURCE, "p")
            .with("InstanceID", r"Microsoft:VM\A\0\1\L")
            .with("ResourceSubType", PASS_THROUGH);
        let parts = [disk(r"A\0\0\D", "os.vhdx"), device];
        let files = [file(r"A\0\0\D", "os")];
        let (set, out) = is(&assign(&parts, &files, false).expect("it fits"));
        assert_eq!((set.len(), out), (1, vec![r"A\0\1\L".to_owned()]));
    }
}
