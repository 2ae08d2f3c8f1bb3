//! Reports failures: once, at the end of a command, and in the same form everywhere.
//!
//! ```text
//! error: no VM of that name or id is known: "web-9"
//! because: ...
//! hint: List the VMs with `outrider vm list`; an agent must run on the VM's host.
//! code: OUT-C-0005
//! ```

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::process::ExitCode;
use std::sync::OnceLock;

use outrider_proto::error_code::{self, ErrorClass, ErrorCode};
use outrider_proto::status;
use serde::Serialize;
use serde_json::Value;
use tonic::Status;

use crate::text::{error_block, plain};

/// The exit code. Code 2 (wrong usage) comes from clap and from [`CommandError::usage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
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
    /// What each number means, for the help and `docs/reference/cli.md`.
    pub const MEANINGS: [(u8, &str); 7] = [
        (0, "success"),
        (Self::Failed as u8, "the command failed"),
        (Self::Usage as u8, "invalid command line"),
        (Self::Refused as u8, "refused; something has to change first"),
        (
            Self::Unfinished as u8,
            "timed out while waiting; the operation continues in the background",
        ),
        (Self::Alarms as u8, "there are alarms (status --check)"),
        (INTERRUPTED, "interrupted by Ctrl-C while waiting for jobs; the jobs continue"),
    ];
}

/// The exit code that shells report for a command ended by Ctrl-C.
pub const INTERRUPTED: u8 = 130;

