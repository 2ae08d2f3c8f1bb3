//! Makes images with external tools, and scans them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use outrider_disk::{RangeSet, RawDisk, ReadDisk};
use outrider_files::{GuestSource, OpenedPoint};
use outrider_proto::ids::PointId;
use outrider_proto::scan::{Coverage, PointScan, RuleFile, RuleKind, ScanError};
use outrider_scan::point::{Activity, Baseline, Journal, Scan, ScanLimits};
use outrider_scan::rules::Rules;

/// Rules with the paths that they match.
pub(crate) type Matches = BTreeSet<(String, String)>;

pub(crate) fn command(tool: &str) -> Command {
    Command::new(outrider_prerequisites::program(tool).expect("it is installed"))
}

pub(crate) fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

pub(crate) fn empty_image(image: &Path) {
    File::create(image).and_then(|file| file.set_len(32 << 20)).expect("an image");
}

/// An ext4 image with these files. All such images have one id, like the points of one volume.
pub(crate) fn ext4_with(dir: &Path, files: &[(&str, &[u8])]) -> PathBuf {
    let folder = tempfile::tempdir_in(dir).expect("a folder").keep();
    let root = folder.join("root");
    for (path, content) in files {
        let file = root.join(path);
        fs::create_dir_all(file.parent().expect("a parent")).expect("a folder");
        fs::write(file, content).expect("written");
    }

    let image = folder.join("image");
    empty_image(&image);
    let options = "-qF -t ext4 -b 4096 -O ^metadata_csum -U 11111111-2222-4333-8444-555555555555";
    output_of(command("mke2fs").args(options.split(' ')).arg("-d").args([&root, &image]));
    image
}

pub(crate) fn open(image: &Path) -> OpenedPoint {
    open_disk(Arc::new(RawDisk::open(image).expect("an image")))
}

pub(crate) fn open_disk(disk: Arc<dyn ReadDisk>) -> OpenedPoint {
    let source =
        GuestSource { name: "disk".into(), slot: "0".into(), disk, left_out: RangeSet::new() };
    OpenedPoint::of_sources(vec![source])
}

pub(crate) fn rule_file(name: &str, text: &str) -> RuleFile {
    let kind = match name {
        "hashes" => RuleKind::Hashes,
        "names" => RuleKind::Names,
        _ => RuleKind::Yara,
    };
    RuleFile { name: name.into(), kind, text: text.into() }
}

pub(crate) struct Scanner {
    pub(crate) rules: Rules,
    pub(crate) limits: ScanLimits,
}

impl Scanner {
    pub(crate) fn new(files: &[(&str, &str)]) -> Self {
        let files = Vec::from_iter(files.iter().map(|(name, text)| rule_file(name, text)));
        Self { rules: Rules::compile(&files).expect("valid rules"), limits: ScanLimits::default() }
    }

    pub(crate) fn try_scan(
        &self,
        point: &OpenedPoint,
        baseline: Option<Baseline>,
    ) -> Result<PointScan, ScanError> {
        let scan = Scan {
            rules: &self.rules,
            limits: &self.limits,
            journal: &Journal::default(),
            record: &drop,
            activity: &Activity::default(),
        };
        scan.run(PointId::random(), point, baseline)
    }

    pub(crate) fn scan(&self, image: &Path) -> PointScan {
        self.try_scan(&open(image), None).expect("a result")
    }

    /// Fails unless the result is that of a scan of all files.
    pub(crate) fn scan_from(&self, earlier: &Path, result: &PointScan, image: &Path) -> PointScan {
        let baseline = Baseline { point: &open(earlier), result };
        let incremental = self.try_scan(&open(image), Some(baseline)).expect("a result");

        let full = self.scan(image);
        let Coverage { scanned_files, scanned_bytes, .. } = incremental.coverage;
        let coverage = Coverage { scanned_files, scanned_bytes, ..full.coverage };
        assert_eq!(incremental, PointScan { point: incremental.point, coverage, ..full });
        incremental
    }
}

pub(crate) fn matches_of(result: &PointScan) -> Matches {
    result.matches.iter().map(|found| (found.rule.clone(), found.file.path.clone())).collect()
}

pub(crate) fn matches(pairs: &[(&str, &str)]) -> Matches {
    pairs.iter().map(|(rule, path)| ((*rule).to_owned(), (*path).to_owned())).collect()
}

pub(crate) fn unread_paths(result: &PointScan) -> Vec<&str> {
    result.unread.iter().map(|part| &*part.place.path).collect()
}
