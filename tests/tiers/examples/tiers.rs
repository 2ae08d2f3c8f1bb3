//! The helper of `tests/run`. It runs in the root of the repository, and reads Cargo's JSON
//! messages about the tests' build from standard input.

use std::error::Error;
use std::process::ExitCode;

use outrider_tiers::inventory::{self, Test};
use outrider_tiers::suites::{Assignment, SuiteTable};
use outrider_tiers::summary;
use outrider_tiers::times::CpuTimes;

const SUITES_FILE: &str = "tests/suites.toml";
const TIMES_FILE: &str = "tests/cpu-seconds.tsv";
const USAGE: &str = "use one of these commands:
  list SUITE...                 prints the names of the suites' tests
  left-out SUITE...             says how to run all other tests
  measure LOG PROGRAM ARG...    runs a test for cargo-nextest, and appends its CPU time to LOG
  record LOG                    updates the recorded CPU times from LOG";

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    let result = match arguments.as_slice() {
        ["list", selection @ ..] => list(selection),
        ["left-out", selection @ ..] => left_out(selection),
        #[cfg(target_os = "linux")]
        ["measure", log, program, arguments @ ..] => measure(log, program, arguments),
        ["record", log] => record(log),
        _ => Err(USAGE.into()),
    };

    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn list(selection: &[&str]) -> Result {
    let table = read_table()?;
    let tests = read_tests()?;
    let assignments = assign(&table, &tests)?;

    for name in selection {
        let Some(assignment) = assignments.iter().find(|entry| entry.suite.name == *name) else {
            let names: Vec<_> = table.suites.iter().map(|suite| suite.name.as_str()).collect();
            return Err(format!(
                "there is no suite {name}; use any of {}\n\
                 To select tests by a part of their name: tests/run -- {name}",
                names.join(", ")
            )
            .into());
        };
        for test in &assignment.tests {
            println!("{}", test.name());
        }
    }
    Ok(())
}

fn left_out(selection: &[&str]) -> Result {
    let table = read_table()?;
    let tests = read_tests()?;
    let times = read_times(TIMES_FILE)?;

    print!("{}", summary::left_out(&assign(&table, &tests)?, selection, &times));
    Ok(())
}

#[cfg(target_os = "linux")]
fn measure(log: &str, program: &str, arguments: &[&str]) -> Result {
    use std::io::Write;

    let mut command = std::process::Command::new(program);
    let seconds = outrider_tiers::measure::cpu_seconds(command.args(arguments))?;
    let seconds = seconds.ok_or("the test failed, so its time is not recorded")?;

    // nextest also starts the program to list its tests.
    if let ["--exact", name, ..] = arguments {
        let mut log = std::fs::File::options().append(true).create(true).open(log)?;
        // One write, so that the lines of concurrent tests do not mix.
        log.write_all(format!("{seconds}\t{program}/{name}\n").as_bytes())?;
    }
    Ok(())
}

fn record(log: &str) -> Result {
    let times = read_times(TIMES_FILE)?.updated(&read_times(log)?, &read_tests()?);
    std::fs::write(TIMES_FILE, times.to_string()).map_err(|error| in_file(TIMES_FILE, error))
}

fn assign<'a>(table: &'a SuiteTable, tests: &'a [Test]) -> Result<Vec<Assignment<'a>>> {
    table.assign(tests).map_err(|errors| {
        let lines: Vec<_> = errors.iter().map(ToString::to_string).collect();
        format!("{SUITES_FILE} does not fit the tests:\n  {}", lines.join("\n  ")).into()
    })
}

fn read_tests() -> Result<Vec<Test>> {
    Ok(inventory::list_tests(std::io::stdin().lock())?)
}

fn read_table() -> Result<SuiteTable> {
    toml::from_str(&read_file(SUITES_FILE)?).map_err(|error| in_file(SUITES_FILE, error))
}

fn read_times(path: &str) -> Result<CpuTimes> {
    CpuTimes::parse(&read_file(path)?).map_err(|error| in_file(path, error))
}

fn read_file(path: &str) -> Result<String> {
    std::fs::read_to_string(path).map_err(|error| in_file(path, error))
}

fn in_file(path: &str, error: impl Error) -> Box<dyn Error> {
    format!("{path}: {error}").into()
}
