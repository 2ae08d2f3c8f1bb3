//! Finds the images in a command line, and decides which of them a restored VM may use. It never
//! uses images of the original. Pure.
//!
//! A captured disk gets its new file without a backing image, whose data would show through the
//! holes. Of the other images, read-only ones are kept, the firmware's variables are copied, and
//! the rest is removed together with its devices.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::definition::options::{Options, last};

/// A disk that was captured, and the file that it was restored to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoredImage<'a> {
    pub(crate) slot: &'a str,
    pub(crate) from: &'a str,
    pub(crate) to: &'a str,
    /// Whether it was another format and is qcow2 now.
    pub(crate) to_qcow2: bool,
}

/// Where the images of a restored VM are placed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImagePlacement<'a> {
    /// Working directory, for relative paths.
    pub(crate) cwd: &'a Path,
    /// Folder of the restored VM.
    pub(crate) folder: &'a Path,
    /// Whether it replaces the original. Images that the point lacks then stay with it.
    pub(crate) in_place: bool,
}

/// A command line with new images.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageRewrite {
    pub(crate) argv: Vec<String>,
    /// Files to copy before its first use, as (from, to).
    pub(crate) copies: Vec<(PathBuf, PathBuf)>,
    /// Differences from the original, one sentence each.
    pub(crate) notes: Vec<String>,
}

/// Drivers whose images are not files of this host.
const REMOTE_DRIVERS: [&str; 11] =
    ["nbd", "rbd", "iscsi", "ssh", "http", "https", "ftp", "ftps", "gluster", "nfs", "nvme"];
/// Keys that refer to another image below.
const BACKING_KEYS: [&str; 2] = ["backing", "data-file"];

