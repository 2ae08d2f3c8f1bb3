//! Words the messages of a job for operators: the cause comes first, and VMs and disks have the
//! names that Hyper-V Manager shows.
//!
//! The state keeps each message as its agent wrote it.

use outrider_proto::model::legacy;
use outrider_state::State;
use outrider_state::inventory::guests::uncovered_disks;
use outrider_state::jobs::Job;
use uuid::Uuid;

const REFUSAL_PREFIX: &str = "the hypervisor refused to ";
/// Hyper-V begins its errors with these sentences, which only say that the operation failed. They
/// are in lower case, and without the VM's name.
const BOILERPLATE: [&str; 6] = [
    "checkpoint operation failed",
    "checkpoint operation for failed",
    "could not initiate a checkpoint operation",
    "could not create backup checkpoint for virtual machine",
    "failed to create checkpoint",
    "the operation failed",
];
const NAME_MASK: &str = "\0";
const WMI_DRIVE_CLASS: &str = "v2:Msvm_DiskDrive";
const PHYSICAL_DISK: &str = "a physical disk of the host";
const IDE_CONTROLLER: Uuid = uuid::uuid!("83f8638b-8dca-4152-9eda-2ca8b33039b4");
const GUID_CHARS: usize = 36;
const GUEST_ADVICE: &str = "; protect it from inside the guest";

/// A message of this job, as an operator reads it.
pub fn readable(job: &Job, message: &str) -> String {
    let mut text = cause_first(message, &job.vm_name).unwrap_or_else(|| message.to_owned());
    // The messages of a restore tell VMs of the same name apart by their ids.
    if job.work.follows_vm() {
        text = text.replace(&format!("VM {}", job.vm.guid), &format!("VM {:?}", job.vm_name));
    }
    with_disk_names(&text)
}

/// The warnings of a job. A disk that the host cannot capture is no reason for one while the guest
/// that is linked to the VM backs that disk up.
pub fn warnings(state: &State, job: &Job) -> Vec<String> {
    let shown = job.warnings.iter().filter(|warning| {
        let is_covered = warning.contains(GUEST_ADVICE) && is_covered_by_guest(state, job);
        !is_covered && !legacy::is_tracking_notice(warning)
    });
    shown.map(|warning| remark(state, job, warning)).collect()
}

/// A warning, or a reason of the job's recovery point. An agent does not know of linked guests, so
/// it advises to install one.
pub fn remark(state: &State, job: &Job, text: &str) -> String {
    if let Some((problem, _)) = text.split_once(GUEST_ADVICE)
        && let Some(guest) = state.guests_in(&job.vm).next()
    {
        let advice = format!("it is not part of this recovery point, and is left to {guest}");
        return readable(job, &format!("{problem}; {advice}"));
    }
    readable(job, text)
}

fn is_covered_by_guest(state: &State, job: &Job) -> bool {
    let own_point = job.committed.and_then(|id| state.points.get(&id));
    let Some(point) = own_point.or_else(|| state.latest(&job.vm)) else { return false };

    state.guests_in(&job.vm).filter_map(|name| state.guests.get(name)?.devices.as_ref()).any(
        |(guest_point, devices)| {
            state.points.get(guest_point).is_some_and(|found| state.is_good(found))
                && uncovered_disks(devices, point).is_empty()
        },
    )
}

/// Turns "the hypervisor refused to ACTION: REASON (code N); REMEDY" around.
fn cause_first(message: &str, vm_name: &str) -> Option<String> {
    let (action, rest) = message.strip_prefix(REFUSAL_PREFIX)?.split_once(": ")?;
    let (reason, rest) = rest.rsplit_once(" (code ")?;
    let (code, remedy) = rest.split_once("); ")?;

    let cause = without_boilerplate(reason, vm_name);
    Some(format!("{cause}; {remedy}. The hypervisor refused to {action} (code {code})"))
}

fn without_boilerplate(reason: &str, vm_name: &str) -> String {
    let is_boilerplate = |clause: &str| {
        let words = clause.split_whitespace().map(|word| word.trim_end_matches(['.', ':']));
        let words = words.filter(|word| ![NAME_MASK, vm_name].contains(word));
        BOILERPLATE.contains(&Vec::from_iter(words).join(" ").to_lowercase().as_str())
    };

    // The first semicolon of a message ends its cause.
    let reason = remove_vm_ids(reason).replace(".; ", ". ").replace("; ", ". ");
    let reason = Vec::from_iter(reason.split_whitespace()).join(" ");

    // The VM's name may contain punctuation, which must not end a clause.
    let quoted_name = format!("'{vm_name}'");
    let masked = reason.replace(&quoted_name, NAME_MASK);
    let clauses = masked.split_inclusive(". ").flat_map(|sentence| sentence.split_inclusive(": "));
    let informative: String = clauses.filter(|clause| !is_boilerplate(clause)).collect();

    let cause = if informative.is_empty() { &masked } else { &informative };
    cause.trim_end_matches([' ', '.', ':']).replace(NAME_MASK, &quoted_name)
}

