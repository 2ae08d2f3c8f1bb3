//! `outrider fabric issue`: one more identity, at an address that fits the running fabric.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::role::Role;
use outrider_setup::fabric::{FabricDir, IssuedIdentity, PresentMembers, usual_port};
use outrider_setup::member::{MemberSpec, member};
use outrider_terminal::{CommandResult, duration, output};

use super::{RoleArg, print_issued};
use crate::connect::Connection;

/// The fabric need not run, so it is not waited for long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct Issue {
    /// The fabric's folder
    #[arg(long)]
    dir: PathBuf,
    /// Its role
    #[arg(value_enum)]
    role: RoleArg,
    /// Its name; for coordinators and storage nodes with their address, as in c4=10.0.0.14
    #[arg(value_name = "NAME[=ADDRESS]", value_parser = member)]
    name: MemberSpec,
    /// How long it is valid
    #[arg(long, default_value = "365d", value_parser = duration, value_name = "TIME")]
    valid: Duration,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(options: Issue, json: bool) -> CommandResult {
    let fabric = FabricDir::open(&options.dir)?;
    let mut present = PresentMembers::default();
    if let Some(operator) = operator_of(&fabric, &options.connection)
        && let Ok(Ok(members)) = tokio::time::timeout(ANSWER_TIMEOUT, members(&operator)).await
    {
        present = members;
    }

    let issued = fabric.add_member(options.role.into(), &options.name, options.valid, &present)?;
    if options.name.port.is_none() && options.name.host.is_some() {
        warn_of_port(&issued);
    }
    let addition = issued.id.zip(issued.address.clone()).filter(|_| !json);
    print_issued(&fabric, &[issued], None, json);
    if let Some((id, address)) = addition {
        eprintln!("  outrider coordinator add {id} {address}");
    }
    Ok(ExitCode::SUCCESS)
}

/// The operator of the command line, or else one from the folder, if it is of this fabric.
fn operator_of(fabric: &FabricDir, given: &Connection) -> Option<Operator> {
    let files = fabric.operator_files().into_iter();
    let connections = files.map(|file| Connection::of_file(file, ANSWER_TIMEOUT));
    let mut operators = [given.clone()].into_iter().chain(connections).flat_map(|it| it.open());
    operators.find(|operator| operator.identity().peer().fabric == fabric.id())
}

async fn members(operator: &Operator) -> Result<PresentMembers, tonic::Status> {
    let listed = operator.call(api::coordinator_calls::membership(), &()).await?;
    let coordinators = listed.coordinators.into_iter().filter(|member| member.role != "outside");

    let layout = operator.show_layout().await?;
    let offline = layout.nodes.into_iter().filter(|node| node.state == "offline");
    Ok(PresentMembers {
        coordinators: coordinators.map(|member| (member.id, member.address)).collect(),
        used_ids: listed.used_ids.into_iter().collect(),
        absent_storage: offline.map(|node| node.name).chain(layout.removed_nodes).collect(),
    })
}

fn warn_of_port(issued: &IssuedIdentity) {
    let usual = usual_port(issued.role);
    let Some(address) = issued.address.as_ref().filter(|it| !it.ends_with(&format!(":{usual}")))
    else {
        return;
    };
    let first = match issued.role {
        Role::Coordinator => "run `outrider coordinator remove` for that one, ",
        _ => "",
    };
    output::note(format_args!(
        "{} gets {address}, because another member has port {usual} there. Open that port in the \
         firewall. To replace the other member instead, {first}delete {}, and repeat the command \
         with :{usual} after the address",
        issued.name,
        issued.identity.display()
    ));
}
