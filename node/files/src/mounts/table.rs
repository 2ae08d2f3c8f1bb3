//! Reads what a Linux guest mounts: its `/etc/fstab`, and the mount units of systemd.

use outrider_disk::guest::resolve::ResolvedPath;
use outrider_disk::guest::{FileKind, FileSystemKind, GuestError, path};

use crate::volumes::{Volume, path_of};

/// Maximum size in bytes of an `fstab` or a unit.
const MAX_FILE: u64 = 256 << 10;
/// Maximum number of mounts of a guest.
const MAX_MOUNTS: usize = 1000;
const UNIT_FOLDER: &str = "/etc/systemd/system";

/// One line of `fstab`, or one unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountEntry {
    pub(super) device: String,
    pub(super) point: Vec<u8>,
    pub(super) kind: String,
    options: String,
}

impl MountEntry {
    /// Where a machine had mounted this volume, unless that is `/`.
    pub(super) fn of_slot(volume: &Volume) -> Option<Self> {
        let point = volume.mount_point().filter(|_| volume.is_readable())?;
        // A damaged file system still hides what lies beneath it.
        let id = volume.file_system().map_or_else(|_| "?".to_owned(), |fs| fs.facts().id.clone());
        Some(Self {
            point: point.as_bytes().to_vec(),
            device: format!("UUID={id}"),
            kind: "auto".to_owned(),
            options: String::new(),
        })
    }

    pub(super) fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|given| given == option)
    }

    /// The directory of the volume that it mounts: the root, or a subvolume.
    pub(super) fn source(&self, volume: &Volume) -> Result<ResolvedPath, GuestError> {
        let value = |name: &str| self.options.rsplit(',').find_map(|it| it.strip_prefix(name));
        let path = match value("subvol=") {
            Some(path) => path.as_bytes().to_vec(),
            None => {
                volume.readable()?.subvolume(value("subvolid=").and_then(|it| it.parse().ok()))?
            }
        };
        Ok(volume.locate(&path, true)?.found)
    }

    pub(super) fn has_subvolume(&self) -> bool {
        self.options.split(',').any(|option| option.starts_with("subvol"))
    }

    pub(super) fn is_bind(&self) -> bool {
        self.has_option("bind") || self.has_option("rbind") || self.kind == "bind"
    }

    /// Whether it is mounted only on request, so that its state at the backup is unknown.
    pub(super) fn is_manual(&self) -> bool {
        self.has_option("noauto") && !self.has_option("x-systemd.automount")
    }

    /// Number of names in the mount point.
    pub(super) fn depth(&self) -> usize {
        self.point.split(|b| *b == b'/').filter(|part| !matches!(*part, b"" | b".")).count()
    }
}

/// The mounts that an installation configures, or why they cannot be read.
pub(super) type MountTable = Result<Vec<MountEntry>, String>;

/// The root directories of the Linux installations on a volume. On Btrfs, that is the default
/// subvolume or one at the top level; the `fstab` in a snapshot names another root.
pub(super) fn installations(volume: &Volume) -> Vec<(ResolvedPath, MountTable)> {
    let Some(fs) = volume.file_system().ok().filter(|fs| fs.case_sensitive()) else {
        return Vec::new();
    };
    let at = |path: &[u8]| {
        let root = volume.locate(path, false).ok()?.found;
        let table = read(volume, path_of(&root.names).trim_end_matches('/'))?;
        Some((root, table))
    };
    let default = fs.subvolume(None).ok().and_then(|path| at(&path));
    let mut found = Vec::new();
    if fs.facts().kind == FileSystemKind::Btrfs {
        let top = path::readable(fs, fs.root()).0.into_iter();
        let top = top.filter(|it| it.kind == FileKind::Directory).take(MAX_MOUNTS);
        found.extend(top.filter_map(|it| at(it.name.as_bytes())));
        found.extend(default.clone().filter(|it| it.0.names.len() != 1));
        found.retain(|(root, table): &(ResolvedPath, MountTable)| {
            let mut roots = table.iter().flatten().filter(|it| it.depth() == 0);
            roots.any(|it| it.source(volume).is_ok_and(|source| source == *root))
        });
    }
    if found.is_empty() { Vec::from_iter(default) } else { found }
}

/// `None` if this directory is not the root of a Linux guest.
fn read(volume: &Volume, root: &str) -> Option<MountTable> {
    let (fstab, units) = (file(volume, &format!("{root}/etc/fstab")), units(volume, root));
    if fstab.is_none() && units.is_empty() {
        return None;
    }
    let all = || {
        let mut entries = parse_fstab(&fstab.transpose()?.unwrap_or_default());
        // A unit takes precedence over a line for the same directory.
        for unit in units {
            let unit = unit?;
            entries.retain(|line| line.point != unit.point);
            entries.push(unit);
        }
        if entries.len() > MAX_MOUNTS {
            return Err(format!("there are more than {MAX_MOUNTS}"));
        }
        Ok(entries)
    };
    Some(all())
}

