//! `outrider fabric recover`: brings a lost server back from the recovery kit and its data folders.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_coordinator::Config;
use outrider_coordinator::recovery::{self, DiscoveredFabric};
use outrider_process::identity::{Identity, TemporaryIdentity};
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::layout::StorageNode;
use outrider_proto::role::Role;
use outrider_proto::shell::quote;
use outrider_setup::SetupError;
use outrider_setup::config::{ProcessRole, load};
use outrider_setup::fabric::{
    self, FabricDir, IssuedIdentity, LostAgent, LostServer, LostStorage, RecoverySpec,
};
use outrider_setup::member::{MemberSpec, member};
use outrider_setup::site::{FABRIC_FOLDER, is_own};
use outrider_storage::stopped::StoppedNode;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::IdentityOutput;
use crate::recover::{address, refusal, search};

/// The folder of the service `outrider` on Linux.
const SERVICE_SITE: &str = "/var/lib/outrider/site";

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The recovery kit: the numbered lines of the sheet, as a text file
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
    /// Where the fabric's folder is recreated; it does not exist yet, or is empty
    #[arg(long)]
    dir: PathBuf,
    /// The surviving data folder of a storage node of this server; may be given several times.
    /// Without it, only the fabric's folder and an administrator are recreated
    #[arg(long = "storage-dir", value_name = "DIR")]
    storage_dirs: Vec<PathBuf>,
    /// Address of a storage node that runs on another server, host:port; may be given several times
    #[arg(long = "storage", value_name = "ADDR", value_parser = address)]
    storage: Vec<String>,
    /// Address of this server, if it has changed
    #[arg(long, value_name = "ADDRESS", requires = "storage_dirs")]
    address: Option<String>,
    /// Name of the recovered coordinator; c1, or the host's name for `outrider up`, by default
    #[arg(long, value_name = "NAME", requires = "storage_dirs")]
    name: Option<String>,
    /// Name of the administrator
    #[arg(long, value_name = "NAME", default_value = "admin")]
    operator: String,
}

#[derive(Serialize)]
struct RecoverOutput<'a> {
    fabric: &'a str,
    issued: Vec<IdentityOutput<'a>>,
    /// Whether a coordinator was rebuilt, so that the recovery has to be confirmed.
    recovered: bool,
    points: usize,
    remarks: &'a [String],
}

pub(super) async fn run(options: Recover, json: bool) -> CommandResult {
    let kit = RecoveryKit::load(&options.kit)?;
    FabricDir::check_vacant(&options.dir)?;
    let identity = TemporaryIdentity::issue(&kit.ca, Role::Coordinator, "recovery")?;
    let (found, nodes) = Box::pin(read_storage(&options, &kit, &identity)).await?;

    let mut remarks = found
        .as_ref()
        .map_or_else(|| vec![without_storage(&options.dir)], |found| found.remarks.clone());
    let mut coordinators = BTreeMap::new();
    let mut server = LostServer::default();
    if let Some(found) = &found {
        refuse_revoked(found, Role::Operator, &options.operator, "--operator")?;
        let running = found.running_coordinators(&identity).await;
        if nodes.is_empty() || !running.is_empty() {
            coordinators.clone_from(&found.coordinators);
        }
        server = lost_server(&options, found, nodes)?;
        if !running.is_empty() && server.coordinator.take().is_some() {
            remarks.push(format!(
                "the coordinators at {} run, so none was recovered; if this server had one, \
                 replace it as docs/operations/servers.md says",
                running.join(", ")
            ));
        }
        if let Some(coordinator) = &server.coordinator {
            refuse_revoked(found, Role::Coordinator, &coordinator.name, "--name")?;
            if found.coordinators.len() > 1 {
                remarks.push(without_other_coordinators(found));
            }
        }
    }

    let ca_pem = found.as_ref().map(|found| found.ca_pem.as_str()).filter(|pem| !pem.is_empty());
    let (dir, operator) = (options.dir.as_path(), options.operator.as_str());
    let spec = RecoverySpec { dir, kit: &kit, ca_pem, operator, coordinators, server };
    let folder = fabric::recover(&spec)?;

    let points = found.as_ref().map_or(0, |found| found.points);
    let recovered = folder.coordinator_file().is_some();
    if let Some((file, found)) = folder.coordinator_file().zip(found)
        && let Err(error) = Box::pin(rebuild(file, &kit, found, &identity)).await
    {
        folder.discard();
        return Err(error);
    }
    folder.finish()?;

    if json {
        let issued = folder.issued.iter().map(IdentityOutput::from).collect();
        let fabric = folder.fabric.id();
        output::result(
            true,
            &RecoverOutput { fabric, issued, recovered, points, remarks: &remarks },
        );
        return Ok(ExitCode::SUCCESS);
    }
    super::print_members(&folder.fabric, &folder.issued);
    if recovered {
        println!("recovery points: {points}");
    }
    for remark in &remarks {
        eprintln!("note: {remark}");
    }
    print_next_steps(&options, &folder.issued, recovered);
    Ok(ExitCode::SUCCESS)
}

/// Reads the fabric from its storage nodes. Also returns the nodes of the local data folders.
/// Without such folders, it is no failure that no node answers.
async fn read_storage(
    options: &Recover,
    kit: &RecoveryKit,
    identity: &Identity,
) -> Result<(Option<DiscoveredFabric>, Vec<StorageNode>), CommandError> {
    let mut local = Vec::new();
    let mut addresses = options.storage.clone();
    for dir in &options.storage_dirs {
        let node = StoppedNode::serve(dir, &kit.ca).await?;
        addresses.push(node.server.address.to_string());
        local.push(node);
    }
    let found = Box::pin(search(kit, &addresses, identity)).await;

    let mut nodes = Vec::new();
    for StoppedNode { recorded, server } in local {
        server.shutdown().await;
        nodes.push(recorded);
    }
    let found = if addresses.is_empty() { found.ok() } else { Some(found?) };
    Ok((found, nodes))
}

