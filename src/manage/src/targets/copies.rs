//! `outrider target points`, `retrieve` and `delete`

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_proto::shell::quote;
use outrider_terminal::output::{self, bytes, or_dash, time};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::run::follow;
use super::{TargetName, text};
use crate::wait::WaitArgs;

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    target: TargetName,
    /// Only the points of this VM (name or id)
    #[arg(long)]
    vm: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RetrieveArgs {
    #[command(flatten)]
    target: TargetName,
    #[command(flatten)]
    which: PointSelector,
    /// With --vm: its last clean recovery point on the target instead
    #[arg(long, conflicts_with = "point")]
    last_clean: bool,
    /// Only estimate the requests and the egress
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct PointSelector {
    /// A recovery point
    #[arg(long)]
    point: Option<String>,
    /// The newest recovery point of a VM (name or id)
    #[arg(long)]
    vm: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: TargetName,
    /// The recovery points
    #[arg(required = true, value_name = "POINT")]
    points: Vec<String>,
    /// Also those that a lost or another fabric has held
    #[arg(long)]
    force: bool,
}

#[derive(Serialize)]
struct RetrieveOutput {
    #[serde(flatten)]
    plan: api::RetrievalPlan,
    /// Present after `--wait`.
    retrieval: Option<api::Retrieval>,
}

pub(super) async fn list(ListArgs { target, vm }: ListArgs, json: bool) -> CommandResult {
    let operator = target.connection.open()?;
    print(&operator.copies(&target.name, &vm.unwrap_or_default()).await?, json);
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn delete(
    DeleteArgs { target, points, force }: DeleteArgs,
    json: bool,
) -> CommandResult {
    let endpoint = api::target_calls::delete_points().of(&target.name);
    let request = api::DeleteCopiesRequest { point_ids: points, force, dry_run: false };
    let reply = target.connection.open()?.call(endpoint, &request).await?;
    print(&reply, json);
    Ok(ExitCode::SUCCESS)
}

fn print(reply: &api::OffsitePointList, json: bool) {
    if json {
        return output::result(true, reply);
    }
    let mut vms_by_name: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for point in &reply.points {
        vms_by_name.entry(&point.vm_name).or_default().insert(&point.vm);
    }
    let rows = reply.points.iter().map(|p| {
        let suspect = if p.suspicion.is_empty() { "" } else { "SUSPECT, " };
        let held = if p.hold.is_empty() { "" } else { ", held" };
        let vm = match p.vm_name.as_str() {
            // A fabric that pulls learns no names.
            "" => p.vm.clone(),
            name if vms_by_name[name].len() > 1 => format!("{name} ({})", p.vm),
            name => name.to_owned(),
        };
        let label = Some(p.disk_label.as_str()).filter(|label| !label.is_empty());
        [
            p.point_id.clone(),
            or_dash(&vm),
            time(p.taken_unix_ms),
            format!("{suspect}{}{held}", p.state),
            time(p.immutable_until_unix_ms),
            bytes(p.stored_bytes),
            or_dash(&p.policies.join(", ")),
            if p.in_fabric { "yes" } else { "no" }.to_owned(),
            or_dash(label.or(p.repository.get(..8)).unwrap_or_default()),
        ]
    });
    let headers = [
        "point",
        "vm",
        "taken",
        "state",
        "immutable until",
        "size",
        "policies",
        "in fabric",
        "disk",
    ];
    output::right(output::table(headers, rows.collect()), &[5]).print();
}

pub(super) async fn retrieve(args: RetrieveArgs, json: bool) -> CommandResult {
    let RetrieveArgs { target, which, last_clean, dry_run, wait } = args;
    let TargetName { name, connection } = target;
    let operator = connection.open()?;
    let request = api::RetrieveRequest {
        point_id: which.point.unwrap_or_default(),
        vm: which.vm.unwrap_or_default(),
        last_clean,
        dry_run,
    };
    let reply = operator.call(api::target_calls::retrieve().of(&name), &request).await?;

    let point = reply.point.clone().unwrap_or_default();
    if !json {
        let (vm, taken) = (output::plain(&point.vm_name), time(point.taken_unix_ms));
        eprintln!(
            "the recovery point of {vm} from {taken} takes at most about {}",
            text::usage(reply.estimate)
        );
    }
    if !point.suspicion.is_empty() {
        output::note(format_args!(
            "recovery point {} is suspect: {}",
            point.point_id, point.suspicion
        ));
    }
    if !request.vm.is_empty() {
        // An unusual change holds the last point before it.
        for held in operator.copies(&name, &request.vm).await?.points {
            if !held.hold.is_empty() && held.taken_unix_ms < point.taken_unix_ms {
                let hold = output::plain(&held.hold);
                eprintln!("note: --point {} is earlier, and {hold}", held.point_id);
            }
        }
    }
    let mut retrieval = None;
    if wait.wait {
        let ended = |target: &api::Target| {
            let is_base = |r: &api::Retrieval| r.point_id == point.point_id;
            let all = target.retrievals.iter();
            let own = all.filter(|r| is_base(r) || reply.log_point_ids.contains(&r.point_id));
            let runs = |r: &api::Retrieval| r.state == "running" && r.waits_for_disks.is_empty();
            // The worst of a base backup and its log stands for all.
            let worst = own.max_by_key(|r| (runs(r), r.retrieved_as.is_empty(), is_base(r)));
            worst.filter(|r| !runs(r)).cloned()
        };
        retrieval = ended(
            &follow(&operator, &name, (wait, "the retrieval"), |t| ended(t).is_some()).await?,
        );
    }
    if let Some(disk) = retrieval.as_ref().and_then(text::awaited_disk) {
        let hint = "It then goes on by itself; repeat this command to wait for it.";
        return Err(CommandError::new("the retrieval cannot go on").because(disk).hint(hint));
    }
    match &retrieval {
        Some(failed) if failed.state == "failed" => {
            let what = format!("recovery point {} was not retrieved", failed.point_id);
            return Err(CommandError::new(what).because(&failed.failure));
        }
        _ if json => output::result(true, &RetrieveOutput { plan: reply, retrieval }),
        Some(done) => {
            println!("{}", done.retrieved_as);
            eprintln!(
                "it took {}; restore it with `outrider restore --point {}`",
                text::usage(done.usage),
                done.retrieved_as
            );
        }
        None if dry_run => {}
        None => eprintln!(
            "it is being retrieved; `outrider target show {}` shows the progress",
            quote(&name)
        ),
    }
    Ok(ExitCode::SUCCESS)
}
