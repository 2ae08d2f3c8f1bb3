//! Measurements with their goals, as a table or as JSON.

use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use outrider_terminal::output;

/// One measurement, with its target if it has one.
pub(super) struct Measure {
    pub(super) name: &'static str,
    pub(super) value: String,
    pub(super) goal: String,
    pub(super) kept: bool,
    pub(super) facts: serde_json::Value,
}

impl Measure {
    pub(super) fn plain(name: &'static str, value: String, facts: serde_json::Value) -> Self {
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
        let measure = Self::plain(name, value, json!({ "seconds": time.as_secs_f64() }));
        match goal {
            Some(goal) => measure.goal(format!("{} s", goal.as_secs_f64()), time < goal),
            None => measure,
        }
    }
}

/// Prints the measurements. With `check`, a missed goal makes the command fail.
pub(super) fn show(measures: Vec<Measure>, check: bool, json: bool, note: &str) -> ExitCode {
    let kept = measures.iter().all(|measure| measure.kept);
    if json {
        let all: Vec<_> = measures
            .iter()
            .map(|m| json!({ "name": m.name, "value": m.value, "goal": m.goal, "kept": m.kept, "facts": m.facts }))
            .collect();
        output::json(&json!({ "ok": kept || !check, "kept": kept, "measures": all }));
    } else {
        let rows = measures.into_iter().map(|m| {
            let kept = match (m.goal.is_empty(), m.kept) {
                (true, _) => "",
                (false, true) => "yes",
                (false, false) => "NO",
            };
            [m.name.to_owned(), m.value, m.goal, kept.to_owned()]
        });
        println!("{}", output::table(["measure", "value", "goal", "kept"], rows.collect()));
        eprintln!("{note}");
    }
    if kept || !check { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
