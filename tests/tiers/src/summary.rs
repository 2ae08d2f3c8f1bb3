//! Says which tests a run has left out, and how to run them.

use crate::inventory::Test;
use crate::suites::Assignment;
use crate::times::CpuTimes;

/// A table with a row for each command. The suites of one command stand together in the file.
#[must_use]
pub fn left_out(assignments: &[Assignment<'_>], selection: &[&str], times: &CpuTimes) -> String {
    let omissions: Vec<_> = assignments
        .iter()
        .filter(|assignment| !selection.contains(&assignment.suite.name.as_str()))
        .collect();
    let omitted_count: usize = omissions.iter().map(|assignment| assignment.tests.len()).sum();
    let total_count: usize = assignments.iter().map(|assignment| assignment.tests.len()).sum();

    let mut text = format!(
        "This run left out {omitted_count} of {total_count} tests. These commands run them; \
         those in .ci install tools, and need root.\n\n  tests  CPU-minutes  command\n"
    );
    for group in omissions.chunk_by(|first, second| first.suite.run_by == second.suite.run_by) {
        let tests: Vec<_> = group.iter().flat_map(|assignment| assignment.tests.clone()).collect();
        let minutes = cpu_minutes(&tests, times);
        text += &format!("{:>7}{minutes:>13}  {}\n", tests.len(), group[0].suite.run_by);
    }
    text
}

fn cpu_minutes(tests: &[&Test], times: &CpuTimes) -> String {
    let seconds: Vec<f64> = tests.iter().filter_map(|test| times.seconds(test)).collect();
    let minutes = seconds.iter().sum::<f64>() / 60.0;

    match seconds.len() {
        0 => "-".to_owned(),
        count if count < tests.len() => format!("over {minutes:.1}"),
        _ => format!("{minutes:.1}"),
    }
}
