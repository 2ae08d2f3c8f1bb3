//! Reports failures: once, at the end of a command, and in the same form everywhere.
//!
//! ```text
//! error: no VM of that name or id is known: "web-9"
//! because: ...
//! hint: List the VMs with `outrider vm list`; an agent must run on the VM's host.
//! code: OUT-C-0005
//! ```

use std::error::Error;
use std::fmt;
use std::process::ExitCode;

use outrider_disk::DiskError;
use outrider_node::restore::RestoreError;
use outrider_proto::error_code::{self, Class, ErrorCode};
use outrider_proto::{rpc, status};
use serde_json::{Value, json};
use tonic::Status;

/// The exit code. Code 2 (wrong usage) comes from clap and from [`Failure::usage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The command failed.
    Failed = 1,
    /// The arguments are invalid or contradict each other.
    Usage = 2,
    /// Refused on purpose: something must change before a retry can succeed.
    Refused = 3,
    /// The command did its work, but the state that it waited for was not reached in time.
    Unfinished = 4,
    /// `status --check` found alarms.
    Alarms = 5,
}

impl Exit {
    /// What each number means, for the help and `docs/cli.md`.
    pub(crate) const MEANINGS: [(u8, &str); 7] = [
        (0, "done"),
        (Self::Failed as u8, "something did not work"),
        (Self::Usage as u8, "the command line makes no sense"),
        (Self::Refused as u8, "refused; something has to change first"),
        (Self::Unfinished as u8, "the time to wait was over; what was begun continues by itself"),
        (Self::Alarms as u8, "there are alarms (status --check)"),
        (INTERRUPTED, "Ctrl-C while jobs were waited for; they go on"),
    ];
}

/// The exit code that shells report for a command ended by Ctrl-C.
pub(crate) const INTERRUPTED: u8 = 130;

/// The last section of `outrider --help`.
pub(crate) fn help() -> String {
    let codes: String =
        Exit::MEANINGS.iter().map(|(code, meaning)| format!("  {code:<3} {meaning}\n")).collect();
    format!("Exit codes:\n{codes}\nStart with: outrider demo, or outrider up --dir DIR")
}

/// A failure to report to the operator. `?` converts any error into one.
#[derive(Debug)]
pub(crate) struct Failure {
    what: String,
    because: Vec<String>,
    hint: Option<String>,
    code: Option<String>,
    exit: Exit,
}

