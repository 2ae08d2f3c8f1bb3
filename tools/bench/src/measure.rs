//! Measurements with their goals, as a table or as JSON.

use std::process::ExitCode;
use std::time::Duration;

use crate::facts::Facts;
use serde::Serialize;

use outrider_terminal::output;

/// One measurement, with its target if it has one.
#[derive(Serialize)]
pub(super) struct Measurement {
    pub(super) name: &'static str,
    pub(super) value: String,
    pub(super) goal: String,
    pub(super) kept: bool,
    pub(super) facts: Facts,
}

impl Measurement {
    pub(super) fn plain(name: &'static str, value: String, facts: Facts) -> Self {
        Self { name, value, goal: String::new(), kept: true, facts }
    }

    /// Sets the goal, and whether it was reached.
    pub(super) fn goal(self, goal: impl Into<String>, kept: bool) -> Self {
        Self { goal: goal.into(), kept, ..self }
    }

    pub(super) fn time(name: &'static str, time: Duration, goal: Option<Duration>) -> Self {
        let value = match time < Duration::from_secs(1) {
            true => format!("{:.2} ms", time.as_secs_f64() * 1e3),
            false => format!("{:.2} s", time.as_secs_f64()),
        };
        let measure = Self::plain(name, value, Facts::Time { seconds: time.as_secs_f64() });
        match goal {
            Some(goal) => measure.goal(format!("{} s", goal.as_secs_f64()), time < goal),
            None => measure,
        }
    }
}

/// The result of a benchmark in `--json` output.
#[derive(Serialize)]
pub(super) struct BenchOutput<'a, M> {
    /// Whether all goals were met.
    pub(super) kept: bool,
    pub(super) measures: &'a [M],
}

/// Prints the measurements. With `check`, a missed goal makes the command fail.
pub(super) fn show(measures: Vec<Measurement>, check: bool, json: bool, note: &str) -> ExitCode {
    let kept = measures.iter().all(|measure| measure.kept);
    if json {
        output::result(kept || !check, &BenchOutput { kept, measures: &measures });
    } else {
        let rows = measures.into_iter().map(|m| {
            let kept = match (m.goal.is_empty(), m.kept) {
                (true, _) => "",
                (false, true) => "yes",
                (false, false) => "NO",
            };
            [m.name.to_owned(), m.value, m.goal, kept.to_owned()]
        });
        output::table(["measure", "value", "goal", "kept"], rows.collect()).print();
        eprintln!("{note}");
    }
    if kept || !check { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
