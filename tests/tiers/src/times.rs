//! The recorded CPU time of each test, by which the tiers are filled.

use std::collections::BTreeMap;
use std::fmt;

use crate::inventory::Test;

/// CPU-seconds by test. As text, each line has the seconds, a tab, and the test.
#[derive(Debug)]
pub struct CpuTimes(BTreeMap<String, f64>);

/// A line that [`CpuTimes::parse`] cannot read.
#[derive(Debug, thiserror::Error)]
#[error("expected CPU-seconds, a tab and a test, but found {0:?}")]
pub struct InvalidLine(String);

impl CpuTimes {
    /// Of several lines for one test, the last one counts.
    pub fn parse(text: &str) -> Result<Self, InvalidLine> {
        let mut seconds_by_test = BTreeMap::new();
        for line in text.lines() {
            let (seconds, test) = line.split_once('\t').ok_or_else(|| InvalidLine(line.into()))?;
            let seconds = seconds.parse().map_err(|_| InvalidLine(line.into()))?;
            seconds_by_test.insert(test.to_owned(), seconds);
        }
        Ok(Self(seconds_by_test))
    }

    /// `None` if the test was never measured.
    #[must_use]
    pub fn seconds(&self, test: &Test) -> Option<f64> {
        self.0.get(&test.id).copied()
    }

    /// Adds new measurements, and drops the records of tests that no longer exist. A measurement
    /// names its test as `PROGRAM/NAME`, since a running test does not know its id.
    #[must_use]
    pub fn updated(&self, measurements: &Self, tests: &[Test]) -> Self {
        let records = tests.iter().filter_map(|test| {
            let new_seconds = measurements.0.get(&format!("{}/{}", test.program, test.name()));
            Some((test.id.clone(), new_seconds.copied().or(self.seconds(test))?))
        });
        Self(records.collect())
    }
}

impl fmt::Display for CpuTimes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(test, seconds)| writeln!(formatter, "{seconds:.2}\t{test}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_measurement_keeps_the_records_of_other_tests_that_still_exist() {
        let tests = ["kept", "measured", "new"].map(|name| Test {
            id: format!("unit/app/{name}"),
            program: "deps/app-1f".into(),
            is_ignored: false,
        });
        let records = CpuTimes::parse("1\tunit/app/kept\n2\tunit/app/measured\n3\tunit/app/gone");
        let measurements = CpuTimes::parse("4.5\tdeps/app-1f/measured").unwrap();

        let text = records.unwrap().updated(&measurements, &tests).to_string();
        assert_eq!(text, "1.00\tunit/app/kept\n4.50\tunit/app/measured\n");
    }
}
