//! `outrider vm disks`, `exclude-disk` and `include-disk`

use std::process::ExitCode;

use outrider_api as api;
use outrider_terminal::{CommandResult, output};

use crate::connect::Connection;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name or id
    vm: String,
    /// Its number or id, as `outrider vm disks` shows them
    disk: String,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn list(name: &str, connection: &Connection, json: bool) -> CommandResult {
    show(&crate::show::one("vm", name, connection.open()?.vms(name).await?)?, json);
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn exclude(Args { vm, disk, connection }: Args, json: bool) -> CommandResult {
    let call = api::vm_calls::exclude_disk().of(&vm);
    let choice = api::DiskChoice { disk, dry_run: false };
    show(&connection.open()?.call(call, &choice).await?.vm, json);
    if !json {
        eprintln!("older recovery points still hold the disk, until they expire");
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn include(Args { vm, disk, connection }: Args, json: bool) -> CommandResult {
    let call = api::vm_calls::include_disk().of(&vm);
    let choice = api::DiskChoice { disk, dry_run: false };
    show(&connection.open()?.call(call, &choice).await?.vm, json);
    Ok(ExitCode::SUCCESS)
}

pub(super) fn show(vm: &api::Vm, json: bool) {
    if json {
        return output::result(true, &api::VmAnswer { vm: vm.clone() });
    }
    let has = |disks: &[api::Disk], id: &str| disks.iter().any(|disk| disk.disk_id == id);
    let attached = vm.disks.iter().map(|disk| {
        (disk, if has(&vm.excluded_disks, &disk.disk_id) { "excluded" } else { "included" })
    });
    let detached = vm.excluded_disks.iter().filter(|disk| !has(&vm.disks, &disk.disk_id));
    let disks = attached.chain(detached.map(|disk| (disk, "excluded, detached")));
    let rows = disks.enumerate().map(|(index, (disk, backup))| {
        let backup = if disk.disk_id.is_empty() { "-" } else { backup };
        [
            (index + 1).to_string(),
            output::or_dash(&disk.disk_id),
            output::bytes(disk.size_bytes),
            backup.to_owned(),
            api::text::slot(&disk.slot),
            output::or_dash(vm.disk_names.get(index).map_or("", String::as_str)),
        ]
    });
    let table = output::table(["disk", "id", "size", "backup", "slot", "file"], rows.collect());
    output::right(table, &[2]).print();
}
