//! Assigns each test to one suite. The head of `tests/suites.toml` explains the rules.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::inventory::Test;

/// The content of `tests/suites.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuiteTable {
    /// In the order of the file.
    #[serde(rename = "suite")]
    pub suites: Vec<Suite>,
}

/// Tests that one command runs together.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Suite {
    /// What `tests/run` takes as its argument.
    pub name: String,
    /// The command that runs it, which is its tier.
    pub run_by: String,
    /// Prefixes of the ids of ordinary tests.
    #[serde(default)]
    pub tests: Vec<String>,
    /// Prefixes of the ids of tests that are marked `#[ignore]`.
    #[serde(default)]
    pub ignored: Vec<String>,
}

/// A suite with the tests that belong to it.
#[derive(Debug)]
pub struct Assignment<'a> {
    /// The entry of the table.
    pub suite: &'a Suite,
    /// No other suite has any of these.
    pub tests: Vec<&'a Test>,
}

/// A way in which the table and the tests disagree.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// No command would run this test.
    #[error("{0} is in no tier; add it to a suite, under `ignored` if it is marked #[ignore]")]
    Unassigned(String),
    /// A test that is renamed would otherwise drop into a slower tier unnoticed.
    #[error("the entry {0} selects no test; correct it, or remove it if another entry has them")]
    UnusedEntry(String),
    /// Test runners select by name in all programs at once.
    #[error("tests with the name {0} are in different suites; rename one")]
    AmbiguousName(String),
}

/// One prefix of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry<'a> {
    prefix: &'a str,
    is_ignored: bool,
    suite_index: usize,
}

impl SuiteTable {
    /// Gives each test to the suite that has the longest prefix of its id.
    pub fn assign<'a>(&'a self, tests: &'a [Test]) -> Result<Vec<Assignment<'a>>, Vec<TableError>> {
        let entries = self.entries();
        let mut unused_entries = entries.clone();
        let mut suite_by_name = BTreeMap::new();
        let mut errors = Vec::new();
        let mut assignments: Vec<_> =
            self.suites.iter().map(|suite| Assignment { suite, tests: Vec::new() }).collect();

        for test in tests {
            let matching_entries = entries.iter().filter(|entry| entry.matches(test));
            let Some(entry) = matching_entries.max_by_key(|entry| entry.prefix.len()) else {
                errors.push(TableError::Unassigned(test.id.clone()));
                continue;
            };
            unused_entries.remove(entry);
            assignments[entry.suite_index].tests.push(test);

            if *suite_by_name.entry(test.name()).or_insert(entry.suite_index) != entry.suite_index {
                errors.push(TableError::AmbiguousName(test.name().to_owned()));
            }
        }

        for entry in unused_entries {
            errors.push(TableError::UnusedEntry(entry.prefix.to_owned()));
        }
        if errors.is_empty() { Ok(assignments) } else { Err(errors) }
    }

    fn entries(&self) -> BTreeSet<Entry<'_>> {
        let mut entries = BTreeSet::new();
        for (suite_index, suite) in self.suites.iter().enumerate() {
            for prefix in &suite.tests {
                entries.insert(Entry { prefix, is_ignored: false, suite_index });
            }
            for prefix in &suite.ignored {
                entries.insert(Entry { prefix, is_ignored: true, suite_index });
            }
        }
        entries
    }
}

impl Entry<'_> {
    fn matches(&self, test: &Test) -> bool {
        self.is_ignored == test.is_ignored && test.id.starts_with(self.prefix)
    }
}
