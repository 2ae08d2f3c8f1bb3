//! Linux guests with several volumes. Below each mount point, the root volume hides an old file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::guest::Name;
use outrider_disk::{RangeSet, RawDisk};
use outrider_files::folder::{Folder, Options};
use outrider_files::volumes::path_of;
use outrider_files::walk::{WalkStep, walk_from};
use outrider_files::{GuestSource, TransferReport, VolumeSelector, Volumes, transfer};
use outrider_proto::manifest::{MountedData, RecordedMount};
use tempfile::TempDir;

use super::made::{have, place, run, text, tree};

const TOOLS: [&str; 2] = ["mke2fs", "sgdisk"];
const UUID: &str = "11111111-2222-3333-4444-555555555555";
const PART: &str = "aaaaaaaa-2222-3333-4444-555555555555";

/// A disk with one ext4 partition. A content that begins with `->` makes a link, a name that ends
/// with `/` a folder.
fn disk(dir: &TempDir, files: &[(&str, &str)], options: &[&str]) -> PathBuf {
    let root = tempfile::tempdir_in(dir).expect("a folder").keep();
    for (name, content) in files {
        let path = root.join(name);
        std::fs::create_dir_all(path.parent().expect("below the root")).expect("folders");
        match content.strip_prefix("->") {
            Some(target) => std::os::unix::fs::symlink(target, path),
            None if name.ends_with('/') => std::fs::create_dir_all(path),
            None => std::fs::write(path, content),
        }
        .expect("made");
    }
    let image = root.with_extension("raw");
    std::fs::File::create(&image).and_then(|file| file.set_len(4 << 20)).expect("a new file");
    let fixed = ["-q", "-F", "-t", "ext4", "-O", "^has_journal", "-E", "offset=1048576,nodiscard"];
    run("mke2fs", &[&fixed[..], options, &["-d", text(&root), text(&image), "2M"]].concat());
    // One primary partition of 2 MiB at 1 MiB, on a disk with the signature 0xabcd.
    let mut bytes = std::fs::read(&image).expect("just made");
    bytes[440..444].copy_from_slice(&0xabcd_u32.to_le_bytes());
    bytes[450] = 0x83;
    bytes[454..462].copy_from_slice(&[2048_u32, 4096].map(u32::to_le_bytes).concat());
    bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
    std::fs::write(&image, bytes).expect("written");
    image
}

fn root(dir: &TempDir, fstab: &str, more: &[(&str, &str)]) -> PathBuf {
    let files = [
        ("etc/fstab", fstab),
        ("var/log", "log"),
        ("var/db/table", "stale"),
        ("var/db/old", "stale"),
    ];
    let image = disk(dir, &[&files[..], more].concat(), &["-L", "root"]);
    let mut bytes = std::fs::read(&image).expect("just made");
    bytes[440] = 1;
    std::fs::write(&image, bytes).expect("written");
    image
}

fn data(dir: &TempDir) -> PathBuf {
    disk(dir, &[("table", "current"), ("sub/deep", "deep")], &["-U", UUID, "-L", "my data"])
}

fn open(images: &[&Path]) -> Volumes {
    let source = |image: &&Path| GuestSource {
        slot: String::new(),
        name: "disk".into(),
        disk: Arc::new(RawDisk::open(image).expect("just made")),
        left_out: RangeSet::new(),
    };
    Volumes::open(images.iter().map(source).collect())
}

/// The partitions of these disks, as the volumes of a machine with these names.
fn machine(volumes: &[(&str, &PathBuf)]) -> Volumes {
    let source = |(slot, image): &(&str, &PathBuf)| {
        let volume = image.with_extension("volume");
        let bytes = std::fs::read(image).expect("just made");
        std::fs::write(&volume, &bytes[1 << 20..]).expect("written");
        GuestSource {
            slot: (*slot).to_owned(),
            name: "volume".into(),
            disk: Arc::new(RawDisk::open(&volume).expect("just made")),
            left_out: RangeSet::new(),
        }
    };
    Volumes::open(volumes.iter().map(source).collect())
}

fn get(volumes: &Volumes, path: &str) -> Result<String, String> {
    let place = volumes
        .locate(&VolumeSelector::default(), path.as_bytes(), true)
        .map_err(|e| e.to_string())?;
    let content = place.content(&place.stat().expect("readable")).expect("a file");
    Ok(String::from_utf8(content.head().expect("readable")).expect("text"))
}

