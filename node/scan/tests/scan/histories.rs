//! Generated histories. Each point has the matches that `yara` finds on the mounted volume, whether
//! it is scanned from the previous point or alone.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use outrider_prerequisites::have;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::images::{Matches, Scanner, command, empty_image, matches_of, output_of, unread_paths};

const CONTENT_RULES: &str = include_str!("content.yar");
const PATH_RULES: &str = include_str!("paths.yar");
const DAYS: usize = 6;
const STREAM: &str = ":hidden";
const MARKERS: [&[u8]; 5] = [
    b"stand-in tool",
    b"W\0I\0D\0E\0 \0t\0o\0o\0l\0",
    b"l`rjde!unnm",
    b"token=12345;",
    b"hex-7..B",
];

#[derive(Clone, Copy, PartialEq)]
enum FileSystem {
    Ext4,
    Ntfs,
}

/// Unmounted when it is dropped.
struct Mount {
    image: PathBuf,
    root: PathBuf,
}

impl Mount {
    fn new(image: &Path, file_system: FileSystem) -> Option<Self> {
        let root = image.with_extension("mounted");
        fs::create_dir_all(&root).expect("a folder");
        let (tool, options) = match file_system {
            FileSystem::Ext4 => ("mount", "loop,nodelalloc"),
            FileSystem::Ntfs => ("ntfs-3g", "compression,streams_interface=windows"),
        };

        let status = command(tool).args(["-o", options]).args([image, &root]).status();
        if !status.expect("it runs").success() {
            outrider_prerequisites::unsupported("the right to mount");
            return None;
        }
        Some(Self { image: image.into(), root })
    }

    /// The paths of all files and streams, from the volume's root.
    fn files(&self) -> Vec<String> {
        let found =
            output_of(command("find").arg(&self.root).args(["-type", "f", "-printf", "/%P\n"]));
        let paths = found.lines().flat_map(|path| [path.to_owned(), format!("{path}{STREAM}")]);
        let paths = BTreeSet::from_iter(paths.filter(|path| self.path(path).exists()));
        paths.into_iter().collect()
    }

    fn path(&self, on_volume: &str) -> PathBuf {
        self.root.join(on_volume.trim_start_matches('/'))
    }

    fn yara(&self, rules: &str) -> Matches {
        let rule_file = self.image.with_extension("yar");
        fs::write(&rule_file, rules).expect("written");

        let mut matches = Matches::new();
        for path in self.files() {
            let name = path.rsplit('/').next().expect("a name");
            let extension = name.rfind('.').map_or("", |dot| &name[dot..]);
            let mut yara = command("yara");
            for (variable, value) in
                [("filename", name), ("filepath", &path), ("extension", extension)]
            {
                yara.arg(format!("--define={variable}={value}"));
            }

            for line in output_of(yara.arg("-w").args([&rule_file, &self.path(&path)])).lines() {
                let (rule, _) = line.split_once(' ').expect("a rule and a file");
                matches.insert((rule.to_owned(), path.clone()));
            }
        }
        matches
    }

    fn sha256(&self, path: &str) -> String {
        output_of(command("sha256sum").arg(self.path(path)))[..64].to_owned()
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = command("umount").arg(&self.root).status();
        // ntfs-3g holds a lock on the image until it has written everything.
        if let Ok(image) = File::options().write(true).open(&self.image) {
            let _ = rustix::fs::fcntl_lock(&image, rustix::fs::FlockOperation::LockExclusive);
        }
    }
}

fn windows_program() -> Vec<u8> {
    let mut program = vec![0; 1024];
    program[..2].copy_from_slice(b"MZ");
    program[0x3c] = 0x40;
    program[0x40..0x46].copy_from_slice(b"PE\0\0\x4c\x01");
    program[0x54] = 0xe0;
    program[0x58..0x5a].copy_from_slice(b"\x0b\x01");
    program[0xb4] = 16;
    program
}

