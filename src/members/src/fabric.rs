//! `outrider fabric`: a fabric's keys and the identities of its members.

mod issue;
mod join;
mod kit;
mod kubernetes;
mod recover;
mod renew;
mod revoke;
mod token;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use outrider_api as api;
use outrider_proto::role::Role;
use outrider_setup::fabric::{FabricDir, FabricSpec, IssuedIdentity, NewFabric};
use outrider_setup::member::{MemberSpec, member};
use serde::Serialize;

use super::connect::Connection;
use outrider_terminal::CommandResult;
use outrider_terminal::duration;
use outrider_terminal::output;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a fabric: keys, identities, and a ready configuration file for each member
    Init(InitArgs),
    /// Issue one more identity, with its configuration file
    Issue(Box<issue::Issue>),
    /// Recreate the fabric's folder from the recovery kit, and a lost server from its data folder
    Recover(Box<recover::Recover>),
    /// Write the recovery kit: it rebuilds the fabric when all coordinators are lost
    Kit(Box<kit::Kit>),
    /// Renew the certificates of all identities, with the same names and keys, even if they have expired
    Renew(renew::Renew),
    /// Revoke an operator's certificates
    Revoke(revoke::Revoke),
    /// List revoked certificates
    Revoked(Connection),
    /// Allow deletions again, after you have checked a recovered fabric
    ConfirmRecovery(Connection),
    /// Resume retention after a clock that was ahead has dated recovery points in the future
    ConfirmClock(Connection),
    /// Join tokens for hosts and storage nodes
    #[command(subcommand)]
    Token(token::Command),
    /// Join this machine to a fabric: creates its keys, and has the coordinators sign them
    Join(join::Join),
    /// Create a fabric whose keys are Kubernetes Secrets; the Helm chart runs this
    Kubernetes(Box<outrider_kubernetes::FabricSecrets>),
    /// Keep a fabric in step with its StatefulSets, until stopped; the Helm chart runs this
    KubernetesReconcile(Box<outrider_kubernetes::ReconcileArgs>),
    /// Ask the reconciler for fewer pods, and wait until they have left the fabric; the Helm chart runs this
    KubernetesScaleIn(outrider_kubernetes::ScaleInArgs),
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// A folder that does not exist yet, or is empty
    #[arg(long)]
    dir: PathBuf,
    /// A coordinator, with the address that other machines reach it under; without one it is for this machine only. May be
    /// given several times
    #[arg(long = "coordinator", value_name = "NAME[=ADDRESS]", value_parser = member)]
    coordinators: Vec<MemberSpec>,
    /// A storage node, in the same way
    #[arg(long = "storage", value_name = "NAME[=ADDRESS]", value_parser = member)]
    storage: Vec<MemberSpec>,
    /// Folder for the backups on each storage node, as an absolute path
    #[arg(long, value_name = "DIR", requires = "storage", value_parser = folder_of_any_system)]
    storage_dir: Option<String>,
    /// Address of a storage node, host:port, for the recovery kit; those of --storage by default
    #[arg(long = "storage-address", value_name = "ADDR", value_parser = crate::recover::address)]
    storage_addresses: Vec<String>,
    /// A node agent, named as its host
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    /// The failover cluster of these hosts, or one name for all QEMU hosts between which VMs move; each host's own name by
    /// default
    #[arg(long, value_name = "NAME")]
    realm: Option<String>,
    /// An operator
    #[arg(long = "operator", value_name = "NAME")]
    operators: Vec<String>,
    /// How long the identities are valid
    #[arg(long, default_value = "365d", value_parser = duration, value_name = "TIME")]
    valid: Duration,
}

/// Roles as they are typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleArg {
    Coordinator,
    Storage,
    Node,
    Operator,
    /// Another fabric that pulls off-site copies
    Reader,
}

impl From<RoleArg> for Role {
    fn from(kind: RoleArg) -> Self {
        match kind {
            RoleArg::Coordinator => Self::Coordinator,
            RoleArg::Storage => Self::Storage,
            RoleArg::Node => Self::Node,
            RoleArg::Operator => Self::Operator,
            RoleArg::Reader => Self::Reader,
        }
    }
}

#[derive(Serialize)]
struct IssueOutput<'a> {
    fabric: &'a str,
    issued: Vec<IdentityOutput<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery_kit: Option<&'a Path>,
}

#[derive(Serialize)]
struct IdentityOutput<'a> {
    role: &'static str,
    name: &'a str,
    identity_dir: &'a Path,
    config: Option<&'a Path>,
    command: Option<String>,
    address: Option<&'a str>,
}

impl<'a> From<&'a IssuedIdentity> for IdentityOutput<'a> {
    fn from(issued: &'a IssuedIdentity) -> Self {
        Self {
            role: issued.role.as_str(),
            name: &issued.name,
            identity_dir: &issued.identity,
            config: issued.config.as_deref(),
            command: issued.command(),
            address: issued.address.as_deref(),
        }
    }
}

