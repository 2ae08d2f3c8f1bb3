//! `outrider vm inherit`

use std::process::ExitCode;

use outrider_api::inventory::{InheritRequest, InheritancePreview, InheritedHistory, vm_calls};
use outrider_proto::rpc;
use outrider_proto::shell::quote;
use outrider_terminal::{CommandResult, output};

use crate::connect::Connection;
use crate::group::effect;
use crate::targets::losses::{self, PlannedChange};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name or id
    vm: String,
    /// Name or id of the VM that is gone, or whose host does not answer. A VM with the same GUID
    /// may also be off
    #[arg(long, value_name = "VM")]
    from: String,
    /// Only show what the VM would get
    #[arg(long)]
    dry_run: bool,
    /// Accept that the VM loses protection by taking the other one's group
    #[arg(long)]
    reduce_protection: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let Args { vm, from, dry_run, reduce_protection, connection } = args;
    let operator = connection.open()?;
    let request = rpc::InheritVmRequest { vm: vm.clone(), from: from.clone(), reduce_protection };

    if dry_run {
        losses::warn_before(&operator, PlannedChange::InheritVm(request), json).await?;
        let call = vm_calls::preview_inheritance().of(&vm);
        let preview = operator.call(call, &InheritRequest { from, reduce_protection }).await?;
        if json {
            output::result(true, &preview);
        } else {
            print(&vm, &preview, "would continue");
            eprintln!("nothing was changed");
        }
        return Ok(ExitCode::SUCCESS);
    }

    let reply = operator.inherit_vm(request).await?;
    if json {
        output::result(true, &InheritedHistory::from(&reply));
        return Ok(ExitCode::SUCCESS);
    }

    losses::warn(reply.copy_loss.as_ref());
    print(&vm, &InheritancePreview::from(&reply), "continues");
    let mut retention = reply.retention;
    if let Some(retention) = retention.as_mut().filter(|_| reply.kept_points > 0) {
        retention.former_policy = 0;
    }
    effect::print(retention.as_ref());
    Ok(ExitCode::SUCCESS)
}

fn print(vm: &str, preview: &InheritancePreview, verb: &str) {
    let InheritancePreview { name, points, group, kept_points, kept_copies, former_policy } =
        preview;
    let (place, group) = match group.as_str() {
        "" => ("in no protection group".to_owned(), "GROUP".to_owned()),
        group => (format!("in the group {group:?}"), quote(group)),
    };

    eprintln!("VM {name:?} {verb} that history, with {points} recovery points, {place}");
    if kept_points + kept_copies > 0 {
        eprintln!(
            "{kept_points} recovery points and {kept_copies} off-site copies do not expire until \
             you run `outrider group retention accept {group} --vm {}`; {former_policy} of the \
             points would then expire at once",
            quote(vm)
        );
    }
}
