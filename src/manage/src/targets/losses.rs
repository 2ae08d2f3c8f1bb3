//! Notes on the off-site copies and other protection that a command ends as it was asked to, and
//! `outrider target confirm-stop`.
//!
//! With `--json` nothing is printed beforehand: the answer has the key `copy_loss`.

use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::shell::quote;
use outrider_terminal::{CommandError, CommandResult, output};

use super::TargetName;

/// Number of VMs that a message names.
const MAX_NAMED: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct ConfirmArgs {
    #[command(flatten)]
    target: TargetName,
    /// Only for this VM, by name or id; may be given several times
    #[arg(long = "vm", value_name = "VM")]
    vms: Vec<String>,
}

pub(super) async fn confirm(ConfirmArgs { target, vms }: ConfirmArgs, json: bool) -> CommandResult {
    let TargetName { name, connection } = target;
    let endpoint = api::target_calls::confirm_stop().of(&name);
    let confirmed = connection.open()?.call(endpoint, &api::ConfirmCopyStopRequest { vms }).await?;
    if json {
        output::result(true, &confirmed);
    } else if confirmed.vms.is_empty() {
        eprintln!("nothing to confirm; `outrider alarm list` shows the copies that have stopped");
    } else {
        eprintln!("confirmed: target {name:?} gets no more copies of {}", names(&confirmed.vms));
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn warn_before(
    operator: &Operator,
    change: api::CopyLossRequest,
    json: bool,
) -> Result<(), CommandError> {
    if !json {
        warn(Some(&operator.call(api::target_calls::preview_loss(), &change).await?));
    }
    Ok(())
}

pub(crate) fn warn(loss: Option<&api::CopyLoss>) {
    let Some(loss) = loss else { return };
    api::describe_losses(loss).into_iter().for_each(output::note);

    if !loss.vms.is_empty() {
        eprintln!("`outrider target confirm-stop TARGET` ends the alarm about stopped copies");
    }
    for policy in &loss.orphaned_policies {
        output::note(format_args!(
            "this leaves copy policy {policy:?} without a group; give it another one with \
             `outrider target policy edit {} --group GROUP`, or remove it",
            quote(policy)
        ));
    }
}

pub(super) fn names(vms: &[api::StoppedCopy]) -> String {
    let named = Vec::from_iter(vms.iter().take(MAX_NAMED).map(|vm| format!("{:?}", vm.name)));
    match vms.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
