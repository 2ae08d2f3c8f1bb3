//! Reads the files that a power cut has left. A real kernel mounts each disk, replays the journal
//! of its file system, and copies the files.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::machine::{AttachedDisk, Machine, Tools};

/// Maximum number of disks of one machine, besides the output disk. The slots of its PCI bus limit
/// it.
pub const DISKS: usize = 24;
/// Size of the output disk in bytes; the image is sparse.
const OUTPUT_DISK_BYTES: u64 = 8 << 30;

const JOB: &str = r#"
number=0
for disk in $(ls /sys/block | grep '^vd' | grep -v '^vda$'); do
    mkdir -p /cuts/$number
    # Copies of one XFS have one id.
    mount -t ext4 /dev/$disk /cuts/$number 2>/dev/null || mount -t xfs -o nouuid /dev/$disk /cuts/$number ||
        echo "RECOVER: disk $number does not mount"
    number=$((number + 1))
done
tar cf /dev/vda -C /cuts . && sync && echo "RECOVER: all files"
poweroff -f
"#;

/// Copies the files of each image to its own folder below `dir`. Returns the folders in the order
/// of the images.
///
/// # Panics
/// If a disk does not mount, because file systems must survive power cuts.
pub async fn files(tools: &Tools, dir: &Path, images: &[PathBuf]) -> Vec<PathBuf> {
    assert!(images.len() <= DISKS, "{} disks at most", DISKS);
    let answer = dir.join("recovered.tar");
    std::fs::File::create(&answer).and_then(|f| f.set_len(OUTPUT_DISK_BYTES)).expect("room");
    let initramfs = tools.initramfs(JOB, |_| Ok(())).expect("an initramfs");
    let mut disks = vec![AttachedDisk::Image(&answer)];
    disks.extend(images.iter().map(|image| AttachedDisk::Image(image)));
    let machine = Machine::start(tools, dir, "recover", &initramfs, &disks, &[]);
    let mut machine = machine.expect("QEMU starts");
    machine.off().await;
    let console = machine.console();
    assert!(
        console.contains("RECOVER: all files") && !console.contains("does not mount"),
        "every disk mounts after its cut:\n{}",
        machine.tail()
    );
    let into = dir.join("recovered");
    let _ = std::fs::remove_dir_all(&into);
    std::fs::create_dir(&into).expect("a folder");
    let tar = Command::new("tar").arg("xf").arg(&answer).arg("-C").arg(&into).status();
    assert!(tar.expect("tar starts").success(), "the files are unpacked");
    std::fs::remove_file(&answer).expect("removed");
    (0..images.len()).map(|number| into.join(number.to_string())).collect()
}