/// The report, and the restored files as `PATH=CONTENT`.
fn restore(volumes: &Volumes, path: &str) -> (TransferReport, Vec<String>) {
    let to = tempfile::tempdir().expect("a folder");
    let mut folder = Folder::open(to.path(), Options::default()).expect("opens");
    let report = transfer(&[place(volumes, path)], &mut folder, &mut |_| {}).expect("it ends");
    let files = tree(to.path()).into_iter().filter(|(_, facts)| facts.kind == 'f');
    (
        report,
        files
            .map(|(path, f)| format!("{}={}", path.display(), String::from_utf8_lossy(&f.content)))
            .collect(),
    )
}

#[test]
fn a_walk_continues_at_any_entry_with_exactly_the_remaining_steps() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let fstab = format!("UUID={UUID} /var/db ext4 defaults\nUUID={UUID} /absent/db ext4 defaults");
    let more = [("etc/a/b", ""), ("etc/a.txt", ""), ("www/index", "")];
    let volumes = open(&[&root(&dir, &fstab, &more), &data(&dir)]);
    let steps_from = |first: &[Name]| {
        let mut steps = Vec::new();
        let Ok(()) = walk_from(&place(&volumes, "/"), first, &mut |path, step| {
            steps.push((path.to_vec(), matches!(step, WalkStep::Entry { .. })));
            Ok::<_, std::convert::Infallible>(())
        });
        steps
    };

    let all = steps_from(&[]);
    assert!(all.iter().any(|(path, _)| path_of(path) == "/var/db/sub/deep"), "{all:?}");
    assert_eq!(all.last().map(|(path, _)| path_of(path)).as_deref(), Some("/absent/db"));
    for (first, _) in all.iter().filter(|(_, is_entry)| *is_entry) {
        let skipped = all.iter().take_while(|(path, _)| path != first).count();
        assert_eq!(steps_from(first), all[skipped..], "{first:?}");
    }
}

#[test]
fn a_mounted_volume_is_entered_however_its_device_is_named() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let (mbr, gpt) = (data(&dir), data(&dir));
    run("sgdisk", &["-g", "-u", &format!("1:{PART}"), "-c", "1:db", text(&gpt)]);
    for (device, data) in [
        (&*format!("UUID={UUID}"), &mbr),
        (&format!("/dev/disk/by-uuid/{UUID}"), &mbr),
        (r"LABEL=my\040data", &mbr),
        (r"/dev/disk/by-label/my\x20data", &mbr),
        ("PARTUUID=0000abcd-01", &mbr),
        (&format!("/dev/disk/by-partuuid/{PART}"), &gpt),
        ("PARTLABEL=db", &gpt),
        ("/dev/sdb1", &gpt),
    ] {
        let volumes = open(&[&root(&dir, &format!("{device} /var/db/ ext4 defaults"), &[]), data]);
        let (report, files) = restore(&volumes, "/var");
        assert_eq!(
            files,
            ["var/db/sub/deep=deep", "var/db/table=current", "var/log=log"],
            "{device}"
        );
        assert_eq!(report.problems, [], "{device}");
        assert_eq!(report.mounts.len(), usize::from(device == "/dev/sdb1"), "a note on a guess");
        assert_eq!(restore(&volumes, "/var/db").1, ["db/sub/deep=deep", "db/table=current"]);
        assert_eq!(get(&volumes, "/var/db/table").as_deref(), Ok("current"), "{device}");
        assert!(get(&volumes, "/var/db/old").is_err(), "{device}: a hidden file");
    }
}

#[test]
fn a_logical_volume_is_found_by_its_id_and_by_its_mapped_name() {
    // The members of `vol-grp`, as lvm2 wrote them. `lin-ear` begins at 1 MiB of the first one.
    const STARTS: [&[u8]; 2] = [
        include_bytes!("../../../disk/tests/guest/lvm/a.start"),
        include_bytes!("../../../disk/tests/guest/lvm/b.start"),
    ];
    const BY_GROUP: &str = "/dev/disk/by-id/dm-uuid-LVM-DC1GXw7I1EFfT1kVClLo5QsPe0BerBcA";
    const VOLUME: &str = "OM1czKG9XimggbkjPqIezVoUY3ThMSbb";
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let members = [data(&dir), dir.path().join("b.raw")];
    for (path, start) in members.iter().zip(STARTS) {
        let file = std::fs::File::options().write(true).create(true).truncate(false).open(path);
        let mut file = file.expect("opens");
        std::io::Write::write_all(&mut file, start).expect("written");
        file.set_len(64 << 20).expect("grown");
    }
    for (device, exists) in [
        (&*format!("{BY_GROUP}{VOLUME}"), true),
        ("/dev/mapper/vol--grp-lin--ear", true),
        ("/dev/disk/by-id/dm-name-vol--grp-lin--ear", true),
        ("/dev/vol-grp/lin-ear", true),
        (&format!("{BY_GROUP}{}", VOLUME.to_lowercase()), false),
        (BY_GROUP, false),
        ("/dev/mapper/vol-grp-lin-ear", false),
    ] {
        let root = root(&dir, &format!("{device} /var/db ext4 defaults"), &[]);
        match get(&open(&[&root, &members[0], &members[1]]), "/var/db/table") {
            Ok(content) => assert!(exists && content == "current", "{device}: {content}"),
            Err(refused) => assert!(!exists && refused.contains(device), "{device}: {refused}"),
        }
    }
}

