//! `outrider disk restore`

use outrider_api as api;
use outrider_terminal::CommandResult;

use crate::connect::Connection;
use crate::job;
use crate::wait::WaitArgs;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The recovery point
    #[arg(long, required_unless_present = "vm", conflicts_with = "vm")]
    point: Option<String>,
    /// The latest point of this VM (name or id)
    #[arg(long)]
    vm: Option<String>,
    /// With --vm: its last clean recovery point, before the first open finding of a scan, a point
    /// marked suspect or an unusual change
    #[arg(long, conflicts_with = "point")]
    last_clean: bool,
    /// Restore the disk although its recovery point is infected or marked suspect
    #[arg(long)]
    accept_infected: bool,
    /// The disk: its id, its slot, or its number in the point, from 1
    #[arg(long)]
    disk: String,
    /// Attach it to this Hyper-V or libvirt VM (name or id), which may be running
    #[arg(long, value_name = "VM")]
    attach_to: Option<String>,
    /// The host that writes it; without it where the VM ran last
    #[arg(long, value_name = "HOST", conflicts_with = "attach_to")]
    to_host: Option<String>,
    /// The folder on the host that gets a new folder with the disk; without it beside the disks of --attach-to
    #[arg(long = "to", value_name = "DIR", required_unless_present = "attach_to")]
    folder: Option<String>,
    /// Write an encrypted disk in the clear
    #[arg(long)]
    decrypt: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let request = api::DiskRestoreRequest {
        point: args.point.unwrap_or_default(),
        vm: args.vm.unwrap_or_default(),
        last_clean: args.last_clean,
        accept_infected: args.accept_infected,
        disk: args.disk,
        attach_to: args.attach_to.unwrap_or_default(),
        to_host: args.to_host.unwrap_or_default(),
        folder: args.folder.unwrap_or_default(),
        decrypt: args.decrypt,
    };

    let job = operator.call(api::restore_calls::start_disk(), &request).await?.job;
    job::report(&operator, api::JobList::new(vec![job]), args.wait, json).await
}
