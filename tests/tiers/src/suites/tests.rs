use super::*;
use crate::summary;
use crate::times::CpuTimes;

const TABLE: &str = r#"
    [[suite]]
    name = "quick"
    run_by = "tests/run"
    tests = ["unit/", "app/e2e/backup::cheap"]

    [[suite]]
    name = "slow"
    run_by = ".ci/full slow"
    tests = ["app/e2e/backup::"]
    ignored = ["app/e2e/soak::"]
"#;

fn test(id: &str, is_ignored: bool) -> Test {
    Test { id: id.to_owned(), program: String::new(), is_ignored }
}

fn example() -> (SuiteTable, Vec<Test>) {
    let tests = vec![
        test("unit/app/parses", false),
        test("app/e2e/backup::cheap", false),
        test("app/e2e/backup::costly", false),
        test("app/e2e/soak::a_week", true),
    ];
    (toml::from_str(TABLE).unwrap(), tests)
}

#[test]
fn the_longest_prefix_decides_the_suite() {
    let (table, tests) = example();
    let assignments = table.assign(&tests).unwrap();

    let names: Vec<Vec<_>> = assignments
        .iter()
        .map(|assignment| assignment.tests.iter().map(|test| test.name()).collect())
        .collect();
    assert_eq!(names, [["parses", "backup::cheap"], ["backup::costly", "soak::a_week"]]);
}

#[test]
fn a_test_in_no_tier_is_an_error() {
    for (id, is_ignored) in
        [("app/new/first", false), ("unit/app/disabled", true), ("app/e2e/soak::a_day", false)]
    {
        let (table, mut tests) = example();
        tests.push(test(id, is_ignored));

        assert_eq!(table.assign(&tests).unwrap_err(), [TableError::Unassigned(id.into())]);
    }
}

#[test]
fn a_renamed_test_does_not_leave_its_tier_unnoticed() {
    let (table, mut tests) = example();
    tests[1].id = "app/e2e/backup::renamed".into();

    let expected = TableError::UnusedEntry("app/e2e/backup::cheap".into());
    assert_eq!(table.assign(&tests).unwrap_err(), [expected]);
}

#[test]
fn an_entry_in_two_suites_is_an_error() {
    let (mut table, tests) = example();
    table.suites[1].tests.push("unit/".into());

    assert_eq!(table.assign(&tests).unwrap_err(), [TableError::UnusedEntry("unit/".into())]);
}

#[test]
fn a_name_in_two_suites_is_an_error() {
    let (table, mut tests) = example();
    tests.push(test("unit/app/backup::costly", false));

    let expected = TableError::AmbiguousName("backup::costly".into());
    assert_eq!(table.assign(&tests).unwrap_err(), [expected]);
}

#[test]
fn the_summary_names_the_command_for_each_test_that_was_left_out() {
    let (table, tests) = example();
    let assignments = table.assign(&tests).unwrap();
    let summary_with = |records: &str| {
        summary::left_out(&assignments, &["quick"], &CpuTimes::parse(records).unwrap())
    };

    let summary = summary_with("90\tapp/e2e/backup::costly\n30\tapp/e2e/soak::a_week");
    assert!(summary.contains("left out 2 of 4 tests"), "{summary}");
    assert!(summary.contains("2          2.0  .ci/full slow\n"), "{summary}");
    assert!(!summary.contains("tests/run"), "{summary}");

    let summary = summary_with("90\tapp/e2e/backup::costly");
    assert!(summary.contains("over 1.5"), "a test without a record is not free: {summary}");
}
