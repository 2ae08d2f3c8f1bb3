//! What a device holds, by its signature. Without udev, `lsblk` does not know it. Pure.

use uuid::Uuid;

/// All signatures lie this close to the start of a device.
pub(super) const HEAD_BYTES: u64 = 68 << 10;

/// The type as `lsblk` names it, the place and bytes of its signature, and the place of its id.
type Signature = (&'static str, usize, &'static [u8], Option<(usize, usize)>);

const SIGNATURES: [Signature; 11] = [
    ("xfs", 0, b"XFSB", Some((32, 16))),
    ("crypto_LUKS", 0, b"LUKS\xba\xbe", None),
    ("squashfs", 0, b"hsqs", None),
    ("LVM2_member", 512, b"LABELONE", None),
    ("btrfs", 0x1_0040, b"_BHRfS_M", Some((0x1_0020, 16))),
    ("vfat", 82, b"FAT32   ", Some((67, 4))),
    ("vfat", 54, b"FAT1", Some((39, 4))),
    ("ext4", 1080, b"\x53\xef", Some((1128, 16))),
    ("linux_raid_member", 4096, b"\xfc\x4e\x2b\xa9", None),
    ("swap", 4086, b"SWAPSPACE2", None),
    ("iso9660", 0x8001, b"CD001", None),
];

/// The type and the UUID, as `lsblk` would print them.
pub(super) fn identify(head: &[u8]) -> Option<(&'static str, Option<String>)> {
    let (kind, _, _, id) = SIGNATURES
        .into_iter()
        .find(|(_, at, magic, _)| head.get(*at..).is_some_and(|it| it.starts_with(magic)))?;
    let uuid = id.and_then(|(at, len)| match head.get(at..at + len)? {
        [a, b, c, d] => Some(format!("{d:02X}{c:02X}-{b:02X}{a:02X}")),
        bytes => Some(Uuid::from_slice(bytes).ok()?.to_string()),
    });
    Some((kind, uuid))
}
