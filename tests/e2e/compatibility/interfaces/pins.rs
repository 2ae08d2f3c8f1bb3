//! Golden files that are sets of lines, and only grow.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

const ADD: &str = "OUTRIDER_GOLDEN=add cargo test --test end_to_end compatibility::interfaces::";

/// The folder that holds a folder for each version.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// The only folder to which lines are added.
pub(crate) fn current() -> PathBuf {
    root().join(env!("CARGO_PKG_VERSION"))
}

pub(crate) fn versions() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root()).expect("the folder of golden files");
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

/// The lines of `NAME.txt` of all versions.
pub(super) struct Pins {
    file: String,
    pub(super) lines: BTreeSet<String>,
}

impl Pins {
    pub(super) fn load(name: &str) -> Self {
        let file = format!("{name}.txt");
        let mut lines = BTreeSet::new();
        for path in versions().iter().map(|v| v.join(&file)).filter(|path| path.exists()) {
            let text = std::fs::read_to_string(path).expect("a golden file");
            lines.extend(text.lines().map(str::to_owned));
        }
        Self { file, lines }
    }

    pub(super) fn assert_equal(&self, found: &BTreeSet<String>) {
        self.assert_same(found, |_, _| false);
    }

    /// Compares the lines with what was found. `is_undecided` tells whether a set of lines neither
    /// has nor contradicts a line of the other set.
    pub(super) fn assert_same(
        &self,
        found: &BTreeSet<String>,
        is_undecided: impl Fn(&BTreeSet<String>, &str) -> bool,
    ) {
        let gone: Vec<_> =
            self.lines.difference(found).filter(|line| !is_undecided(found, line)).collect();
        assert!(gone.is_empty(), "{}: users rely on what is gone or changed: {gone:#?}", self.file);
        let mut new: Vec<_> = found.difference(&self.lines).collect();
        if std::env::var("OUTRIDER_GOLDEN").as_deref() == Ok("add") && !new.is_empty() {
            std::fs::create_dir_all(current()).expect("the repository is writable");
            let path = current().join(&self.file);
            let mut file = std::fs::File::options().create(true).append(true).open(path);
            let file = file.as_mut().expect("the repository is writable");
            new.drain(..).for_each(|line| writeln!(file, "{line}").expect("appended"));
        }
        new.retain(|line| !is_undecided(&self.lines, line));
        assert!(new.is_empty(), "no {} has {new:#?}\nadd them with: {ADD}", self.file);
    }
}
