//! Scans of 100,000 files beside `yara` on the mounted volume, with a public rule set. It needs
//! root, an optimised program, and a machine without other load.
//!
//! ```sh
//! OUTRIDER_RULES=FOLDER cargo test --release --test end_to_end benchmarks::scans:: -- \
//!     --ignored --nocapture --test-threads 1
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use outrider_api::{BackupKind, ScanReport};
use outrider_scan::point::ScanLimits;
use outrider_tests::command::{cli, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::backup::page_files::{as_vhdx, make, run};

const FILES: u32 = 100_000;
const POINTS: u32 = 30;
/// Of these, three in five are rewritten, one is added and one is deleted.
const DAILY_CHANGES: u32 = FILES / 50;
const IMAGE_BYTES: u64 = 1536 * MIB;
/// The files are cut from this much of the system's programs and documents.
const POOL_BYTES: usize = 256 << 20;
const STAND_INS: usize = 60;

/// A volume that is mounted until this is dropped.
struct Mount {
    image: PathBuf,
    root: PathBuf,
}

impl Mount {
    fn new(image: &Path, is_ntfs: bool) -> Self {
        let root = image.with_extension("mounted");
        fs::create_dir_all(&root).expect("a folder");
        let options = if is_ntfs { ["-t", "ntfs-3g"] } else { ["-o", "loop"] };
        run("mount", &[&options[..], &[text(image), text(&root)]].concat());
        Self { image: image.into(), root }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.root).status();
        // ntfs-3g holds a lock on the image until it has written everything.
        if let Ok(image) = File::options().write(true).open(&self.image) {
            let _ = rustix::fs::fcntl_lock(&image, rustix::fs::FlockOperation::LockExclusive);
        }
    }
}

struct Guest {
    random: StdRng,
    pool: Vec<u8>,
    files: Vec<u32>,
    next_file: u32,
}

impl Guest {
    fn new() -> Self {
        let mut pool = Vec::new();
        for folder in ["/usr/bin", "/usr/share"] {
            let end = pool.len() + POOL_BYTES / 2;
            for file in files_below(Path::new(folder)) {
                if pool.len() < end {
                    pool.extend_from_slice(&fs::read(file).unwrap_or_default());
                }
            }
        }
        Self { random: StdRng::seed_from_u64(1), pool, files: Vec::new(), next_file: 0 }
    }

    fn path(root: &Path, file: u32) -> PathBuf {
        root.join(format!("{}/{}/file-{file}.dat", file / 2000, file / 50))
    }

    fn add(&mut self, root: &Path) {
        let path = Self::path(root, self.next_file);
        if self.next_file.is_multiple_of(50) {
            fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        }
        self.write(&path);
        self.files.push(self.next_file);
        self.next_file += 1;
    }

    /// One file in five begins like a Windows program, so that no rule can skip it.
    fn write(&mut self, path: &Path) {
        let max_length = if self.random.random_ratio(1, 100) { 800_000 } else { 10_000 };
        let length = self.random.random_range(100..max_length);
        let start = self.random.random_range(0..self.pool.len() - length);
        let head: &[u8] = if self.random.random_ratio(1, 5) { b"MZ" } else { b"" };
        fs::write(path, [head, &self.pool[start..start + length]].concat()).expect("written");
    }

    fn work(&mut self, root: &Path) {
        for change in 0..DAILY_CHANGES {
            let index = self.random.random_range(0..self.files.len());
            match change % 5 {
                0 => self.add(root),
                1 => {
                    fs::remove_file(Self::path(root, self.files.swap_remove(index))).expect("gone");
                }
                _ => self.write(&Self::path(root, self.files[index])),
            }
        }
    }
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let found = Command::new("find").arg(folder).args(["-type", "f"]).output().expect("it runs");
    let paths = String::from_utf8_lossy(&found.stdout);
    BTreeSet::from_iter(paths.lines().map(PathBuf::from)).into_iter().collect()
}

/// The header of a program, and then the hexadecimal strings of a file of rules. Nothing can run it.
fn stand_in(rules: &str) -> Vec<u8> {
    let mut content = b"MZ".to_vec();
    for string in rules.split("= {").skip(1).filter_map(|rest| rest.split('}').next()) {
        let digits = string.split_whitespace().map(|byte| byte.replace('?', "0"));
        content.extend(digits.filter_map(|byte| u8::from_str_radix(&byte, 16).ok()));
    }
    content
}

/// Makes `known` equal to the image, and returns the ranges that have differed.
fn changed_ranges(image: &Path, known: &mut [u8]) -> Vec<(u64, u64)> {
    const BLOCK: usize = 4096;
    let image = File::open(image).expect("the image");
    let mut ranges = Vec::<(u64, u64)>::new();
    let mut block = [0; BLOCK];

    for (offset, old) in (0..).step_by(BLOCK).zip(known.chunks_mut(BLOCK)) {
        image.read_exact_at(&mut block, offset).expect("a block");
        if *old != block {
            old.copy_from_slice(&block);
            match ranges.last_mut() {
                Some((start, length)) if *start + *length == offset => *length += BLOCK as u64,
                _ => ranges.push((offset, BLOCK as u64)),
            }
        }
    }
    ranges
}