fn linux_program() -> Vec<u8> {
    let mut program = vec![0; 256];
    program[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
    program[16..21].copy_from_slice(b"\x02\0\x3e\0\x01");
    program[52] = 64;
    program
}

/// Changes a volume at random.
struct Guest {
    random: StdRng,
    file_system: FileSystem,
    names: u32,
}

impl Guest {
    fn install(&mut self, volume: &Mount) {
        for folder in ["docs/old", "packed"] {
            fs::create_dir_all(volume.path(folder)).expect("a folder");
        }
        if self.file_system == FileSystem::Ntfs {
            let (compressed, flags) = (0x810_u32.to_le_bytes(), rustix::fs::XattrFlags::empty());
            rustix::fs::setxattr(volume.path("packed"), "system.ntfs_attrib", &compressed, flags)
                .expect("a compressed folder");
        }

        let apart = |gap| [&b"FROM7"[..], &vec![b'.'; gap], b"aTO!"].concat();
        let random = self.noise(2000);
        for (path, content) in [
            ("docs/empty.txt", &b""[..]),
            ("docs/abc.txt", b"abc"),
            ("docs/key.bin", &random),
            ("docs/old/near.txt", &apart(6000)),
            ("packed/far.txt", &apart(90_000)),
            ("packed/again.txt", &b"again,".repeat(1200)),
            ("packed/too often.txt", &b"again,".repeat(1201)),
            ("docs/büro.exe", &windows_program()),
            ("docs/old/tool", &linux_program()),
        ] {
            fs::write(volume.path(path), content).expect("written");
        }
        for _ in 0..20 {
            fs::write(self.new_path(volume), self.content()).expect("written");
        }

        let sparse = File::create(volume.path("docs/sparse.db")).expect("a file");
        sparse.write_all_at(MARKERS[0], 400_000).expect("written");
        sparse.write_all_at(b"the end", 900_000).expect("written");
        self.write_fragmented(volume);
    }

    fn work(&mut self, volume: &Mount) {
        for _ in 0..8 {
            let mut files = volume.files();
            files.retain(|path| !path.ends_with(STREAM));
            let [file, other] = [(); 2].map(|()| volume.path(self.pick(&files)));
            let stream = PathBuf::from(format!("{}{STREAM}", file.display()));
            let is_ntfs = self.file_system == FileSystem::Ntfs;

            let done = match self.random.random_range(0..11) {
                0 => fs::write(self.new_path(volume), self.content()),
                1 => fs::remove_file(file),
                2 => fs::rename(file, self.new_path(volume)),
                3 => fs::hard_link(file, self.new_path(volume)),
                4 if file != other => {
                    let spare = self.new_path(volume);
                    let steps = [(&file, &spare), (&other, &file), (&spare, &other)];
                    steps.into_iter().try_for_each(|(from, to)| fs::rename(from, to))
                }
                5 | 6 if is_ntfs && stream.exists() => fs::remove_file(stream),
                5..=7 if is_ntfs => fs::write(stream, self.content()),
                _ => self.tamper(&file),
            };
            done.expect("the guest changes its files");
        }
    }

    /// Adds or wipes a marker, and keeps the file's size and time.
    fn tamper(&mut self, path: &Path) -> std::io::Result<()> {
        let content = fs::read(path)?;
        let marker = *self.pick(&MARKERS);
        if content.len() <= marker.len() {
            return Ok(());
        }

        let file = File::options().write(true).open(path)?;
        let modified = file.metadata()?.modified()?;
        let present = content.windows(MARKERS[0].len()).position(|window| window == MARKERS[0]);
        match present {
            Some(offset) => file.write_all_at(b"?", offset as u64)?,
            None => {
                let offset = self.random.random_range(0..content.len() - marker.len());
                file.write_all_at(marker, offset as u64)?;
            }
        }
        file.set_modified(modified)
    }

    /// Files that grow in turns, with a marker across each boundary of their pieces.
    fn write_fragmented(&mut self, volume: &Mount) {
        let create = |name| File::create(volume.path(name)).expect("a file");
        let mut files = ["docs/a.log", "docs/b.log"].map(create);
        for round in 0..12 {
            for file in &mut files {
                let mut piece = self.noise(8192);
                if round == 6 {
                    piece[8192 - 6..].copy_from_slice(&MARKERS[0][..6]);
                }
                piece[..7].copy_from_slice(&MARKERS[0][6..]);
                file.write_all(&piece).and_then(|()| file.sync_all()).expect("written");
                file.set_modified(UNIX_EPOCH + Duration::from_secs(1 << 30)).expect("a time");
            }
        }
    }

    fn content(&mut self) -> Vec<u8> {
        let length = *self.pick(&[40, 500, 5000, 70_000]);
        let mut content = if self.random.random() {
            self.noise(length)
        } else {
            b"a line of text\n".repeat(length / 15)
        };

        for marker in MARKERS {
            if self.random.random_ratio(1, 4) {
                let offset = self.random.random_range(0..content.len());
                content.splice(offset..offset, marker.iter().copied());
            }
        }
        let head: &[u8] = if self.random.random_ratio(1, 3) { b"MZ" } else { b"" };
        let tail: &[u8] = if self.random.random_ratio(1, 4) { b"the end" } else { b"" };
        [head, &content, tail].concat()
    }

    fn new_path(&mut self, volume: &Mount) -> PathBuf {
        self.names += 1;
        let folder = self.pick(&["", "docs", "packed"]);
        let extension = self.pick(&["txt", "exe"]);
        volume.path(&format!("{folder}/f{}.{extension}", self.names))
    }

    fn noise(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.random.fill_bytes(&mut bytes);
        bytes
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.random.random_range(0..items.len())]
    }
}

