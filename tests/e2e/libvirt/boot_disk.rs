//! A disk that boots the tests' guest from BIOS and from UEFI.

use std::path::Path;
use std::process::Command;

use outrider_qemulab::machine::KERNEL_OPTIONS;
use outrider_qemulab::{Installation, initramfs, modules};

const UEFI_LOADER: &str = "/usr/lib/systemd/boot/efi/systemd-bootx64.efi";

/// Whether such disks can be made. If not, the calling test is reported as skipped.
pub(super) fn is_possible() -> bool {
    let missing =
        [UEFI_LOADER, "/usr/share/OVMF"].into_iter().find(|file| !Path::new(file).exists());
    missing.inspect(|file| outrider_prerequisites::missing(file)).is_none()
        && outrider_prerequisites::have(&["syslinux", "mkfs.fat", "mcopy"])
}

/// Creates a raw image. Its guest waits for `disks` disks, this one included.
pub(super) fn create(path: &Path, installation: &Installation, disks: usize) {
    let tree = tempfile::tempdir().expect("a folder");
    let write = |name: &str, content: &[u8]| {
        let file = tree.path().join(name);
        std::fs::create_dir_all(file.parent().expect("a folder")).expect("created");
        std::fs::write(file, content).expect("written");
    };
    // The kernel unpacks one archive after the other, so this list of modules counts.
    let mut with_ide = initramfs::Archive::default();
    with_ide
        .modules(installation, &[&modules::GUEST[..], &["ata_piix", "sd_mod"]].concat())
        .expect("modules");
    write(
        "initrd",
        &[initramfs::build(installation).expect("an initramfs"), with_ide.finish()].concat(),
    );
    write("linux", &std::fs::read(&installation.kernel).expect("a kernel"));
    write("EFI/BOOT/BOOTX64.EFI", &std::fs::read(UEFI_LOADER).expect("a loader"));
    let options = format!("{KERNEL_OPTIONS} loglevel=5 outrider.disks={disks}");
    write(
        "loader/entries/guest.conf",
        format!("linux /linux\ninitrd /initrd\noptions {options}\n").as_bytes(),
    );
    write("syslinux.cfg", format!("default linux initrd=initrd {options}\n").as_bytes());
    run(Command::new("mkfs.fat").arg("-C").arg(path).arg("49152"));
    let files = std::fs::read_dir(tree.path())
        .expect("a folder")
        .map(|entry| entry.expect("a file").path());
    run(Command::new("mcopy").args(["-s", "-i"]).arg(path).args(files).arg("::"));
    run(Command::new("syslinux").arg("--install").arg(path));
}

pub(super) fn run(command: &mut Command) {
    let output = command.output().expect("it is installed");
    assert!(output.status.success(), "{command:?}: {output:?}");
}