pub(crate) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Init(options) => init(options, json),
        Command::Issue(options) => Box::pin(issue::run(*options, json)).await,
        Command::Recover(options) => Box::pin(recover::run(*options, json)).await,
        Command::Kit(options) => kit::run(*options, json).await,
        Command::Renew(options) => renew::run(&options, json),
        Command::Revoke(options) => revoke::revoke(options, json).await,
        Command::Revoked(connection) => revoke::revoked(connection, json).await,
        Command::ConfirmRecovery(connection) => confirm_recovery(&connection, json).await,
        Command::ConfirmClock(connection) => confirm_clock(&connection, json).await,
        Command::Token(command) => token::run(command, json).await,
        Command::Join(options) => join::run(options, json).await,
        Command::Kubernetes(options) => Box::pin(kubernetes::run(*options, json)).await,
        Command::KubernetesReconcile(args) => Box::pin(kubernetes::reconcile(*args)).await,
        Command::KubernetesScaleIn(args) => Box::pin(kubernetes::scale_in(args, json)).await,
    }
}

/// Accepts an absolute path of Linux or Windows, because the folder may be on another machine.
fn folder_of_any_system(path: &str) -> Result<String, &'static str> {
    let has_drive = matches!(path.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\' | b'/', ..]);
    if has_drive || path.starts_with('/') || path.starts_with(r"\\") {
        Ok(path.to_owned())
    } else {
        Err(r"give an absolute path, such as E:\Backups or /srv/backups")
    }
}

fn init(options: InitArgs, json: bool) -> CommandResult {
    let InitArgs {
        dir,
        coordinators,
        storage,
        storage_dir,
        storage_addresses,
        nodes,
        realm,
        operators,
        valid,
    } = options;
    let spec = FabricSpec {
        dir,
        coordinators,
        storage,
        storage_dir,
        storage_addresses,
        nodes,
        realm,
        operators,
        valid,
    };
    let NewFabric { fabric, issued, kit, storage } = outrider_setup::fabric::init(spec)?;
    print_issued(&fabric, &issued, Some((&kit, &storage)), json);
    Ok(ExitCode::SUCCESS)
}

/// `kit` is a new recovery kit with its addresses of storage nodes.
fn print_issued(
    fabric: &FabricDir,
    issued: &[IssuedIdentity],
    kit: Option<(&Path, &[String])>,
    json: bool,
) {
    if json {
        let issued = issued.iter().map(IdentityOutput::from);
        let recovery_kit = kit.map(|(path, _)| path);
        return output::result(
            true,
            &IssueOutput { fabric: fabric.id(), issued: issued.collect(), recovery_kit },
        );
    }
    print_members(fabric, issued);
    eprintln!(
        "keep {} and {} where only you can read them; without the key-encryption key no backup can be read",
        fabric.ca_key_file().display(),
        fabric.kek_file().display()
    );
    if let Some((path, storage)) = kit {
        kit::advise(path, storage);
    }
    let commands: Vec<_> = issued.iter().filter_map(|member| start_command(member, true)).collect();
    if !commands.is_empty() {
        eprintln!(
            "\nNext. To run a member on another machine, copy its identity folder there first: it holds all that the member needs.\n"
        );
        for command in commands {
            output::error_block(format_args!("  {command}"));
        }
    }
}

fn print_members(fabric: &FabricDir, issued: &[IssuedIdentity]) {
    println!("fabric  {}", fabric.id());
    let rows = issued.iter().map(|member| {
        [
            member.role.as_str().to_owned(),
            member.name.clone(),
            member.identity.display().to_string(),
            output::or_dash(member.address.as_deref().unwrap_or_default()),
        ]
    });
    output::table(["role", "name", "identity", "address"], rows.collect()).print();
}

/// The next step, in PowerShell where servers run as Windows services. A storage node that `is_new`
/// has no folder for its backups yet.
fn start_command(issued: &IssuedIdentity, is_new: bool) -> Option<String> {
    if !cfg!(windows) {
        return issued.command();
    }
    let literal = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', "''"));
    let config = literal(issued.config.as_deref()?);
    let folder = literal(&issued.identity);

    match issued.role {
        Role::Coordinator => Some(format!("outrider service install coordinator --from {folder}")),
        Role::Storage if !is_new => {
            Some(format!("outrider service install storage --from {folder}"))
        }
        Role::Storage => Some(format!(
            "# First set data_dir, the folder for the backups, in {config}.\n  \
             outrider service install storage --from {folder}"
        )),
        Role::Operator => Some(format!("$env:OUTRIDER_CONFIG = {config}")),
        _ => issued.command(),
    }
}

async fn confirm_clock(connection: &Connection, json: bool) -> CommandResult {
    let call = api::coordinator_calls::confirm_clock();
    let confirmation = connection.open()?.call(call, &api::Empty {}).await?;
    let now = output::time(confirmation.now_unix_ms);
    match confirmation.misdated_points {
        _ if json => output::result(true, &confirmation),
        0 => println!("nothing to confirm: no recovery point contradicts the clock ({now})"),
        points => println!(
            "confirmed that it is {now}; retention resumes. Recovery points marked as misdated: {points}"
        ),
    }
    Ok(ExitCode::SUCCESS)
}

async fn confirm_recovery(connection: &Connection, json: bool) -> CommandResult {
    let call = api::coordinator_calls::confirm_recovery();
    let confirmation = connection.open()?.call(call, &api::Empty {}).await?;
    if json {
        output::result(true, &confirmation);
    } else if confirmation.confirmed {
        println!("confirmed: recovery points may be deleted again");
    } else {
        println!("there was no recovery to confirm");
    }
    Ok(ExitCode::SUCCESS)
}