/// Adds to a report what a library's error knows besides its message: code, remedy or exit code.
pub type Classifier = fn(CommandError, &(dyn Error + 'static)) -> CommandError;

static CLASSIFIER: OnceLock<Classifier> = OnceLock::new();

/// Sets the function that `?` applies to an error and to each of its causes. Only the program knows
/// the error types of all libraries, so it calls this once, at its start.
pub fn set_classifier(classifier: Classifier) {
    CLASSIFIER.get_or_init(|| classifier);
}

/// An error in `--json` output.
#[derive(Debug, Serialize)]
pub struct ErrorReport<'a> {
    message: &'a str,
    because: &'a [String],
    hint: Option<&'a str>,
    code: Option<&'a str>,
    remedies: &'a [Value],
}

/// A failure to report to the operator. `?` converts any error into one.
#[derive(Debug)]
pub struct CommandError {
    what: String,
    because: Vec<String>,
    hint: Option<String>,
    code: Option<String>,
    /// The actions that a coordinator proposes, as its API has them.
    remedies: Box<[Value]>,
    spans_lines: bool,
    exit: Exit,
}

impl CommandError {
    /// A failure described by one sentence.
    pub fn new(what: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            because: vec![],
            hint: None,
            code: None,
            remedies: Box::default(),
            spans_lines: false,
            exit: Exit::Failed,
        }
    }

    /// Invalid usage that clap does not detect.
    pub fn usage(what: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, ..Self::new(what) }
    }

    /// A refusal: nothing was done, and a retry fails too until something changes.
    pub fn refused(what: impl Into<String>) -> Self {
        Self { exit: Exit::Refused, ..Self::new(what) }
    }

    /// The command did its work, but what it waited for did not happen in time.
    pub fn unfinished(what: impl Into<String>) -> Self {
        Self { exit: Exit::Unfinished, ..Self::new(what) }
    }

    /// Adds advice on how to fix the failure.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a cause below the message.
    #[must_use]
    pub fn because(mut self, cause: impl Into<String>) -> Self {
        self.because.push(cause.into());
        self
    }

    /// Puts a message from Outrider above the current one, which becomes a cause.
    #[must_use]
    pub fn during(mut self, what: impl Into<String>) -> Self {
        let inner = std::mem::replace(&mut self.what, what.into());
        self.because.insert(0, inner);
        self
    }

    /// The stable error code, if there is one.
    pub fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// The message with its causes, for places that have one line.
    pub fn sentence(&self) -> String {
        std::iter::once(&self.what).chain(&self.because).cloned().collect::<Vec<_>>().join(": ")
    }

    /// The exit code of a command that fails with this error.
    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// The error as it appears in `--json` output.
    pub fn report(&self) -> ErrorReport<'_> {
        let Self { what: message, because, remedies, .. } = self;

        ErrorReport { message, because, hint: self.hint.as_deref(), code: self.code(), remedies }
    }

    /// Prints the error and returns the exit code. With `json`, the single object on standard output
    /// describes it too.
    pub fn print(&self, json: bool) -> ExitCode {
        #[derive(Serialize)]
        struct FailedCommand<'a> {
            error: ErrorReport<'a>,
        }
        if json {
            crate::output::result(false, &FailedCommand { error: self.report() });
        }
        error_block(self);
        ExitCode::from(self.exit as u8)
    }

    /// Keeps the line breaks of the messages, which must have no names from hosts or other users.
    #[must_use]
    pub fn spanning_lines(self) -> Self {
        Self { spans_lines: true, ..self }
    }

    /// Sets the exit code.
    #[must_use]
    pub fn with_exit(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    /// Sets the error code alone, for a message that contains its own remedy.
    #[must_use]
    pub fn with_bare_code(self, code: &str) -> Self {
        Self { code: Some(code.to_owned()), ..self }
    }

    /// Sets the message, remedy and exit code that belong to an error code.
    #[must_use]
    pub fn with_code(mut self, code: &str) -> Self {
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
            let hint = Some(detail.hint).filter(|hint| !hint.is_empty());
            return Self { hint, ..Self::new(detail.message) }.with_code(&detail.code);
        }
        let failure = Self::new(match status.message() {
            "" => format!("the coordinator answered {:?} without a message", status.code()),
            message => message.to_owned(),
        });
        let unreachable = matches!(
            status.code(),
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Unknown
        );
        let mut failure = sources(failure, status.source());
        // TLS reports an unknown CA in one of two ways, depending on whether it has the name of ours.
        let is_foreign =
            |reason: &&str| failure.what.contains(&format!("peer certificate: {reason}"));
        if unreachable && ["UnknownIssuer", "BadSignature"].iter().any(is_foreign) {
            failure.because.clear();
            return failure.during("the coordinator's certificate is not from your fabric").hint(
                "Check the coordinator's address. If you have built a new fabric there, set \
                 OUTRIDER_CONFIG to an operator.toml of that fabric.",
            );
        }

        if unreachable {
            // Each layer of the connection adds its own words for the same failure.
            for line in std::iter::once(&mut failure.what).chain(&mut failure.because) {
                let message = line.replace("transport error: ", "");
                let mut layers = Vec::from_iter(message.split(": "));
                layers.dedup();
                *line = layers.join(": ");
            }

            failure = failure.during("no coordinator could be reached").hint(
                "Check that the coordinator's service is running on the backup server (on two, if \
                 you have three). Then check the address and the identity in OUTRIDER_CONFIG, or \
                 in --coordinators and --identity. If the server is lost, follow \
                 docs/guides/lost.md; `outrider node standby` starts standby VMs without it.",
            );
        }
        failure
    }
}

/// Also a status without a code may have remedies.
fn remedies_of(status: &Status) -> Box<[Value]> {
    serde_json::from_str(&status::any_detail(status).remedies).unwrap_or_default()
}

fn exit_of(code: &ErrorCode) -> Exit {
    if code.class == ErrorClass::Refused { Exit::Refused } else { Exit::Failed }
}