#[test]
fn nothing_is_read_from_beneath_a_mount_whose_device_is_unknown() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let (one, clone) = (data(&dir), data(&dir));
    let by_id = format!("UUID={UUID}");
    for (device, options, others) in [
        (&*by_id, "defaults", vec![]),
        (&by_id, "defaults", vec![&*one, &clone]),
        (&by_id, "noauto", vec![&one]),
        ("/dev/sdb1", "defaults", vec![&one, &clone]),
        ("/dev/sdc1", "nofail", vec![&one]),
        ("/dev/mapper/crypt", "defaults", vec![&one]),
        ("/dev/md0", "defaults", vec![&one]),
        ("/dev/disk/by-id/wwn-0x6002-part1", "defaults", vec![&one]),
    ] {
        let root = root(&dir, &format!("{device} /var/db ext4 {options}"), &[]);
        let volumes = open(&[&[&*root], &others[..]].concat());
        let refused = get(&volumes, "/var/db/table").expect_err(device);
        assert!(refused.contains(device) && refused.contains("on /var/db"), "{refused}");
        let (report, files) = restore(&volumes, "/var");
        assert_eq!((report.problem_count, &*report.problems[0].0), (1, "/var/db"), "{device}");
        assert_eq!(files, ["var/log=log"], "{device}");
        // On request, the volume's own files are there, with a note.
        let choice = VolumeSelector { disk: Some(1), volume: None };
        let hidden = volumes.locate(&choice, b"/var/db/table", true).expect("there");
        assert!(hidden.doubts().iter().any(|doubt| doubt.contains(device)), "{device}");
    }
}

#[test]
fn of_disks_that_look_alike_the_one_that_was_last_mounted_there_is_taken() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let used = disk(&dir, &[("table", "used")], &["-M", "/var/db"]);
    let volumes = open(&[&root(&dir, "/dev/sdb1 /var/db ext4", &[]), &data(&dir), &used]);
    assert_eq!(get(&volumes, "/var/db/table").as_deref(), Ok("used"));
}

#[test]
fn links_binds_units_and_nested_mounts_give_the_tree_of_the_guest() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let fstab = format!(
        "/var/db/sub /srv none bind\nUUID={UUID} /link ext4\ntmpfs /tmp tmpfs\n\
         /dev/sr0 /cdrom iso9660 user,noauto\nLABEL=root / ext4\n"
    );
    let unit = "[Mount]\nWhat=LABEL=inner\nWhere=/var/db/sub\n";
    let more = [
        ("link", "->/var/db"),
        ("srv/hidden", "stale"),
        ("tmp/hidden", "stale"),
        ("cdrom/", ""),
        ("etc/systemd/system/var-db-sub.mount", unit),
        ("etc/systemd/system/local-fs.target.wants/var-db-sub.mount", "->../var-db-sub.mount"),
    ];
    // A copy of an `fstab` does not make a volume the root.
    let inner =
        disk(&dir, &[("etc/fstab", "LABEL=root / ext4"), ("up", "->/var/log")], &["-L", "inner"]);
    let volumes = open(&[&inner, &root(&dir, &fstab, &more), &data(&dir)]);
    for (path, content) in [
        ("/link/table", "current"),
        ("/var/db/../db/table", "current"),
        ("/var/db/sub/up", "log"),
        ("/srv/up", "log"),
        ("/table", "current"),
    ] {
        assert_eq!(get(&volumes, path).as_deref(), Ok(content), "{path}");
    }
    assert!(place(&volumes, "/table").doubts().concat().contains("root volume has no /table"));
    let (report, files) = restore(&volumes, "/");
    assert_eq!((report.problem_count, report.mounts.len()), (0, 2), "{report:?}");
    assert!(
        !files.iter().any(|file| file.ends_with("stale") || file.ends_with("deep")),
        "{files:?}"
    );
    for file in ["srv/etc/fstab=LABEL=root / ext4", "var/db/sub/etc/fstab=LABEL=root / ext4"] {
        assert!(files.iter().any(|found| found == file), "{file}: {files:?}");
    }
}