/// One point, and what the tools say about it.
struct Day {
    image: PathBuf,
    files: Vec<String>,
    hashes: Vec<String>,
    content_matches: Matches,
    path_matches: Matches,
}

fn history(dir: &Path, file_system: FileSystem, seed: u64) -> Option<Vec<Day>> {
    let image = dir.join("guest.img");
    empty_image(&image);
    match file_system {
        FileSystem::Ext4 => output_of(command("mke2fs").args(["-qF", "-t", "ext4"]).arg(&image)),
        FileSystem::Ntfs => output_of(command("mkntfs").arg("-FqQ").arg(&image)),
    };

    let mut guest = Guest { random: StdRng::seed_from_u64(seed), file_system, names: 0 };
    let mut days = Vec::new();
    for day in 0..DAYS {
        let volume = Mount::new(&image, file_system)?;
        match day {
            0 => guest.install(&volume),
            3 => fs::rename(volume.path("docs/old"), volume.path("moved")).expect("renamed"),
            _ => guest.work(&volume),
        }

        let files = volume.files();
        days.push(Day {
            image: dir.join(format!("{day}.img")),
            hashes: files.iter().map(|path| volume.sha256(path)).collect(),
            files,
            content_matches: volume.yara(CONTENT_RULES),
            path_matches: volume.yara(PATH_RULES),
        });
        drop(volume);
        fs::copy(&image, &days[day].image).expect("copied");
    }
    Some(days)
}

/// Scans each point from the previous one.
fn scan_all(scanner: &Scanner, days: &[Day]) -> Vec<outrider_proto::scan::PointScan> {
    let mut results = vec![scanner.scan(&days[0].image)];
    for [earlier, later] in days.array_windows() {
        let baseline = results.last().expect("the first");
        results.push(scanner.scan_from(&earlier.image, baseline, &later.image));
    }
    results
}

