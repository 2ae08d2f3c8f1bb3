//! Other implementations that read and write virtual disks.

#![allow(dead_code, reason = "each test program uses some of it")]

use std::path::{Path, PathBuf};
use std::process::Command;

/// Reads a chain, leaf first, with libvhdi into a raw file with holes.
const LIBVHDI: &str = r#"
import sys, pyvhdi
out, names = sys.argv[1], sys.argv[2:]
files = []
for name in names:
    f = pyvhdi.file()
    f.open(name)
    files.append(f)
for child, parent in zip(files, files[1:]):
    child.set_parent(parent)
size, step = files[0].get_media_size(), 1 << 20
with open(out, "wb") as raw:
    raw.truncate(size)
    for at in range(0, size, step):
        data = files[0].read_buffer_at_offset(min(step, size - at), at)
        if any(data):
            raw.seek(at)
            raw.write(data)
"#;

/// Whether QEMU's tools are installed.
pub(crate) fn qemu_is_there() -> bool {
    outrider_prerequisites::have(&["qemu-img", "qemu-io"])
}

/// Whether libvhdi is installed.
pub(crate) fn libvhdi_is_there() -> bool {
    let imported = Command::new("/usr/bin/python3").args(["-c", "import pyvhdi"]).output();
    let found = imported.is_ok_and(|out| out.status.success());
    if !found {
        outrider_prerequisites::missing("python3-libvhdi");
    }
    found
}

/// Runs a tool that must succeed, and returns its output.
pub(crate) fn run(tool: &str, args: &[&str]) -> String {
    let out = Command::new(tool).args(args).output().expect("it was there before");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(out.status.success(), "{tool} {args:?}: {}{}", text(&out.stdout), text(&out.stderr));
    text(&out.stdout)
}

pub(crate) fn name(path: &Path) -> &str {
    path.to_str().expect("temporary folders have Unicode names")
}

/// Lets libvhdi read a chain, leaf first, into a raw file.
pub(crate) fn read_with_libvhdi(chain: &[PathBuf], raw: &Path) {
    let mut args = vec!["-c", LIBVHDI, name(raw)];
    args.extend(chain.iter().map(|path| name(path)));
    run("/usr/bin/python3", &args);
}

/// Lets QEMU read a disk into a raw file.
pub(crate) fn read_with_qemu(format: &str, disk: &Path, raw: &Path) {
    run("qemu-img", &["convert", "-f", format, "-O", "raw", name(disk), name(raw)]);
}