/// The content of a file. `None` if there is none.
fn file(volume: &Volume, path: &str) -> Option<Result<Vec<u8>, String>> {
    let place = volume.locate(path.as_bytes(), true).ok()?;
    let read = || {
        let stat = place.stat().map_err(|error| error.to_string())?;
        if stat.size > MAX_FILE {
            return Err(format!("it is larger than {} KiB", MAX_FILE >> 10));
        }
        let (content, mut bytes) = (place.content(&stat).map_err(|e| e.to_string())?, Vec::new());
        content.write_to(&mut bytes).map_err(|error| error.to_string())?;
        Ok(bytes)
    };
    (place.found.kind == FileKind::File).then(|| read().map_err(|why| format!("{path}: {why}")))
}

fn units(volume: &Volume, root: &str) -> Vec<Result<MountEntry, String>> {
    let names = |directory: &str| -> Vec<String> {
        let place = volume.locate(directory.as_bytes(), true).ok();
        let entries = place.map(|place| path::readable(place.fs, place.found.id).0);
        entries
            .into_iter()
            .flatten()
            .map(|entry| String::from_utf8_lossy(entry.name.as_bytes()).into_owned())
            .collect()
    };
    let all = names(&format!("{root}{UNIT_FOLDER}"));
    let mounts: Vec<&str> = all.iter().filter_map(|name| name.strip_suffix(".mount")).collect();
    if mounts.is_empty() {
        return Vec::new();
    }
    let links =
        all.iter().filter(|name| matches!(name.rsplit_once('.'), Some((_, "wants" | "requires"))));
    let enabled: Vec<String> =
        links.flat_map(|name| names(&format!("{root}{UNIT_FOLDER}/{name}"))).collect();
    let unit = |stem: &str| {
        let is_enabled = enabled
            .iter()
            .any(|name| matches!(name.strip_prefix(stem), Some(".mount" | ".automount")));
        file(volume, &format!("{root}{UNIT_FOLDER}/{stem}.mount"))?
            .map(|text| parse_unit(&text, is_enabled))
            .transpose()
    };
    mounts.into_iter().take(MAX_MOUNTS + 1).filter_map(unit).collect()
}

fn parse_fstab(table: &[u8]) -> Vec<MountEntry> {
    let entry = |line: &[u8]| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let device = fields.next().filter(|device| !device.starts_with(b"#"))?;
        let point = fields.next().filter(|point| point.starts_with(b"/"))?;
        let text =
            |field: &[u8]| String::from_utf8_lossy(&unescape(field, b"\\", 3, 8)).into_owned();
        let kind = fields.next().map_or_else(|| "auto".to_owned(), text);
        let options = fields.next().map(text).unwrap_or_default();
        let point = unescape(point, b"\\", 3, 8);
        (kind != "swap").then(|| MountEntry { device: text(device), point, kind, options })
    };
    table.split(|b| *b == b'\n').filter_map(entry).collect()
}

fn parse_unit(text: &[u8], is_enabled: bool) -> Option<MountEntry> {
    let text = String::from_utf8_lossy(text);
    let value = |key: &str| {
        let mut pairs = text.lines().filter_map(|line| line.split_once('='));
        pairs.rfind(|(name, _)| name.trim() == key).map(|(_, value)| value.trim())
    };
    let options = value("Options").unwrap_or_default();
    Some(MountEntry {
        device: value("What")?.to_owned(),
        point: value("Where").filter(|point| point.starts_with('/'))?.into(),
        kind: value("Type").unwrap_or("auto").to_owned(),
        options: if is_enabled { options.to_owned() } else { format!("{options},noauto") },
    })
}

/// Decodes bytes that are written as `prefix` and `digits` digits: `\040` in `fstab`, `\x20` in the
/// names of udev.
pub(super) fn unescape(field: &[u8], prefix: &[u8], digits: usize, radix: u32) -> Vec<u8> {
    let (mut out, mut rest) = (Vec::with_capacity(field.len()), field);
    while let Some((first, behind)) = rest.split_first() {
        let number = rest.strip_prefix(prefix).and_then(|after| after.get(..digits));
        let byte =
            number.and_then(|n| u8::from_str_radix(std::str::from_utf8(n).ok()?, radix).ok());
        out.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &rest[prefix.len() + digits..] } else { behind };
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_read_as_mount_reads_it() {
        let table = b"# <file system>\nUUID=1 / ext4 defaults 0 1\n\n /dev/vg/home  /home\\040of\\040all xfs\nswap none swap\n";
        let found = parse_fstab(table);
        let found: Vec<_> = found.iter().map(|e| (&*e.device, &*e.point, e.depth())).collect();
        assert_eq!(found, [("UUID=1", &b"/"[..], 0), ("/dev/vg/home", &b"/home of all"[..], 1)]);
        assert_eq!(unescape(br"a\\b\9", b"\\", 3, 8), br"a\\b\9");
    }
}
