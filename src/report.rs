//! What the command line adds to errors of libraries.

use std::error::Error;

use outrider_disk::DiskError;
use outrider_folder::FolderError;
use outrider_install::InstallError;
use outrider_kubernetes::KubernetesError;
use outrider_node::restore::RestoreError;
use outrider_node::stream::Failure;
use outrider_node::stream::client::AgentError;
use outrider_process::identity::join::JoinError;
use outrider_proto::error_code::{self, ErrorCode};
use outrider_proto::shell::quote;
use outrider_reader::ExternalCopyError;
use outrider_setup::SetupError;
use outrider_setup::config::LoadError;
use outrider_terminal::{CommandError, Exit};

/// The last section of `outrider --help`.
pub(crate) fn help() -> String {
    let codes: String =
        Exit::MEANINGS.iter().map(|(code, meaning)| format!("  {code:<3} {meaning}\n")).collect();
    format!("Exit codes:\n{codes}\nStart with: outrider demo, or outrider up --dir DIR")
}

/// Adds the code, remedy and exit code of a library's error to its report.
pub(crate) fn classify(report: CommandError, error: &(dyn Error + 'static)) -> CommandError {
    if let Some(code) = error.downcast_ref::<DiskError>().and_then(code_of_disk) {
        return report.with_code(code.code);
    }
    if let Some(hint) = error.downcast_ref::<FolderError>().and_then(FolderError::precondition) {
        return CommandError::refused(report.sentence()).hint(hint);
    }
    if error.downcast_ref::<RestoreError>().is_some_and(RestoreError::lacks_data) {
        return report.with_bare_code(error_code::CHUNK_LOST.code);
    }
    if let Some(AgentError::Reported(Failure { code: Some(code), .. })) = error.downcast_ref() {
        return report.with_bare_code(code);
    }
    if let Some(error) = error.downcast_ref::<LoadError>() {
        return report.hint(error.hint()).spanning_lines();
    }
    if let Some(error) = error.downcast_ref::<SetupError>() {
        return classify_setup(report, error);
    }
    if let Some(error) = error.downcast_ref::<JoinError>() {
        return classify_join(report, error);
    }
    if let Some(error) = error.downcast_ref::<InstallError>() {
        return classify_install(report, error);
    }
    if let Some(error) = error.downcast_ref::<KubernetesError>() {
        return classify_kubernetes(report, error);
    }
    if let Some(error) = error.downcast_ref::<ExternalCopyError>() {
        return classify_copy(report, error);
    }
    report
}

fn classify_setup(report: CommandError, error: &SetupError) -> CommandError {
    let exit = match error {
        error if error.is_refusal() => Exit::Refused,
        error if error.is_invalid_argument() => Exit::Usage,
        _ => Exit::Failed,
    };
    error.hint().into_iter().fold(report.with_exit(exit), CommandError::hint)
}

fn classify_join(report: CommandError, error: &JoinError) -> CommandError {
    match error {
        JoinError::Refused { code: Some(code), .. } => report.with_code(code),
        JoinError::Occupied { .. } => report.with_exit(Exit::Refused).hint(
            "To move a host to a new fabric, run `outrider node uninstall`, which changes no VM, \
             and join again. If its agent was set up by hand, stop it and rename that folder.",
        ),
        error if outrider_setup::join::is_refusal(error) => report.with_exit(Exit::Refused),
        _ => report,
    }
}

fn classify_install(report: CommandError, error: &InstallError) -> CommandError {
    let exit = match error {
        InstallError::Setup(error) => return classify_setup(report, error),
        InstallError::Join(error) => return classify_join(report, error),
        InstallError::RootOnWindows => Exit::Usage,
        InstallError::NotConnected { .. } => Exit::Unfinished,
        error if error.is_refusal() => Exit::Refused,
        _ => Exit::Failed,
    };
    error.hint().into_iter().fold(report.with_exit(exit), CommandError::hint)
}

fn classify_kubernetes(report: CommandError, error: &KubernetesError) -> CommandError {
    use KubernetesError::*;
    let (exit, hint) = match error {
        InvalidApiAddress(_) => (
            Exit::Usage,
            "Begin with https:// or http://, as in http://127.0.0.1:8001 of `kubectl proxy`.",
        ),
        NotInPod(_) => (
            Exit::Usage,
            "Name the API with --api, for example http://127.0.0.1:8001 of `kubectl proxy`.",
        ),
        NoAddress(_) => {
            (Exit::Usage, "Add the address that other members reach it under: NAME=HOST:PORT.")
        }
        ForeignSecret { .. } => (
            Exit::Refused,
            "Install under another name, or set coordinator.kekSecret.name if it is that one.",
        ),
        EarlierSecret { .. } => (
            Exit::Refused,
            "If these Secrets are your own, set the chart's value `fabric` to the id of their fabric. If they belong to another release, give this one another name or `coordinator.kekSecret.name`.",
        ),
        EarlierClaim { .. } => (
            Exit::Refused,
            "Create the Secrets of that fabric again from your copy. If its backups are not needed any more, delete the volume claims.",
        ),
        NoCaKey { name, .. } => (
            Exit::Refused,
            &*format!(
                "Run `outrider fabric issue` where you keep the fabric's folder, and make Secret {name} of the new identity."
            ),
        ),
        Rejected { status, reason, .. } => {
            let cause = format!("the Kubernetes API answered {status}: {reason}");
            return report.with_exit(Exit::Refused).because(cause);
        }
        ScaleInRefused { reason, .. } => return report.with_exit(Exit::Refused).because(reason),
        Coordinator(status) => return status.clone().into(),
        _ => return report,
    };
    report.with_exit(exit).hint(hint)
}

fn classify_copy(report: CommandError, error: &ExternalCopyError) -> CommandError {
    use ExternalCopyError::*;
    match error {
        Empty { as_of_unix_ms, .. } => {
            let when =
                as_of_unix_ms.map(|at| format!(" as of {}", outrider_terminal::output::time(at)));
            let hint = "Check the bucket and the prefix, and that this is the kit of the fabric that copied there.";
            CommandError::refused(format!("{error}{}", when.unwrap_or_default())).hint(hint)
        }
        UnknownVm { name, .. } | UnknownPoint { name, .. } | Ambiguous { name, .. } => {
            let list = format!("outrider point list --offline --kit FILE --from {}", quote(name));
            report.with_exit(Exit::Refused).hint(format!("`{list}` shows what it has."))
        }
        Doubtful { .. } => report.with_code(error_code::RISK_NOT_ACCEPTED.code),
        UnknownVerdict { newest, earlier, warning, .. } => {
            let hint = format!(
                "{warning} Choose the newest point with --point {newest}, or an earlier one, such \
                 as --point {earlier}. Open some of its files before you rely on it."
            );
            report.with_exit(Exit::Refused).hint(hint.trim_start().to_owned())
        }
        _ => report,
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
