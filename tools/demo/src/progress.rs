//! Prints the demo's progress: on standard output, or on standard error if standard output gets the
//! JSON object.

use std::time::Instant;

/// Prints progress lines.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    json: bool,
    since: Instant,
}

impl Progress {
    pub(super) fn new(json: bool) -> Self {
        Self { json, since: Instant::now() }
    }

    /// Prints one line.
    pub(super) fn line(&self, line: impl AsRef<str>) {
        if self.json {
            outrider_terminal::output::error_block(line.as_ref());
        } else {
            outrider_terminal::output::block(line.as_ref());
        }
    }

    /// Warns that the figures of a debug build say nothing about an installed program.
    pub(super) fn warn_if_unoptimised(&self) {
        if cfg!(debug_assertions) {
            self.line(
                "\nThis build is not optimised, so its rates and times are not the product's.\n\
                 To measure them, use `cargo run --release -p outrider -- demo`.",
            );
        }
    }

    /// Prints the start of a step.
    pub(super) fn step(&self, title: &str) {
        self.line(format!("\n[{:6.1} s] {title}", self.since.elapsed().as_secs_f64()));
    }

    /// Prints a detail of the current step.
    pub(super) fn note(&self, line: impl AsRef<str>) {
        self.line(format!("           {}", line.as_ref()));
    }
}
