//! A shell that holds a resource for its owner (a process or a namespace) and never outlives the
//! owner. It prints one line when it has the resource, and releases it when its standard input
//! closes. That also happens when the owner is killed. (A death signal to a child would depend on
//! the thread that started it, not on the process.)

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// The shell.
#[derive(Debug)]
pub(crate) struct Watchdog(Child);

impl Watchdog {
    /// Starts a watchdog. Returns it with the line that it prints.
    pub(crate) fn start(command: &mut Command) -> std::io::Result<(Self, String)> {
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        // If it prints nothing, dropping this value ends it.
        let mut watchdog = Self(piped.spawn()?);
        let mut line = String::new();
        if let Some(output) = watchdog.0.stdout.take() {
            BufReader::new(output).read_line(&mut line)?;
        }
        Ok((watchdog, line.trim().to_owned()))
    }

    /// Its process id.
    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    /// Whether it still holds its resource.
    pub(crate) fn runs(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Waits until it exits by itself, after its resource has ended.
    pub(crate) fn wait(mut self) {
        // This fails only if it has already exited.
        let _ = self.0.wait();
    }

    /// Closes its standard input, as happens when its owner ends.
    #[cfg(test)]
    pub(crate) fn abandon(&mut self) {
        drop(self.0.stdin.take());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // These calls fail only if it has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
