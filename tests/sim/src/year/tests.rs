use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::FIRST_SEED;
use crate::generator::generate;
use crate::report::YEAR_STATES;
use crate::search::StoryRun;
use crate::story::Story;

/// The stories that the product still fails, by the kind of their violation.
fn known_faults() -> BTreeMap<String, PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("known-faults");
    let paths = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    paths.map(|path| (path.file_stem().unwrap().to_str().unwrap().to_owned(), path)).collect()
}

fn kinds(run: &StoryRun) -> BTreeSet<&str> {
    run.report.failures().map(|failure| failure.invariant.as_str()).collect()
}

fn assert_only_known_faults(seed: u64) {
    let known = known_faults();
    let run = StoryRun::of(generate(seed));

    assert!(run.report.backups > 0, "{run}");
    for kind in kinds(&run) {
        assert!(known.contains_key(kind), "{kind} is not a known fault\n{run}");
    }
}

#[test]
fn each_known_fault_still_fails_as_recorded() {
    let mut changes = Vec::new();
    for (kind, path) in known_faults() {
        // Some faults never come alone: a VM that is late without reason also gets a gap.
        let text = std::fs::read_to_string(&path).unwrap();
        let violations = text.lines().filter_map(|line| line.strip_prefix("# VIOLATED: "));
        let recorded: BTreeSet<_> = violations.filter_map(|line| line.split(':').next()).collect();
        assert!(recorded.contains(kind.as_str()), "{} records {recorded:?}", path.display());

        let run = StoryRun::of(text.parse().unwrap());
        if kinds(&run) != recorded {
            changes.push(format!("{kind} now gives {:?}", kinds(&run)));
        }
    }

    assert!(changes.is_empty(), "move each story that passes to tests/sim/stories: {changes:#?}");
}

#[test]
fn the_first_year_has_only_known_faults() {
    assert_only_known_faults(FIRST_SEED);
}

#[test]
fn the_second_year_has_only_known_faults() {
    assert_only_known_faults(FIRST_SEED + 1);
}

#[test]
fn the_third_year_has_only_known_faults() {
    assert_only_known_faults(FIRST_SEED + 2);
}

#[test]
fn each_way_to_recover_is_carried_out_and_meets_all_demands() {
    let story = include_str!("../../stories/a-year-with-every-way-to-recover.jsonl");
    let run = StoryRun::of(story.parse().unwrap());

    assert!(run.report.failure.is_none(), "{run}");
    for state in YEAR_STATES {
        assert!(run.report.reached.contains(*state), "not reached: {state}\n{run}");
    }
}

#[test]
fn a_year_is_the_same_after_it_was_written_and_read() {
    for story in (FIRST_SEED..).take(100).map(generate) {
        assert_eq!(story, story.to_string().parse::<Story>().unwrap());
    }
}
