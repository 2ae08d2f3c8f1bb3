//! A compiled set of rules.

mod hashes;
mod names;
mod yara;

use outrider_proto::scan::{MAX_RULE_BYTES, RuleCounts, RuleError, RuleFile, RuleKind};

use self::hashes::HashList;
use self::names::NameList;
pub(crate) use self::yara::{FileContext, YaraOutcome, YaraRules};

/// The rules of one scan.
pub struct Rules {
    pub(crate) yara: Option<YaraRules>,
    pub(crate) hashes: HashList,
    pub(crate) names: NameList,
}

impl Rules {
    /// Hostile rules can make this take any time and memory. It reads no files.
    ///
    /// # Errors
    /// The first fault of a file, or the absence of any rule.
    pub fn compile(files: &[RuleFile]) -> Result<Self, RuleError> {
        if files.iter().map(|file| file.text.len()).sum::<usize>() > MAX_RULE_BYTES {
            let reason = format!("they have more than {} MiB", MAX_RULE_BYTES >> 20);
            return Err(RuleError::TooCostly { reason });
        }

        let mut yara_files = Vec::new();
        let mut hashes = HashList::default();
        let mut names = NameList::default();
        for file in files {
            match file.kind {
                RuleKind::Yara => yara_files.push(file),
                RuleKind::Hashes => hashes.add(file)?,
                RuleKind::Names => names.add(file)?,
            }
        }

        let rules = Self { yara: YaraRules::compile(&yara_files)?, hashes, names };
        if rules.counts() == RuleCounts::default() {
            return Err(RuleError::Empty);
        }
        Ok(rules)
    }

    /// What they hold.
    #[must_use]
    pub fn counts(&self) -> RuleCounts {
        RuleCounts {
            yara_rules: self.yara.as_ref().map_or(0, YaraRules::count),
            hashes: self.hashes.count(),
            names: self.names.count(),
        }
    }

    pub(crate) fn need_content(&self) -> bool {
        self.yara.is_some() || self.hashes.count() > 0
    }

    /// Whether a YARA rule asks for the name or the path of a file.
    pub(crate) fn content_rules_use_path(&self) -> bool {
        self.yara.as_ref().is_some_and(YaraRules::use_path)
    }
}

fn text_of(file: &RuleFile) -> &str {
    file.text.trim_start_matches('\u{feff}')
}

/// The trimmed lines of a list with their numbers, without empty ones and comments.
fn list_lines(file: &RuleFile) -> impl Iterator<Item = (u64, &str)> {
    let lines = text_of(file).lines().zip(1..);
    let lines = lines.flat_map(|(line, number)| line.split('\r').map(move |part| (number, part)));
    let is_comment = |line: &str| ["#", "//"].iter().any(|mark| line.starts_with(mark));

    lines
        .map(|(number, line)| (number, line.trim()))
        .filter(move |(_, line)| !line.is_empty() && !is_comment(line))
}

fn invalid(file: &RuleFile, line: u64, reason: impl Into<String>) -> RuleError {
    RuleError::Invalid { file: file.name.clone(), line, reason: reason.into() }
}