/// Seconds, and each rule with its path.
type Measurement = (f64, BTreeSet<(String, String)>);

fn measure_yara(rule_files: &[PathBuf], root: &Path) -> Measurement {
    let mut yara = Command::new("yara");
    yara.args(["-w", "-r", "-p", &ScanLimits::default().threads.to_string()]);
    for (namespace, file) in rule_files.iter().enumerate() {
        yara.arg(format!("n{namespace}:{}", file.display()));
    }

    let start = Instant::now();
    let output = yara.arg(root).output().expect("it runs");
    let seconds = start.elapsed().as_secs_f64();
    assert!(output.status.success(), "{output:?}");

    let lines = String::from_utf8_lossy(&output.stdout).replace(text(root), "");
    let matches = lines.lines().filter_map(|line| line.split_once(' '));
    (seconds, matches.map(|(rule, path)| (rule.to_owned(), path.to_owned())).collect())
}

/// Of the findings, only those in the newest point.
fn measure_scan(fabric: &Fabric, rules: &str, selection: &str, newest: &str) -> Measurement {
    let args = ["scan", "run", "--vm", "files", selection, "--again", "--wait", "--json"];
    let start = Instant::now();
    let outcome = cli(fabric, &[&args[..], &["--rules", rules]].concat());
    let seconds = start.elapsed().as_secs_f64();

    let report: ScanReport =
        serde_json::from_str(&outcome.stdout).unwrap_or_else(|_| panic!("{outcome:?}"));
    assert_eq!(report.unread, []);
    println!("{selection}: {:?}", report.job.scan.expect("a scan").counts);
    let findings = report.findings.into_iter().filter(|found| found.last_point.point_id == newest);
    (seconds, findings.map(|found| (found.rule, found.path)).collect())
}

async fn measure(is_ntfs: bool) {
    let rules = std::env::var("OUTRIDER_RULES").expect("OUTRIDER_RULES names a folder of rules");
    let mut rule_files = files_below(Path::new(&rules));
    rule_files.retain(|file| file.extension().is_some_and(|end| end == "yar" || end == "yara"));

    let plan = Plan { hosts: vec!["alpha".into()], capacity: "20 GiB", ..Plan::default() };
    let fabric = Fabric::start(plan).await;
    let image = fabric.dir().join("guest.img");
    File::create(&image).and_then(|file| file.set_len(IMAGE_BYTES)).expect("an image");
    if is_ntfs {
        run("mkntfs", &["-FqQ", text(&image)]);
    } else {
        run("mke2fs", &["-qF", "-t", "ext4", "-N", "150000", text(&image)]);
    }

    let mut guest = Guest::new();
    let volume = Mount::new(&image, is_ntfs);
    for _ in 0..FILES {
        guest.add(&volume.root);
    }
    let step = rule_files.len().div_ceil(STAND_INS);
    for (number, file) in rule_files.iter().step_by(step).enumerate() {
        let content = stand_in(&fs::read_to_string(file).expect("rules"));
        fs::write(volume.root.join(format!("stand-in-{number}")), content).expect("written");
    }
    drop(volume);

    let mut known = fs::read(&image).expect("the image");
    make(&fabric, "files", as_vhdx(fabric.dir(), &known)).await;
    let mut newest = fabric.operator.backed_up("files", BackupKind::Full).await;
    for _ in 1..POINTS {
        guest.work(&Mount::new(&image, is_ntfs).root);
        let ranges = changed_ranges(&image, &mut known);
        fabric.lab.guest_copy("files", &image, ranges).await.expect("written");
        newest = fabric.operator.backed_up("files", BackupKind::Incremental).await;
    }

    // Its first run fills the page cache.
    let volume = Mount::new(&image, is_ntfs);
    measure_yara(&rule_files, &volume.root);
    let (yara, expected) = measure_yara(&rule_files, &volume.root);
    let (one, in_one) = measure_scan(&fabric, &rules, "--newest", &newest.point_id);
    let (all, in_all) = measure_scan(&fabric, &rules, "--all-points", &newest.point_id);

    let each = yara * f64::from(POINTS);
    println!("yara: {yara:.1} s, {} matches", expected.len());
    println!("one point: {one:.1} s, {:.1} times as fast", yara / one);
    println!("{POINTS} points: {all:.1} s, {:.1} times as fast as yara on each", each / all);
    assert!(!expected.is_empty(), "no stand-in matches these rules");
    assert_eq!([&in_one, &in_all], [&expected; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a benchmark, with rules that are not in the repository"]
async fn ext4_beside_yara() {
    measure(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a benchmark, with rules that are not in the repository"]
async fn ntfs_beside_yara() {
    measure(true).await;
}