#[test]
fn a_mount_point_that_is_missing_is_named() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let volumes =
        open(&[&root(&dir, &format!("UUID={UUID} /var/no/where ext4"), &[]), &data(&dir)]);
    assert_eq!(restore(&volumes, "/var").0.problems[0].0, "/var/no/where");
    assert_eq!(get(&volumes, "/var/no/where/table").as_deref(), Ok("current"));
}

#[test]
fn paths_are_refused_if_the_table_of_mounts_cannot_be_read() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let volumes = open(&[&root(&dir, &"#\n".repeat(200_000), &[])]);
    let refused = get(&volumes, "/var/db/table").expect_err("its mounts are unknown");
    assert!(refused.contains("/etc/fstab: it is larger than 256 KiB"), "{refused}");
}

#[test]
fn a_path_of_a_machine_is_read_only_from_the_volume_that_was_mounted_there() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let current = data(&dir);
    let old_root = root(&dir, "", &[("only", "stale"), ("link", "->/var/db")]);
    let bare_root = disk(&dir, &[("var/db/table", "stale")], &[]);
    let outdated_root = root(&dir, "/old/var/db /var/db none bind", &[]);

    for system in [None, Some(("/", &bare_root)), Some(("/", &outdated_root))] {
        let others = [("/old", &old_root), ("/var/db", &current)];
        let volumes = machine(&[&others[..], system.as_slice()].concat());
        assert_eq!(get(&volumes, "/var/db/table").as_deref(), Ok("current"));
        assert_eq!(get(&volumes, "/old/only").as_deref(), Ok("stale"));
        for path in ["/only", "/table", "/link/table", "/var/db/old", "/old/../only"] {
            get(&volumes, path).expect_err(path);
        }
    }

    let volumes = machine(&[("/", &bare_root), ("/var/db", &current)]);
    assert_eq!(restore(&volumes, "/var").1, ["var/db/sub/deep=deep", "var/db/table=current"]);
}

#[test]
fn recorded_mounts_count_instead_of_the_fstab() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let system = root(&dir, "none /var tmpfs", &[]);
    let current = data(&dir);

    let mount = |point: &str, data| RecordedMount { point: point.into(), device: "d".into(), data };
    let folder =
        |slot: &str, folder: &str| MountedData::Volume { slot: slot.into(), folder: folder.into() };
    let with_database_on = |data| {
        let mounts = vec![mount("/", folder("/", "/")), mount("/var/db", data)];
        machine(&[("/", &system), ("/dev/sdb", &current)]).with_mounts(mounts)
    };

    let volumes = with_database_on(folder("/dev/sdb", "/sub"));
    assert_eq!(restore(&volumes, "/var").1, ["var/db/deep=deep", "var/log=log"]);

    for missing in [MountedData::OtherDevice, folder("/gone", "/"), folder("/dev/sdb", "/gone")] {
        let (report, files) = restore(&with_database_on(missing), "/var");
        assert_eq!(files, ["var/log=log"]);
        assert_eq!(report.problem_count, 1);
    }
}

#[test]
fn a_file_of_a_volume_has_the_path_at_which_the_guest_sees_it() {
    if !have(&TOOLS) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let system = root(&dir, &format!("UUID={UUID} /var/db ext4"), &[]);
    let volumes = open(&[&system, &data(&dir)]);
    let path_in_guest = |volume: usize, path: &str| {
        let names: Vec<_> = path.split('/').map(Name::from).collect();
        volumes.path_in_guest(&volumes.volumes[volume], &names).as_deref().map(path_of)
    };

    assert_eq!(path_in_guest(0, "var/log").as_deref(), Some("/var/log"));
    assert_eq!(path_in_guest(1, "sub/deep").as_deref(), Some("/var/db/sub/deep"));
    assert_eq!(path_in_guest(0, "var/db/table"), None, "the mount hides it");
}

#[test]
fn a_drive_letter_selects_the_volume_of_a_windows_machine() {
    if !have(&TOOLS) {
        return;
    }
    // On ext4, the drive letter is the name of a folder.
    let dir = tempfile::tempdir().expect("a folder");
    let system = disk(&dir, &[("d:/both", "stale"), ("d:/only", ""), ("e:/only", "")], &[]);
    let volumes = machine(&[("C:", &system), ("D:", &disk(&dir, &[("d:/both", "current")], &[]))]);

    assert_eq!(get(&volumes, "d:/both").as_deref(), Ok("current"));
    get(&volumes, "d:/only").expect_err("it is on another drive");
    assert!(
        get(&volumes, "e:/only").expect_err("no such drive").contains("drive E: cannot be found")
    );
}
