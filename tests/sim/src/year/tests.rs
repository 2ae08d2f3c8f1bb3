use std::collections::BTreeSet;
use std::path::Path;

use super::FIRST_SEED;
use crate::generator::generate;
use crate::report::YEAR_STATES;
use crate::search::StoryRun;
use crate::story::Story;

fn assert_meets_all_demands(seed: u64) {
    let run = StoryRun::of(generate(seed));

    assert!(run.report.backups > 0, "{run}");
    assert!(run.report.failure.is_none(), "{run}");
}

#[test]
fn the_first_year_meets_all_demands() {
    assert_meets_all_demands(FIRST_SEED);
}

#[test]
fn the_second_year_meets_all_demands() {
    assert_meets_all_demands(FIRST_SEED + 1);
}

#[test]
fn the_third_year_meets_all_demands() {
    assert_meets_all_demands(FIRST_SEED + 2);
}

#[test]
fn no_fault_that_a_year_has_found_returns() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("stories");
    let mut paths: Vec<_> = folder.read_dir().unwrap().map(|file| file.unwrap().path()).collect();
    paths.retain(|path| path.file_name().unwrap().to_str().unwrap().starts_with("year-"));
    assert!(!paths.is_empty());

    for path in paths {
        let run = StoryRun::of(std::fs::read_to_string(&path).unwrap().parse().unwrap());
        assert!(run.report.failure.is_none(), "{}\n{run}", path.display());
    }
}

#[test]
fn each_way_to_recover_is_carried_out_and_meets_all_demands() {
    let stories = [
        include_str!("../../stories/a-year-with-every-way-to-recover.jsonl"),
        include_str!("../../stories/a-year-with-untidy-vms.jsonl"),
        include_str!("../../stories/a-year-with-the-shortest-commands.jsonl"),
    ];

    let mut reached = BTreeSet::new();
    for run in stories.map(|story| StoryRun::of(story.parse().unwrap())) {
        assert!(run.report.failure.is_none(), "{run}");
        reached.extend(run.report.reached);
    }
    for state in YEAR_STATES {
        assert!(reached.contains(*state), "no story has reached this: {state}");
    }
}

#[test]
fn a_year_with_real_files_replays_exactly() {
    let story = include_str!("../../stories/a-year-with-untidy-vms.jsonl");
    let [first, second] = [story; 2].map(|story| StoryRun::of(story.parse().unwrap()));

    assert_eq!(first.report, second.report);
}

#[test]
fn a_year_is_the_same_after_it_was_written_and_read() {
    for story in (FIRST_SEED..).take(100).map(generate) {
        assert_eq!(story, story.to_string().parse::<Story>().unwrap());
    }
}