impl Failure {
    /// A failure described by one sentence.
    pub(crate) fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), because: vec![], hint: None, code: None, exit: Exit::Failed }
    }

    /// Invalid usage that clap does not detect.
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, ..Self::new(what) }
    }

    /// A refusal: nothing was done, and a retry fails too until something changes.
    pub(crate) fn refused(what: impl Into<String>) -> Self {
        Self { exit: Exit::Refused, ..Self::new(what) }
    }

    /// The command did its work, but what it waited for did not happen in time.
    pub(crate) fn unfinished(what: impl Into<String>) -> Self {
        Self { exit: Exit::Unfinished, ..Self::new(what) }
    }

    /// Adds advice on how to fix the failure.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a cause below the message.
    #[must_use]
    pub(crate) fn because(mut self, cause: impl Into<String>) -> Self {
        self.because.push(cause.into());
        self
    }

    /// Puts a message from Outrider above the current one, which becomes a cause.
    #[must_use]
    pub(crate) fn during(mut self, what: impl Into<String>) -> Self {
        let inner = std::mem::replace(&mut self.what, what.into());
        self.because.insert(0, inner);
        self
    }

    /// The stable error code, if there is one.
    pub(crate) fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// The message with its causes, for places that have one line.
    pub(crate) fn sentence(&self) -> String {
        std::iter::once(&self.what).chain(&self.because).cloned().collect::<Vec<_>>().join(": ")
    }

    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }

    /// The failure as JSON, for `--json`.
    pub(crate) fn to_json(&self) -> Value {
        json!({
            "message": self.what, "because": self.because, "hint": self.hint, "code": self.code,
        })
    }

    /// Sets the message, remedy and exit code that belong to an error code.
    #[must_use]
    pub(crate) fn with_code(mut self, code: &str) -> Self {
        if let Some(known) = error_code::find(code) {
            self.hint.get_or_insert_with(|| known.remedy.to_owned());
            self.exit = exit_of(known);
        }
        self.code = Some(code.to_owned());
        self
    }

    /// Splits off the advice at the end of a message if the general remedy of the code would only
    /// repeat it: both begin with the same verb, or name the same command.
    fn own_advice<'m>(&self, message: &'m str) -> Option<(&'m str, &'m str)> {
        let known = error_code::find(self.code()?)?;
        let remedy = self.hint.as_deref().filter(|hint| *hint == known.remedy)?;
        let verb = |text: &str| text.split(' ').next().map(str::to_lowercase);
        let mut parts =
            message.match_indices("; ").map(|(at, _)| (&message[..at], &message[at + 2..]));
        if known.code == error_code::AMBIGUOUS_NAME.code {
            // It is also the code of names that are taken, where an id does not help.
            return parts.next();
        }
        let command = remedy.split('`').nth(1);
        parts.find(|(_, advice)| {
            verb(advice) == verb(remedy) || command.is_some_and(|command| advice.contains(command))
        })
    }

    fn of_status(status: &Status) -> Self {
        if let Some(detail) = status::detail(status) {
            return Self::new(detail.message).with_code(&detail.code);
        }
        let failure = Self::new(match status.message() {
            "" => format!("the coordinator answered {:?} without a word", status.code()),
            message => message.to_owned(),
        });
        let unreachable = matches!(
            status.code(),
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Unknown
        );
        let mut failure = sources(failure, status.source());
        if unreachable {
            failure = failure.during("no coordinator could be reached").hint(
                "Check --coordinators, that a majority of the coordinators is running, and that --identity was issued \
                 by this fabric.",
            );
        }
        failure
    }
}

fn exit_of(code: &ErrorCode) -> Exit {
    if code.class == Class::Refused { Exit::Refused } else { Exit::Failed }
}

/// Appends the chain of causes, without those that an earlier message already contains.
fn sources(mut failure: Failure, mut source: Option<&(dyn Error + 'static)>) -> Failure {
    while let Some(cause) = source {
        let text = cause.to_string();
        let reported =
            failure.what.contains(&text) || failure.because.iter().any(|b| b.contains(&text));
        if !reported {
            failure.because.push(text);
        }
        source = cause.source();
    }
    failure
}

impl<E: Error + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        let error: &(dyn Error + 'static) = &error;
        if let Some(status) = error.downcast_ref::<Status>() {
            return Self::of_status(status);
        }
        let mut failure = sources(Self::new(error.to_string()), error.source());
        // The deepest Outrider error that carries a code determines the code.
        let mut at = Some(error);
        while let Some(e) = at {
            if let Some(code) = e.downcast_ref::<DiskError>().and_then(code_of_disk) {
                failure = failure.with_code(code.code);
            } else if e.downcast_ref::<RestoreError>().is_some_and(RestoreError::lacks_data) {
                // The message has the remedy.
                failure.code = Some(error_code::CHUNK_LOST.code.to_owned());
            } else if let Some(inner) = e.downcast_ref::<Status>().and_then(status::detail) {
                failure = failure.with_code(&inner.code);
            }
            at = e.source();
        }
        failure
    }
}

/// The code of a disk error; `None` if the message alone explains what to do.
fn code_of_disk(error: &DiskError) -> Option<ErrorCode> {
    match error {
        DiskError::ParentMissing { .. } | DiskError::ParentMismatch { .. } => {
            Some(error_code::PARENT_MISSING)
        }
        DiskError::NotAVirtualDisk { .. }
        | DiskError::Truncated { .. }
        | DiskError::Corrupt { .. }
        | DiskError::ChainCycle { .. }
        | DiskError::ChainTooDeep { .. } => Some(error_code::DISK_BROKEN),
        DiskError::Unsupported { .. } => Some(error_code::DISK_UNSUPPORTED),
        DiskError::OutOfBounds { .. }
        | DiskError::InvalidOption { .. }
        | DiskError::SizesDiffer { .. }
        | DiskError::WriterFailed { .. }
        | DiskError::Stopped { .. }
        | DiskError::Io { .. } => None,
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<&str> =
            std::iter::once(&self.what).chain(&self.because).map(String::as_str).collect();
        let mut hint = self.hint.as_deref();
        if let Some(last) = lines.last_mut()
            && let Some((fact, advice)) = self.own_advice(last)
        {
            (*last, hint) = (fact, Some(advice));
        }
        write!(f, "error: {}", lines[0])?;
        for cause in &lines[1..] {
            write!(f, "\nbecause: {cause}")?;
        }
        if let Some(hint) = hint {
            write!(f, "\nhint: {hint}")?;
        }
        if let Some(code) = &self.code {
            write!(f, "\ncode: {code}")?;
        }
        Ok(())
    }
}