/// Appends the chain of causes, without those that an earlier message already contains.
fn sources(mut failure: CommandError, mut source: Option<&(dyn Error + 'static)>) -> CommandError {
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

impl<E: Error + 'static> From<E> for CommandError {
    fn from(error: E) -> Self {
        let error: &(dyn Error + 'static) = &error;
        if let Some(status) = error.downcast_ref::<Status>() {
            return Self { remedies: remedies_of(status), ..Self::of_status(status) };
        }
        let mut failure = sources(Self::new(error.to_string()), error.source());
        // The deepest Outrider error that carries a code determines the code.
        let mut at = Some(error);
        while let Some(e) = at {
            if let Some(inner) = e.downcast_ref::<Status>().and_then(status::detail) {
                failure = failure.with_code(&inner.code);
            } else if let Some(classify) = CLASSIFIER.get() {
                failure = classify(failure, e);
            }
            at = e.source();
        }
        failure
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<&str> =
            std::iter::once(&self.what).chain(&self.because).map(String::as_str).collect();
        let mut hint = self.hint.as_deref();
        if let Some(last) = lines.last_mut()
            && let Some((fact, advice)) = self.own_advice(last)
        {
            (*last, hint) = (fact, Some(advice));
        }

        let shown = |text| if self.spans_lines { Cow::from(text) } else { plain(text) };
        write!(f, "error: {}", shown(lines[0]))?;
        for cause in &lines[1..] {
            write!(f, "\nbecause: {}", shown(cause))?;
        }
        if let Some(hint) = hint {
            write!(f, "\nhint: {}", shown(hint))?;
        }
        if let Some(code) = &self.code {
            write!(f, "\ncode: {}", plain(code))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc::ErrorDetail;

    use super::*;

    #[test]
    fn a_status_is_reported_with_its_remedy_and_refusals_exit_with_3() {
        let refusal = status::status(&error_code::UNKNOWN_VM, "no VM is called \"서울\"");
        let failure = CommandError::from(refusal);
        assert_eq!(
            failure.to_string(),
            "error: no VM is called \"서울\"\nhint: List the VMs with `outrider vm list`; an agent must run on the \
             VM's host.\ncode: OUT-C-0005"
        );
        assert_eq!(failure.exit(), Exit::Refused);
        let layers = "transport error: tcp connect error: tcp connect error: refused";
        let unreachable = CommandError::from(Status::unavailable(layers));
        assert_eq!(unreachable.exit(), Exit::Failed);
        assert!(unreachable.to_string().contains("because: tcp connect error: refused"));
    }

    #[test]
    fn the_json_of_a_status_has_its_remedies() {
        let remedies = serde_json::json!([{"action": "cancel_job", "job": "7"}]);
        let detail = ErrorDetail { remedies: remedies.to_string(), ..ErrorDetail::default() };
        let failure = CommandError::from(status::detailed(&error_code::BUSY, detail));

        assert_eq!(serde_json::to_value(failure.report()).unwrap()["remedies"], remedies);
    }

    #[test]
    fn a_coordinator_of_another_fabric_is_not_called_unreachable() {
        let status = Status::unavailable("invalid peer certificate: UnknownIssuer (tried c1:9801)");
        assert!(CommandError::from(status).to_string().contains("is not from your fabric"));
    }

    #[test]
    fn advice_is_given_once() {
        for (code, advice) in [
            (error_code::UNKNOWN_VM, "list the VMs; an agent must run"),
            (error_code::BUSY, "end it with `outrider job cancel 1`"),
            (error_code::AMBIGUOUS_NAME, "choose another name"),
        ] {
            let failure = CommandError::new(format!("no; {advice}")).with_code(code.code);
            assert_eq!(
                failure.to_string(),
                format!("error: no\nhint: {advice}\ncode: {}", code.code)
            );
        }
    }

    #[test]
    fn no_part_of_an_error_forges_a_line() {
        let failure = CommandError::new("a\nb").because("c\nd").hint("e\nf");

        assert_eq!(failure.to_string(), "error: a\\nb\nbecause: c\\nd\nhint: e\\nf");
        assert_eq!(failure.spanning_lines().to_string(), "error: a\nb\nbecause: c\nd\nhint: e\nf");
    }

    #[test]
    fn causes_are_reported_once_each() {
        let io = std::io::Error::other("the cable is out");
        let failure = CommandError::from(io).during("cannot write x");
        assert_eq!(failure.to_string(), "error: cannot write x\nbecause: the cable is out");
    }
}