/// A revocation by name also refuses the certificates that are issued later.
fn refuse_revoked(
    found: &DiscoveredFabric,
    role: Role,
    name: &str,
    option: &str,
) -> Result<(), CommandError> {
    if found.state().revoked(&format!("{role}/{name}"), "").is_none() {
        return Ok(());
    }
    Err(CommandError::refused(format!("the {role} {name:?} was revoked in this fabric"))
        .hint(format!("Give it another name with `{option} NAME`.")))
}

/// The members that ran beside these storage nodes, at the addresses that they had.
fn lost_server(
    options: &Recover,
    found: &DiscoveredFabric,
    nodes: Vec<StorageNode>,
) -> Result<LostServer, CommandError> {
    let Some(first) = nodes.first() else { return Ok(LostServer::default()) };
    let former_host = parse_address("", first.addresses.first())?.host;
    let host = match &options.address {
        Some(address) => parse_address("", Some(address))?.host,
        None => former_host.clone(),
    };
    let ip = host.as_deref().and_then(|host| host.parse().ok());
    if let Some(ip) = ip.filter(|ip| !is_own(*ip)) {
        return Err(SetupError::ForeignAddress(ip).into());
    }

    // `outrider up` names its storage nodes and their zone after its host.
    let is_site = first.name.rsplit_once('-').is_some_and(|(host, _)| host == first.zone);
    let agent = found.state().hosts.get(&first.zone).filter(|_| is_site).map(|known| LostAgent {
        host: first.zone.clone(),
        realm: known.realm.clone(),
        libvirt: known.hypervisor == "libvirt",
    });

    let former = found.coordinators.values().flat_map(|address| parse_address("", Some(address)));
    let port = former.into_iter().find(|former| former.host == former_host).and_then(|it| it.port);
    let usual_name = agent.as_ref().map_or("c1", |agent| &agent.host);
    let name = options.name.clone().unwrap_or_else(|| usual_name.to_owned());
    let coordinator = Some(MemberSpec { name, host: host.clone(), port });

    let mut storage = Vec::new();
    for (node, data_dir) in nodes.into_iter().zip(&options.storage_dirs) {
        let former = parse_address(&node.name, node.addresses.first())?;
        storage.push(LostStorage {
            member: MemberSpec { host: host.clone(), ..former },
            data_dir: data_dir.clone(),
            zone: node.zone,
            capacity_bytes: node.capacity_bytes,
        });
    }
    Ok(LostServer { coordinator, storage, agent })
}

fn parse_address(name: &str, address: Option<&String>) -> Result<MemberSpec, CommandError> {
    let address = address.map_or("", String::as_str);
    let parsed = member(&format!("_={address}"))
        .map_err(|_| CommandError::usage(format!("{address:?} is not an address")))?;
    Ok(MemberSpec { name: name.to_owned(), ..parsed })
}

async fn rebuild(
    file: &Path,
    kit: &RecoveryKit,
    found: DiscoveredFabric,
    identity: &Identity,
) -> Result<(), CommandError> {
    let config: Config = load(ProcessRole::Coordinator, file)?;
    recovery::check(&config, kit, identity).await.map_err(refusal)?;
    recovery::rebuild(&config, kit, found).map_err(refusal)?;
    Ok(())
}

fn without_other_coordinators(found: &DiscoveredFabric) -> String {
    let addresses = Vec::from_iter(found.coordinators.values().map(String::as_str));
    format!(
        "the fabric had coordinators at {}, and none of them answers. The recovered one continues \
         alone: empty the data folders of the others, and add them again. If a majority of them is \
         only switched off, start them instead, delete the new folder, and repeat this command",
        addresses.join(", ")
    )
}

fn without_storage(dir: &Path) -> String {
    format!(
        "no storage node of the kit answers, so the folder knows no addresses, and its operators \
         cannot create join tokens. To recover a server, or if storage nodes run elsewhere, delete \
         {} and repeat the command with --storage-dir or --storage",
        dir.display()
    )
}

fn print_next_steps(options: &Recover, issued: &[IssuedIdentity], is_recovered: bool) {
    let dir = std::path::absolute(&options.dir).unwrap_or_else(|_| options.dir.clone());
    let has_agent = issued.iter().any(|member| member.role == Role::Node);
    let is_site = !options.storage_dirs.is_empty() && dir.ends_with(FABRIC_FOLDER);
    let site_command = dir.parent().filter(|_| is_site).and_then(|site| match site {
        _ if cfg!(windows) => has_agent.then(|| "outrider service install up".to_owned()),
        _ if site == Path::new(SERVICE_SITE) => Some("systemctl enable --now outrider".to_owned()),
        _ => Some(format!("outrider up --dir {}", quote(site.display()))),
    });

    let mut commands = Vec::from_iter(site_command.clone());
    for member in issued {
        if member.role == Role::Operator || site_command.is_none() {
            commands.extend(super::start_command(member, false));
        }
    }
    if is_recovered {
        commands
            .extend(["outrider point list", "outrider fabric confirm-recovery"].map(str::to_owned));
    }
    if !commands.is_empty() {
        output::error_block(format_args!("\nNext:\n\n  {}\n", commands.join("\n  ")));
    }
    if options.address.is_some() {
        eprintln!("If the address has changed, correct `coordinators` on all other machines.");
    }
}