/// Replaces the captured disks in a command line with the restored ones.
///
/// # Errors
/// A sentence that explains why a captured disk was not found in the command line.
pub(crate) fn moved(
    argv: &[String],
    disks: &[RestoredImage<'_>],
    place: ImagePlacement<'_>,
) -> Result<ImageRewrite, String> {
    let mut line = CommandLine::parse(argv);
    let mut captured = BTreeSet::new();
    for disk in disks {
        let at = line.replace(disk, place.cwd);
        let above = line.above(at);
        if !line.has_device(&above) {
            let RestoredImage { slot, from, .. } = disk;
            return Err(format!(
                "its disk {slot} was on {from} when it was backed up, and its command line attaches no such image: the disk was \
                 plugged in, or got another image (a snapshot, a mirror), after the VM was started. Restore the disks alone \
                 (export the point), and define the VM by hand"
            ));
        }
        if disk.to_qcow2 && !line.read_as_qcow2(&above) {
            return Err(format!(
                "its disk {} is not a plain image file, so it cannot run from the recovery point: restore the VM without --instant",
                disk.slot
            ));
        }
        captured.extend(above);
    }
    let idle = line.unused();
    line.stand_alone(&captured);
    let mut made = ImageRewrite::default();
    for at in line.unused() {
        if idle.contains(&at) {
            made.notes.push(format!("{} was left out: no device of it uses it", line.describe(at)));
        }
        line.remove(at);
    }
    for at in line.blocks() {
        if !line.is_foreign(at, disks) || line.is_only_read(at) {
            continue;
        }
        if line.is_firmware(at)
            && line.file(at).is_some_and(|file| {
                Path::new(&file).parent().and_then(Path::parent) == Some(place.folder)
            })
        {
            // The recovery point's copy.
            continue;
        }
        let reported = line.describe(at);
        if place.in_place {
            made.notes.push(format!(
                "{reported} is not in the recovery point: it stays attached as it is"
            ));
        } else if line.is_firmware(at) {
            for (from, to) in line.copied(at, place) {
                made.notes.push(format!(
                    "the firmware's variables are not in a recovery point: those of today were copied from {} to {}",
                    from.display(),
                    to.display()
                ));
                made.copies.push((from, to));
            }
        } else {
            line.detach(at);
            made.notes.push(format!(
                "{reported} is not in the recovery point and was left out: the original may use it"
            ));
        }
    }
    made.argv = line.text();
    Ok(made)
}

/// The file with the firmware's variables, as the command line spells it.
pub(crate) fn firmware_variables(argv: &[String]) -> Option<String> {
    let line = CommandLine::parse(argv);
    let writable =
        line.blocks().into_iter().filter(|at| line.is_firmware(*at) && !line.is_only_read(*at));
    writable.rev().find_map(|at| line.file(at))
}

enum Argument {
    Word(String),
    /// `-device`.
    Device(String, Options),
    Block(BlockOption),
    Gone,
}

/// An option that opens images.
struct BlockOption {
    option: String,
    /// Whether the value has the form `key=value,...`; otherwise it is a path.
    keyed: bool,
    options: Options,
}

struct CommandLine(Vec<Argument>);

impl CommandLine {
    fn parse(argv: &[String]) -> Self {
        let mut items = Vec::with_capacity(argv.len());
        let mut words = argv.iter();
        while let Some(word) = words.next() {
            let option = crate::definition::bare(word);
            let keyed = matches!(option, "-blockdev" | "-drive");
            let plain = matches!(
                option,
                "-hda"
                    | "-hdb"
                    | "-hdc"
                    | "-hdd"
                    | "-fda"
                    | "-fdb"
                    | "-sd"
                    | "-mtdblock"
                    | "-pflash"
            );
            let value = if keyed || plain || option == "-device" { words.next() } else { None };
            let Some(value) = value else {
                items.push(Argument::Word(word.clone()));
                continue;
            };
            let option = option.to_owned();
            items.push(match (keyed, plain) {
                (false, false) => Argument::Device(option, Options::parse(value)),
                (true, _) => {
                    Argument::Block(BlockOption { option, keyed, options: Options::parse(value) })
                }
                _ => {
                    let mut options = Options::parse("file=");
                    options.pairs = vec![("file".into(), value.as_str().into())];
                    Argument::Block(BlockOption { option, keyed, options })
                }
            });
        }
        Self(items)
    }

    fn text(self) -> Vec<String> {
        let words = |item| match item {
            Argument::Word(word) => vec![word],
            Argument::Device(option, options) => vec![option, options.text()],
            Argument::Block(block) if block.keyed => vec![block.option, block.options.text()],
            Argument::Block(block) => {
                let path = block.options.get("file").unwrap_or_default().to_owned();
                vec![block.option, path]
            }
            Argument::Gone => Vec::new(),
        };
        self.0.into_iter().flat_map(words).collect()
    }

    fn block(&self, at: usize) -> Option<&BlockOption> {
        match self.0.get(at) {
            Some(Argument::Block(block)) => Some(block),
            _ => None,
        }
    }

    fn file(&self, at: usize) -> Option<String> {
        let block = self.block(at)?;
        block
            .files()
            .iter()
            .find_map(|key| block.options.get(key))
            .map(|file| plain(file).to_owned())
    }

    fn blocks(&self) -> Vec<usize> {
        (0..self.0.len()).filter(|at| self.block(*at).is_some()).collect()
    }

    fn devices(&self) -> impl Iterator<Item = (usize, &Options)> {
        self.0.iter().enumerate().filter_map(|(at, item)| match item {
            Argument::Device(_, options) => Some((at, options)),
            _ => None,
        })
    }

    fn remove(&mut self, at: usize) {
        if let Some(item) = self.0.get_mut(at) {
            *item = Argument::Gone;
        }
    }

    /// Gives a disk its new file wherever it is opened directly, but not where it is only a backing
    /// image.
    fn replace(&mut self, disk: &RestoredImage<'_>, cwd: &Path) -> BTreeSet<usize> {
        let mut found = BTreeSet::new();
        for (at, item) in self.0.iter_mut().enumerate() {
            let Argument::Block(block) = item else { continue };
            for key in block.files() {
                if is_below(&key) || !block.names_file(&key, disk.from, cwd) {
                    continue;
                }
                block.set(&key, disk.to);
                // The contents of a block device are now in a file.
                let driver = format!("{}driver", &key[..key.len() - last(&key).len()]);
                if block.options.get(&driver) == Some("host_device") {
                    block.set(&driver, "file");
                }
                found.insert(at);
            }
        }
        found
    }

    /// These items, and all that open an image through them as its topmost layer.
    fn above(&self, from: BTreeSet<usize>) -> BTreeSet<usize> {
        let mut all = from;
        loop {
            let names = self.names(&all);
            let more: Vec<usize> = self
                .blocks()
                .into_iter()
                .filter(|at| !all.contains(at))
                .filter(|at| self.block(*at).is_some_and(|b| b.refers_to(&names, false)))
                .collect();
            if more.is_empty() {
                return all;
            }
            all.extend(more);
        }
    }

    fn names(&self, of: &BTreeSet<usize>) -> BTreeSet<String> {
        of.iter().filter_map(|at| self.block(*at)).flat_map(BlockOption::names).collect()
    }

    /// The devices that use these items.
    fn used_by(&self, of: &BTreeSet<usize>) -> Vec<usize> {
        let names = self.names(of);
        let uses = |options: &Options| options.get("drive").is_some_and(|d| names.contains(d));
        self.devices().filter(|(_, options)| uses(options)).map(|(at, _)| at).collect()
    }

    fn has_device(&self, of: &BTreeSet<usize>) -> bool {
        // Options other than `-blockdev` create their own device, unless they have `if=none`.
        let own = |b: &BlockOption| b.option != "-blockdev" && b.options.get("if") != Some("none");
        of.iter().any(|at| self.block(*at).is_some_and(own)) || !self.used_by(of).is_empty()
    }

    /// Lets these items read qcow2 instead of raw images. Returns false if they cannot.
    fn read_as_qcow2(&mut self, of: &BTreeSet<usize>) -> bool {
        let mut reads = false;
        for at in of {
            let Some(Argument::Block(block)) = self.0.get_mut(*at) else { continue };
            let options = &mut block.options;
            if options.get("offset").is_some() || options.get("size").is_some() {
                return false;
            }
            // Without a format, QEMU looks into the file.
            let looks = options.get("format").is_none() && options.get("driver").is_none();
            reads |= looks && block.option != "-blockdev";
            for (key, value) in &mut options.pairs {
                if matches!(last(key), "driver" | "format") && value.as_str() == Some("raw") {
                    *value = "qcow2".into();
                    reads = true;
                }
            }
        }
        reads
    }

    /// Removes the references to images below the captured disks.
    fn stand_alone(&mut self, captured: &BTreeSet<usize>) {
        for at in captured {
            if let Some(Argument::Block(block)) = self.0.get_mut(*at) {
                block.options.pairs.retain(|(key, _)| !is_below(key));
            }
        }
    }

    /// Nodes without any reference to them; parents before the nodes below them.
    fn unused(&self) -> Vec<usize> {
        let mut unused: Vec<usize> = Vec::new();
        loop {
            let is_used = |at: usize| {
                let names = self.names(&BTreeSet::from([at]));
                self.0.iter().enumerate().any(|(other, item)| match item {
                    _ if other == at || unused.contains(&other) => false,
                    Argument::Word(word) => {
                        word.split([',', '=', '"', ':', ' ']).any(|part| names.contains(part))
                    }
                    Argument::Device(_, options) => refers_to(options, &names, true),
                    Argument::Block(block) => block.refers_to(&names, true),
                    Argument::Gone => false,
                })
            };
            let next = self.blocks().into_iter().find(|at| {
                let node = self.block(*at).is_some_and(|b| b.option == "-blockdev");
                node && !unused.contains(at) && !is_used(*at)
            });
            match next {
                Some(at) => unused.push(at),
                None => return unused,
            }
        }
    }

    /// Whether it opens an image other than the restored ones.
    fn is_foreign(&self, at: usize, disks: &[RestoredImage<'_>]) -> bool {
        self.block(at).is_some_and(|block| {
            let other = |key: &String| {
                let value = block.options.get(key).unwrap_or_default();
                !value.is_empty() && disks.iter().all(|d| d.to != value)
            };
            let drivers = block.options.pairs.iter().filter(|(key, _)| last(key) == "driver");
            let mut drivers = drivers.filter_map(|(_, value)| value.as_str());
            block.files().iter().any(other) || drivers.any(|d| REMOTE_DRIVERS.contains(&d))
        })
    }

    fn is_only_read(&self, at: usize) -> bool {
        let above = self.above(BTreeSet::from([at]));
        let read_only = |block: &BlockOption| {
            ["read-only", "readonly", "snapshot"].iter().any(|key| block.options.is_on(key))
                || block.options.get("media") == Some("cdrom")
        };
        let is_cd = |at: usize| match &self.0[at] {
            Argument::Device(_, options) => driver(options).ends_with("-cd"),
            _ => false,
        };
        above.iter().any(|at| self.block(*at).is_some_and(read_only))
            || self.used_by(&above).into_iter().any(is_cd)
    }

    /// Whether the image belongs to the firmware (pflash).
    fn is_firmware(&self, at: usize) -> bool {
        let above = self.above(BTreeSet::from([at]));
        let own = |b: &BlockOption| b.option == "-pflash" || b.options.get("if") == Some("pflash");
        let names = self.names(&above);
        above.iter().any(|at| self.block(*at).is_some_and(own))
            || self.0.iter().any(|item| match item {
                Argument::Word(word) => Options::parse(word).pairs.iter().any(|(key, value)| {
                    key.starts_with("pflash") && value.as_str().is_some_and(|v| names.contains(v))
                }),
                _ => false,
            })
    }

    /// Replaces its files with copies in `place`; returns the copies that have to be made.
    fn copied(&mut self, at: usize, place: ImagePlacement<'_>) -> Vec<(PathBuf, PathBuf)> {
        let mut copies = Vec::new();
        if let Some(Argument::Block(block)) = self.0.get_mut(at) {
            for key in block.files() {
                let from = place.cwd.join(plain(block.options.get(&key).unwrap_or_default()));
                let to = place.folder.join(from.file_name().unwrap_or_default());
                block.set(&key, &to.to_string_lossy());
                copies.push((from, to));
            }
        }
        copies
    }

    /// Removes an image with everything that uses it.
    fn detach(&mut self, at: usize) {
        let above = self.above(BTreeSet::from([at]));
        for at in self.used_by(&above).into_iter().chain(above) {
            self.remove(at);
        }
    }

    /// A description of the image for the operator.
    fn describe(&self, at: usize) -> String {
        let Some(block) = self.block(at) else { return String::new() };
        let files = block.files();
        let file = files.iter().find_map(|key| block.options.get(key)).unwrap_or("of the network");
        let devices = self.used_by(&self.above(BTreeSet::from([at])));
        let device = devices.first().and_then(|at| match &self.0[*at] {
            Argument::Device(_, options) => options.get("id"),
            _ => None,
        });
        match device {
            Some(device) => format!("the disk {device} ({file})"),
            None => format!("the image {file}"),
        }
    }
}

impl BlockOption {
    fn names(&self) -> Vec<String> {
        let named = |(key, _): &&(String, _)| key == "id" || last(key) == "node-name";
        let names = self.options.pairs.iter().filter(named).filter_map(|(_, v)| v.as_str());
        names.map(str::to_owned).collect()
    }

    /// The values of all keys that name files.
    fn files(&self) -> Vec<String> {
        let is_file =
            |key: &str| last(key) == "filename" || (self.option != "-blockdev" && key == "file");
        let keys = self.options.pairs.iter().map(|(key, _)| key);
        keys.filter(|key| is_file(key)).cloned().collect()
    }

    fn names_file(&self, key: &str, file: &str, cwd: &Path) -> bool {
        let found = self.options.get(key).unwrap_or_default();
        !file.is_empty() && (found == file || cwd.join(plain(found)) == cwd.join(file))
    }

    fn set(&mut self, key: &str, to: &str) {
        for (k, value) in &mut self.options.pairs {
            if k == key {
                *value = to.into();
            }
        }
    }

    fn refers_to(&self, names: &BTreeSet<String>, also_below: bool) -> bool {
        refers_to(&self.options, names, also_below)
    }
}

fn refers_to(options: &Options, names: &BTreeSet<String>, also_below: bool) -> bool {
    options.pairs.iter().any(|(key, value)| {
        let own = matches!(last(key), "node-name" | "id" | "driver" | "filename");
        !own && (also_below || !is_below(key)) && value.as_str().is_some_and(|v| names.contains(v))
    })
}

fn is_below(key: &str) -> bool {
    key.split('.').any(|part| BACKING_KEYS.contains(&part))
}

/// The driver of a device.
fn driver(options: &Options) -> &str {
    let first = options.pairs.first().filter(|(_, value)| value.is_null());
    options.get("driver").or(first.map(|(key, _)| key.as_str())).unwrap_or_default()
}

fn plain(file: &str) -> &str {
    file.strip_prefix("file:").unwrap_or(file)
}

#[cfg(test)]
mod tests;