/// Hyper-V ends each sentence with "(Virtual machine ID GUID)", in the host's language.
fn remove_vm_ids(text: &str) -> String {
    let mut parts = text.split(" (");
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let ends_with_guid = |inside: &str| {
            inside.rsplit_once(' ').is_some_and(|(_, last)| Uuid::try_parse(last).is_ok())
        };
        match part.split_once(')') {
            Some((inside, rest)) if ends_with_guid(inside) => kept += rest,
            _ => kept += &format!(" ({part}"),
        }
    }
    kept
}

/// Replaces Hyper-V's slots and WMI paths, except in commands, which need them as they are.
pub fn with_disk_names(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| {
        let is_command = index % 2 == 1;
        if is_command { part.to_owned() } else { replace_slots(&replace_wmi_paths(part)) }
    });
    Vec::from_iter(parts).join("`")
}

/// A pass-through disk has a WMI path in the place of its file. The path may stand in quotes.
fn replace_wmi_paths(text: &str) -> String {
    let Some(class_at) = text.find(WMI_DRIVE_CLASS) else { return text.to_owned() };
    let start = text[..class_at].rfind([' ', '(']).map_or(0, |at| at + 1);

    // Only the values of its keys contain spaces. In a quoted path, their quotes are escaped.
    let key_quote = if text[start..].starts_with('"') { r#"\""# } else { r#"""# };
    let mut end = class_at;
    for (index, part) in text[class_at..].split_inclusive(key_quote).enumerate() {
        let is_value = index % 2 == 1;
        if let Some(length) = part.find([' ', ')', ';']).filter(|_| !is_value) {
            end += length;
            break;
        }
        end += part.len();
    }

    let name = if text[..start].ends_with('(') { PHYSICAL_DISK } else { "that is passed through" };
    format!("{}{name}{}", &text[..start], replace_wmi_paths(&text[end..]))
}

fn replace_slots(text: &str) -> String {
    let words = text.split(' ').map(|word| {
        let slot = word.trim_end_matches([',', ':', ';', '.', ')']);
        slot_name(slot).map_or_else(|| word.to_owned(), |name| name + &word[slot.len()..])
    });
    Vec::from_iter(words).join(" ")
}

/// A slot is the GUID of a controller, its number, the location on it, and a letter.
fn slot_name(slot: &str) -> Option<String> {
    let (guid, place) = slot.split_at_checked(GUID_CHARS)?;
    let controller_type = Uuid::try_parse(guid).ok()?;
    let ["", controller, location, "L" | "D"] = Vec::from_iter(place.split('\\'))[..] else {
        return None;
    };

    if controller_type == IDE_CONTROLLER {
        return Some(format!("IDE {controller}:{location}"));
    }
    Some(format!("SCSI {location}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "(Virtual machine ID C5684E18-0000-4000-8000-00000000000A)";

    fn refusal(reason: &str) -> String {
        format!("{REFUSAL_PREFIX}create a checkpoint: {reason} (code 32768); free space; or wait")
    }

    #[test]
    fn a_refusal_begins_with_its_cause_and_its_remedy_follows() {
        let reason = format!(
            "Checkpoint operation for 'mail 1. a' failed. {ID}; 'mail 1. a' could not initiate a \
             checkpoint operation: There is not enough space on the disk. (0x80070070). {ID}"
        );
        assert_eq!(
            cause_first(&refusal(&reason), "mail 1. a").expect("a refusal"),
            "There is not enough space on the disk. (0x80070070); free space; or wait. The \
             hypervisor refused to create a checkpoint (code 32768)"
        );
    }

    #[test]
    fn unknown_sentences_stay_and_so_does_boilerplate_that_stands_alone() {
        for reason in ["Fehler beim Prüfpunktvorgang: Zugriff verweigert", "The operation failed"]
        {
            let message = cause_first(&refusal(reason), "mail").expect("a refusal");
            assert!(message.starts_with(&format!("{reason}; free space")), "{message}");
        }
        assert_eq!(cause_first("the volume is full; free space", "mail"), None);
    }

    #[test]
    fn disks_are_named_by_their_place_except_in_commands() {
        let slot = r"D422512D-2BF2-4752-809D-7B82B5FCB1B4\0\2\D";
        let path = r#"\\HV-1\root\virtualization\v2:Msvm_DiskDrive.DeviceID="Microsoft:A (b)\\3""#;
        assert_eq!(
            with_disk_names(&format!("disk {slot} ({path}) is lost; run `exclude {slot}`")),
            format!("disk SCSI 2 (a physical disk of the host) is lost; run `exclude {slot}`")
        );
        assert_eq!(
            with_disk_names(&format!("it lacks the disk {path:?} (slot {slot})")),
            "it lacks the disk that is passed through (slot SCSI 2)"
        );
        assert_eq!(
            with_disk_names(r"disk 83F8638B-8DCA-4152-9EDA-2CA8B33039B4\1\0\L: (C:\ü.vhdx)"),
            r"disk IDE 1:0: (C:\ü.vhdx)"
        );
    }
}