fn check_content_rules(days: &[Day]) {
    let results = scan_all(&Scanner::new(&[("content.yar", CONTENT_RULES)]), days);
    for (day, result) in days.iter().zip(&results) {
        assert_eq!(matches_of(result), day.content_matches, "{:?}", day.image);
        assert_eq!((result.coverage.files, &*result.unread), (day.files.len() as u64, &[][..]));
        for found in &result.matches {
            let index = day.files.binary_search(&found.file.path).expect("a file");
            assert_eq!(found.sha256, day.hashes[index], "{found:?}");
        }
    }

    let scanned = Vec::from_iter(results.iter().map(|result| result.coverage.scanned_files));
    assert!(scanned[1..].iter().all(|files| *files <= 16) && scanned[3] == 0, "{scanned:?}");

    let matched = days.iter().flat_map(|day| &day.content_matches).map(|(rule, _)| rule);
    let rule_count = CONTENT_RULES.lines().filter(|line| line.starts_with("rule ")).count();
    let matched = BTreeSet::from_iter(matched);
    assert_eq!(matched.len(), rule_count, "the history exercises only {matched:?}");
}

fn check_paths_and_lists(days: &[Day]) {
    let results = scan_all(&Scanner::new(&[("paths.yar", PATH_RULES)]), days);
    for (day, result) in days.iter().zip(&results) {
        assert_eq!(matches_of(result), day.path_matches, "{:?}", day.image);
    }

    let listed = BTreeSet::from_iter(days.iter().flat_map(|day| day.hashes.iter().step_by(7)));
    let hashes = String::from_iter(listed.iter().map(|hash| format!("{hash}  tool\n")));
    let results = scan_all(&Scanner::new(&[("hashes", &hashes), ("names", "*.exe")]), days);
    for (day, result) in days.iter().zip(&results) {
        let mut expected = Matches::new();
        for (path, hash) in day.files.iter().zip(&day.hashes) {
            if listed.contains(hash) {
                expected.insert((hash.clone(), path.clone()));
            }
            if path.ends_with(".exe") {
                expected.insert(("*.exe".into(), path.clone()));
            }
        }
        assert_eq!(matches_of(result), expected, "{:?}", day.image);
    }
}

/// A file in parts has the matches of the whole file, or else it is unread.
fn check_parts(days: &[Day]) {
    let is_long_jump = |rule: &str| ["far_apart", "bounded_jump"].contains(&rule);
    // A rule with a long jump and no other requirement is never certain in parts.
    let rules = CONTENT_RULES.replace("[-]", "[1]").replace("[5000-7000]", "[1]");
    let mut scanner = Scanner::new(&[("content.yar", &rules)]);
    scanner.limits.whole_file_bytes = 4000;
    scanner.limits.part_bytes = 20_001;

    for (day, result) in days.iter().zip(scan_all(&scanner, days)) {
        let unread = unread_paths(&result);
        let is_certain =
            |(rule, path): &&(String, String)| !is_long_jump(rule) && !unread.contains(&&**path);
        let found = matches_of(&result);
        let expected = Vec::from_iter(day.content_matches.iter().filter(is_certain));
        assert_eq!(Vec::from_iter(found.iter().filter(is_certain)), expected, "{:?}", day.image);
        assert!((1..day.files.len() / 3).contains(&unread.len()), "{unread:?}");
    }
}

fn check(file_system: FileSystem) {
    if !have(&["yara", "mke2fs", "mkntfs", "ntfs-3g"]) {
        return;
    }
    let seed = std::env::var("OUTRIDER_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let dir = tempfile::tempdir().expect("a folder");
    let Some(days) = history(dir.path(), file_system, seed) else { return };

    check_content_rules(&days);
    check_paths_and_lists(&days);
    check_parts(&days);
}

#[test]
fn each_point_of_ntfs_has_the_matches_of_yara() {
    check(FileSystem::Ntfs);
}

#[test]
fn each_point_of_ext4_has_the_matches_of_yara() {
    check(FileSystem::Ext4);
}
