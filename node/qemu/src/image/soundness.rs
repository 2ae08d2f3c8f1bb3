//! Whether an image can be written to, as `qemu-img` judges it. Blocks.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::process::{ExitStatus, Stdio};

use outrider_disk::vhd::VhdLayer;
use outrider_disk::vhdx::VhdxLayer;
use outrider_disk::{DiskError, Layer, RangeSet};
use outrider_hypervisor::Soundness;
use serde::Deserialize;

use super::source::ImageSource;
use super::writer::missing;

/// Exit codes of `qemu-img check`.
const CONSISTENT: i32 = 0;
const ONLY_LEAKS: i32 = 3;
const CORRUPT: i32 = 2;
const FORMAT_HAS_NO_CHECK: i32 = 63;

/// A large image can have millions.
const MAX_FAULTS: usize = 1000;
/// Reasons of QEMU for not opening an image that are not the image's fault.
const OUTSIDE_CAUSES: [&str; 7] = [
    "Invalid password",
    "key-secret",
    "Permission denied",
    "Operation not permitted",
    "Input/output error",
    "Cannot allocate memory",
    "Unknown driver",
];

/// An entry of `qemu-img map`.
#[derive(Deserialize)]
struct Mapping {
    length: u64,
    depth: u32,
    offset: Option<u64>,
}

pub(super) fn check(image: &ImageSource) -> Result<Soundness, DiskError> {
    let failed = |source| DiskError::Io { path: image.path.clone(), op: "check", source };
    File::open(&image.path).map_err(failed)?;

    Soundness::of_repeated_check(|| match faults(image) {
        Ok(faults) if faults.is_empty() => faults_of_windows_formats(image),
        faults => faults.map_err(failed),
    })
}

fn faults(image: &ImageSource) -> io::Result<Vec<String>> {
    let description = match image.describe()? {
        Ok(description) => description,
        Err(reason) => return refusal_as_fault(&reason),
    };
    let details = description.format_specific.data;
    if details.corrupt {
        return Ok(vec!["QEMU has marked it as corrupt, and refuses to write to it".into()]);
    }

    let faults = table_faults(image, details.lazy_refcounts && description.dirty_flag)?;
    // The offsets of a VMDK with several extents belong to different files.
    if faults.is_empty() && image.format == "vmdk" && details.extents.len() == 1 {
        return overlaps(image);
    }
    Ok(faults)
}

/// Runs `qemu-img check`.
fn table_faults(image: &ImageSource, has_stale_refcounts: bool) -> io::Result<Vec<String>> {
    let mut command = image.command("qemu-img", &["check", "-q"], ",force-share=on")?;
    command.env("LC_ALL", "C").stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| missing("qemu-img", error))?;

    let mut complaints = Vec::new();
    let mut has_excused_any = false;
    let lines = child.stderr.take().into_iter().flat_map(|pipe| BufReader::new(pipe).split(b'\n'));
    for line in lines.map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line).into_owned();
        if has_stale_refcounts && is_postponed_refcount(&line) {
            has_excused_any = true;
        } else if !line.starts_with("Leaked cluster") && complaints.len() < MAX_FAULTS {
            complaints.push(line);
        }
    }

    let status = child.wait()?;
    let found = |complaint: &String| format!("`qemu-img check` finds \"{}\"", complaint.trim());
    match status.code() {
        Some(CONSISTENT | ONLY_LEAKS | FORMAT_HAS_NO_CHECK) => Ok(Vec::new()),
        Some(CORRUPT) if complaints.is_empty() && has_excused_any => Ok(Vec::new()),
        Some(CORRUPT) if complaints.is_empty() => Ok(vec!["`qemu-img check` finds errors".into()]),
        Some(CORRUPT) => Ok(complaints.iter().map(found).collect()),
        Some(_) => refusal_as_fault(&complaints.join("; ")),
        None => Err(killed(status)),
    }
}

/// With lazy refcounts, QEMU counts new clusters only when it closes the image, or when it next
/// opens it for writing. That does not explain a cluster with more than one user.
fn is_postponed_refcount(line: &str) -> bool {
    line.starts_with("ERROR cluster") && line.ends_with(" refcount=0 reference=1")
        || line.starts_with("ERROR OFLAG_COPIED")
}

/// Finds guest ranges that share a place in the file, which `qemu-img check` misses in a VMDK.
fn overlaps(image: &ImageSource) -> io::Result<Vec<String>> {
    let mappings: Vec<Mapping> = match image.ask("map")? {
        Ok(mappings) => mappings,
        Err(reason) => return refusal_as_fault(&reason),
    };

    let own_mappings = mappings.iter().filter(|mapping| mapping.depth == 0);
    let places = own_mappings
        .filter_map(|mapping| Some(outrider_disk::ByteRange::new(mapping.offset?, mapping.length)));
    let mapped_bytes: u64 = places.clone().map(|place| place.len).sum();
    if places.collect::<RangeSet>().total_len() == mapped_bytes {
        return Ok(Vec::new());
    }
    Ok(vec!["its tables put two blocks into one place".into()])
}

/// QEMU does not check the tables of a VHDX or VHD.
fn faults_of_windows_formats(image: &ImageSource) -> Result<Vec<String>, DiskError> {
    let layer = match image.format.as_str() {
        "vhdx" => VhdxLayer::open(&image.path).map(Layer::Vhdx),
        "vpc" => VhdLayer::open(&image.path).map(Layer::Vhd),
        _ => return Ok(Vec::new()),
    };
    match layer.and_then(|layer| layer.check_for_writing()) {
        Ok(()) => Ok(Vec::new()),
        Err(error) => error.damage_of(&image.path).map(|damage| vec![damage]).ok_or(error),
    }
}

fn refusal_as_fault(reason: &str) -> io::Result<Vec<String>> {
    if OUTSIDE_CAUSES.iter().any(|cause| reason.contains(cause)) {
        return Err(io::Error::other(reason));
    }

    // The options that the message repeats contain the path.
    let reason = reason.strip_prefix("qemu-img: ").unwrap_or(reason);
    let after_options = reason.strip_prefix("Could not open 'driver=");
    let reason = after_options.and_then(|rest| rest.split_once("': ")).map_or(reason, |it| it.1);
    Ok(vec![format!("QEMU cannot read it ({})", reason.trim())])
}

pub(super) fn killed(status: ExitStatus) -> io::Error {
    io::Error::other(format!("qemu-img was ended ({status})"))
}
