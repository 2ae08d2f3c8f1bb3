//! YARA rules, evaluated by `boreal`.

mod conditions;
mod externals;
mod hex_strings;
mod sources;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use boreal::Scanner;
use boreal::compiler::{AddRuleError, CompilerBuilder, CompilerParams};
use boreal::memory::FragmentedMemory;
use boreal::module::Console;
use boreal::scanner::{ScanError, ScanParams, ScanResult};
use outrider_proto::scan::{RuleError, RuleFile};

use self::conditions::RuleTraits;
use self::externals::External;
pub(crate) use self::externals::FileContext;
use self::sources::Sources;

/// As in YARA, so that `#string` counts alike.
const MAX_STRING_MATCHES: u32 = 1_000_000;
/// Public sets have generated conditions that are deeper than the library's default allows.
const MAX_CONDITION_DEPTH: u32 = 100;

pub(crate) struct YaraRules {
    scanner: Scanner,
    /// Those that a rule uses.
    externals: Vec<External>,
    traits: Vec<RuleTraits>,
}

/// What the rules say about one file.
#[derive(Default)]
pub(crate) struct YaraOutcome {
    pub(crate) rules: Vec<String>,
    /// Why more rules may match, as a clause.
    pub(crate) unfinished: Option<String>,
}

impl YaraRules {
    /// `None` if the files have no rule that can be named in a match.
    pub(super) fn compile(files: &[&RuleFile]) -> Result<Option<Self>, RuleError> {
        let sources = Sources::prepare(files)?;
        let externals = External::used_by(&sources.traits);

        let silent_console = Console::with_callback(drop);
        let mut compiler = CompilerBuilder::new().add_module(silent_console).build();
        compiler.set_params(CompilerParams::default().max_condition_depth(MAX_CONDITION_DEPTH));
        for external in &externals {
            compiler.define_symbol(external.name(), external.value(&FileContext::default()));
        }
        // With a callback, the library opens no file.
        let texts = Arc::new(sources.texts);
        let included_texts = Arc::clone(&texts);
        compiler.set_include_callback(move |index, _, _| {
            let text = index.parse().ok().and_then(|index: usize| included_texts.get(index));
            text.cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
        });

        for root in sources.roots {
            let added = compiler.add_rules_str_in_namespace(&texts[root], root.to_string());
            added.map_err(|error| locate(&error, root, files, &texts))?;
        }

        let rules = Self { scanner: compiler.finalize(), externals, traits: sources.traits };
        Ok((rules.count() > 0).then_some(rules))
    }

    pub(super) fn count(&self) -> u64 {
        self.scanner.rules().filter(|rule| !rule.is_private).count() as u64
    }

    pub(super) fn use_path(&self) -> bool {
        self.externals.iter().any(|external| external.is_of_path())
    }

    pub(crate) fn scan(&self, file: &FileContext, bytes: &[u8], timeout: Duration) -> YaraOutcome {
        let scanner = self.scanner_for(file, params(timeout));
        outcome_of(scanner.scan_mem(bytes), timeout).0
    }

    /// Scans a file that does not fit into memory. The outcome is unfinished if it could differ
    /// from that of the whole file.
    pub(crate) fn scan_parts(
        &self,
        file: &FileContext,
        parts: impl FragmentedMemory,
        timeout: Duration,
    ) -> YaraOutcome {
        if !self.traits.iter().any(|rule| rule.is_reported && rule.may_match(file, true)) {
            return YaraOutcome::default();
        }

        let scanner = self.scanner_for(file, params(timeout).include_not_matched_rules(true));
        let (mut outcome, result) = outcome_of(scanner.scan_fragmented(parts), timeout);

        let with_strings = result.rules.iter().filter(|rule| !rule.matches.is_empty());
        let with_strings: HashSet<&str> = with_strings.map(|rule| rule.name).collect();
        let undecided = self.traits.iter().find(|rule| {
            !rule.is_exact_in_parts(file)
                && rule.may_match(file, with_strings.contains(&*rule.name))
        });
        if let Some(RuleTraits { name, .. }) = undecided {
            let reason = format!("it was scanned in parts, and rule {name} needs it in one piece");
            outcome.unfinished.get_or_insert(reason);
        }
        outcome
    }

    fn scanner_for(&self, file: &FileContext, params: ScanParams) -> Scanner {
        let mut scanner = self.scanner.clone();
        scanner.set_scan_params(params);
        for external in &self.externals {
            let defined = scanner.define_symbol(external.name(), external.value(file));
            defined.expect("it was compiled with this name and type");
        }
        scanner
    }
}

fn params(timeout: Duration) -> ScanParams {
    ScanParams::default()
        .timeout_duration(Some(timeout))
        .string_max_nb_matches(MAX_STRING_MATCHES)
        .match_max_length(0)
}

fn outcome_of<'a>(
    scanned: Result<ScanResult<'a>, (ScanError, ScanResult<'a>)>,
    timeout: Duration,
) -> (YaraOutcome, ScanResult<'a>) {
    let (result, unfinished) = match scanned {
        Ok(result) => (result, None),
        Err((ScanError::Timeout, result)) => {
            let seconds = timeout.as_secs();
            (result, Some(format!("the rules have not finished with it in {seconds} seconds")))
        }
        Err((error, result)) => (result, Some(format!("the rules have failed on it: {error}"))),
    };

    let matched = result.rules.iter().filter(|rule| rule.matched);
    let rules = matched.map(|rule| rule.name.to_owned()).collect();
    (YaraOutcome { rules, unfinished }, result)
}

/// The path of an error is the index of an included file.
fn locate(error: &AddRuleError, root: usize, files: &[&RuleFile], texts: &[String]) -> RuleError {
    let included = error.path.as_ref().and_then(|path| path.to_str()?.parse().ok());
    let index = included.unwrap_or(root);
    let diagnostic = error.to_diagnostic();
    let offset = diagnostic.labels.iter().map(|label| label.range.start).max().unwrap_or(0);

    super::invalid(files[index], sources::line_at(&texts[index], offset), diagnostic.message)
}
