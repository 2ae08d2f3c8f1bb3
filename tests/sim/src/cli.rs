//! The commands of the example `simulate`.

use std::error::Error;
use std::num::NonZero;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;

use crate::generator::generate;
use crate::search::{SearchLimits, StoryRun, search};
use crate::year;

/// The exit code of a run that violated an invariant, as opposed to an error of the command.
const VIOLATED: u8 = 3;

/// Runs a fabric through faults. Exits with 3 if an invariant is violated.
#[derive(Parser)]
enum Command {
    /// Runs the stories of consecutive seeds, and prints those that fail
    Search {
        /// The first seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// The largest number of stories
        #[arg(long, default_value_t = usize::MAX, hide_default_value = true)]
        runs: usize,
        /// Starts no story after this many seconds
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Stops after this many failures
        #[arg(long, default_value_t = 1)]
        failures: usize,
        /// Ignores the violations of all other invariants
        #[arg(long)]
        invariant: Option<String>,
        /// Number of stories at a time [default: one for each core]
        #[arg(long)]
        threads: Option<usize>,
    },
    /// Prints the story of a seed or a file, with its events
    Replay {
        /// A seed, or a story file
        story: String,
        /// Leaves out the steps that the failure does not need
        #[arg(long)]
        shrink: bool,
        /// Shrinks to the violation of this invariant [default: the first one]
        #[arg(long, requires = "shrink")]
        invariant: Option<String>,
    },
}

/// Runs the command of this process's arguments.
///
/// # Errors
/// A file cannot be read, or a search has never reached one of the rare states.
pub fn main() -> Result<ExitCode, Box<dyn Error>> {
    let has_failed = match Command::parse() {
        Command::Search { from, runs, seconds, failures, invariant, threads } => {
            let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
            let (time, began) = (Duration::from_secs(seconds), Instant::now());
            let (threads, invariant) = (threads.unwrap_or_else(cores), invariant.as_deref());
            let limits = SearchLimits { threads, time, failures, invariant };
            let (coverage, failed) = search((from..).take(runs), limits);
            println!("{} s: {coverage}", began.elapsed().as_secs());
            for StoryRun { story, report } in &failed {
                report
                    .failures()
                    .for_each(|failure| println!("seed {}: {failure}", story.shape.seed));
            }
            if failed.is_empty() && from < year::FIRST_SEED && !coverage.missed().is_empty() {
                return Err(
                    "a rare state was never reached: search for longer, or extend the generator"
                        .into(),
                );
            }
            !failed.is_empty()
        }
        Command::Replay { story, shrink, invariant } => {
            let run = StoryRun::of(match story.parse() {
                Ok(seed) => generate(seed),
                Err(_) => std::fs::read_to_string(story)?.parse()?,
            });
            let run = match invariant {
                Some(invariant) => run.shrink_to(&invariant),
                None if shrink => run.shrink(),
                None => run,
            };
            print!("{run}");
            run.report.failure.is_some()
        }
    };
    Ok(ExitCode::from(if has_failed { VIOLATED } else { 0 }))
}