/// Warns before an operator relies on a recovery point that is damaged or lacks disks. Reads of a
/// damaged point fail only where they reach the lost data.
pub(crate) fn warn_of(point: Option<&rpc::Point>) {
    for missing in point.into_iter().flat_map(outrider_proto::json::missing) {
        eprintln!("warning: {missing}");
    }
    if let Some(point) = point.filter(|point| !point.damage.is_empty()) {
        let rpc::Point { point_id, damage, remedy, .. } = point;
        eprintln!("warning: recovery point {point_id} is damaged: {damage}; {remedy}");
    }
    if let Some(point) = point.filter(|point| !point.suspicion.is_empty()) {
        eprintln!("warning: recovery point {} is suspect: {}", point.point_id, point.suspicion);
    }
}

/// Says which recovery point a restore takes, and what is wrong with it.
pub(crate) fn announce(point: Option<&rpc::Point>) {
    if let Some(point) = point {
        eprintln!("{}", using(point));
    }
    warn_of(point);
}

/// The line that names a recovery point, its VM and its time.
pub(crate) fn using(point: &rpc::Point) -> String {
    let vm = outrider_proto::model::vm_key("Point", point.vm.as_ref());
    format!(
        "using recovery point {} of VM {:?} ({}), taken {}",
        point.point_id,
        point.vm_name,
        vm.map(|vm| crate::output::plain(&vm.to_string()).into_owned()).unwrap_or_default(),
        crate::output::time(point.taken_unix_ms)
    )
}

/// Prints the failure and returns the exit code. With `--json`, the single object on standard
/// output describes it too.
pub(crate) fn tell(failure: &Failure, json: bool) -> ExitCode {
    if json {
        crate::output::json(&json!({ "ok": false, "error": failure.to_json() }));
    }
    eprintln!("{failure}");
    ExitCode::from(failure.exit as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_reported_with_its_remedy_and_refusals_exit_with_3() {
        let refusal = status::status(&error_code::UNKNOWN_VM, "no VM is called \"서울\"");
        let failure = Failure::from(refusal);
        assert_eq!(
            failure.to_string(),
            "error: no VM is called \"서울\"\nhint: List the VMs with `outrider vm list`; an agent must run on the \
             VM's host.\ncode: OUT-C-0005"
        );
        assert_eq!(failure.exit(), Exit::Refused);
        let unreachable = Failure::from(Status::unavailable("tcp connect error"));
        assert_eq!(unreachable.exit(), Exit::Failed);
        assert!(unreachable.to_string().contains("because: tcp connect error"));
    }

    #[test]
    fn advice_is_given_once() {
        for (code, advice) in [
            (error_code::UNKNOWN_VM, "list the VMs; an agent must run"),
            (error_code::BUSY, "end it with `outrider job cancel 1`"),
            (error_code::AMBIGUOUS_NAME, "choose another name"),
        ] {
            let failure = Failure::new(format!("no; {advice}")).with_code(code.code);
            assert_eq!(
                failure.to_string(),
                format!("error: no\nhint: {advice}\ncode: {}", code.code)
            );
        }
    }

    #[test]
    fn causes_are_reported_once_each() {
        let io = std::io::Error::other("the cable is out");
        let failure = Failure::from(io).during("cannot write x");
        assert_eq!(failure.to_string(), "error: cannot write x\nbecause: the cable is out");
    }
}
