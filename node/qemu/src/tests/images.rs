//! Images that no VM has open, as the real `qemu-nbd` serves them.

use std::path::Path;
use std::process::Command;

use outrider_disk::ReadDisk;
use rustix::fs::OFlags;

use super::harness::qemu_is_missing;
use crate::image::reader;

const DISK_BYTES: usize = 1 << 20;
const FILLER: u8 = 7;

/// The flags with which any process has this file open.
fn open_flags(file: &Path) -> Vec<OFlags> {
    let entries = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten();

    let mut flags = Vec::new();
    for process in entries(Path::new("/proc")).map(|entry| entry.path()) {
        for handle in entries(&process.join("fd")) {
            if std::fs::read_link(handle.path()).is_ok_and(|target| target == file) {
                let info = process.join("fdinfo").join(handle.file_name());
                let info = std::fs::read_to_string(info).expect("the file is still open");
                let octal = info.lines().find_map(|line| line.strip_prefix("flags:\t"));
                let bits = u32::from_str_radix(octal.expect("flags"), 8).expect("a number");
                flags.push(OFlags::from_bits_retain(bits));
            }
        }
    }
    flags
}

fn create_chain(base: &Path, top: &Path) {
    std::fs::write(base, vec![FILLER; DISK_BYTES]).expect("written");

    let mut create = Command::new("qemu-img");
    create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).args([base, top]);
    assert!(create.status().expect("started").success());
}

fn assert_has_the_content(disk: &dyn ReadDisk) {
    let mut bytes = vec![0; DISK_BYTES];
    disk.read_at(0, &mut bytes).expect("read");
    assert!(bytes.iter().all(|byte| *byte == FILLER));
}

#[test]
fn each_file_of_a_chain_is_read_without_the_page_cache() {
    if qemu_is_missing() {
        return;
    }
    let temporary = tempfile::tempdir().expect("a folder");
    let folder = temporary.path().canonicalize().expect("its path");
    let [base, top] = ["base.raw", "top.qcow2"].map(|name| folder.join(name));
    create_chain(&base, &top);
    if rustix::fs::open(&base, OFlags::DIRECT, rustix::fs::Mode::empty()).is_err() {
        return outrider_prerequisites::unsupported("a file system with direct I/O");
    }

    let disk = reader::open(&top, 0).expect("opened");

    assert_has_the_content(&*disk);
    for file in [base, top] {
        let flags = open_flags(&file);
        let is_direct = |flags: &OFlags| flags.contains(OFlags::DIRECT);
        assert!(!flags.is_empty() && flags.iter().all(is_direct), "{file:?}: {flags:?}");
    }
}

/// A mounted `ramfs`, which has no direct I/O.
struct Ramfs(tempfile::TempDir);

impl Ramfs {
    fn mount() -> Option<Self> {
        let folder = tempfile::tempdir().expect("a folder");
        let mut mount = Command::new("mount");
        mount.args(["-t", "ramfs", "ramfs"]).arg(folder.path());
        mount.output().is_ok_and(|output| output.status.success()).then(|| Self(folder))
    }
}

impl Drop for Ramfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

#[test]
fn a_backing_file_without_direct_io_is_read_through_the_cache() {
    if qemu_is_missing() {
        return;
    }
    let Some(memory) = Ramfs::mount() else {
        return outrider_prerequisites::unsupported("the right to mount a ramfs");
    };
    let folder = tempfile::tempdir().expect("a folder");
    let top = folder.path().join("top.qcow2");
    create_chain(&memory.0.path().join("base.raw"), &top);

    assert_has_the_content(&*reader::open(&top, 0).expect("opened"));
}
