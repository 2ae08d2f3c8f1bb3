//! How operators name one disk of a VM or of a recovery point.

/// Why a text does not name exactly one disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{wanted:?} does not name exactly one disk; give the number, id or slot of one of these: {choices}"
)]
pub struct DiskLookupError {
    wanted: String,
    choices: String,
}

/// The position of the disk with this id, slot, or number from 1. `disks`: their ids and slots.
///
/// # Errors
/// Also for an id that several disks share, as copies of one file do.
pub fn find_disk<'d>(
    disks: impl IntoIterator<Item = (String, &'d str)>,
    wanted: &str,
) -> Result<usize, DiskLookupError> {
    let disks: Vec<(usize, (String, &str))> = (1..).zip(disks).collect();
    let wanted_id = wanted.trim_matches(['{', '}']);
    let mut found = disks.iter().filter(|(number, (id, slot))| {
        !wanted_id.is_empty()
            && (id.eq_ignore_ascii_case(wanted_id)
                || slot.eq_ignore_ascii_case(wanted)
                || number.to_string() == wanted)
    });
    if let (Some((number, _)), None) = (found.next(), found.next()) {
        return Ok(number - 1);
    }
    let choices: Vec<String> =
        disks.iter().map(|(number, (id, slot))| format!("{number} ({id} at {slot})")).collect();
    let choices = if choices.is_empty() { "none".to_owned() } else { choices.join(", ") };
    Err(DiskLookupError { wanted: wanted.to_owned(), choices })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_named_by_id_slot_or_number_but_never_ambiguously() {
        let disks = [("aa", "s0"), ("bb", "s1"), ("bb", "s2"), ("", "s3")];
        let find = |wanted| find_disk(disks.map(|(id, slot)| (id.to_owned(), slot)), wanted).ok();
        assert_eq!(["{AA}", "S1", "3"].map(find), [Some(0), Some(1), Some(2)]);
        assert_eq!(["bb", "0", "5", "", "{}"].map(find), [None; 5]);
    }
}
