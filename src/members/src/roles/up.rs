//! `outrider up`: runs a coordinator, a storage node and the agent of this host in one process.
//!
//! Each member has its own configuration file, as in any fabric. So it can move to a process of its
//! own later, and other machines can join as usual.

mod greeting;

use std::cell::Cell;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use outrider_console::{ConsoleFrontend, SitePaths};
use outrider_node::backend::Backends;
use outrider_node::config::HypervisorKind;
use outrider_process::net::ports::Ready;
use outrider_process::runtime::group::{self, Addresses, GroupMember};
use outrider_process::support::BundleCommand;
use outrider_process::telemetry::LogConfig;
use outrider_proto::risk::Risk;
use outrider_reader::ConsoleFiles;
use outrider_setup::config::{ProcessRole, load};
use outrider_setup::fabric::KIT_FILE;
use outrider_setup::join::host_name;
use outrider_setup::member::{MemberSpec, member};
use outrider_setup::site::{
    AddressChange, FABRIC_FOLDER, FirstStart, LocalSite, SiteOptions, check_storage_dirs,
    follow_address, neighbouring_site, prepare,
};
use outrider_terminal::{CommandError, CommandResult, output};
use tokio::sync::oneshot;

use self::greeting::Greeting;
use crate::roles::{ProcessInfo, RoleArgs, ServiceHandle, serve};

/// The default log, in the fabric's folder.
pub(crate) const LOG_FILE: &str = "outrider.log";
/// At a start, a default log that is longer replaces the one before it.
const MAX_LOG_BYTES: u64 = 64 << 20;

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Folder for everything: keys, configuration, and backups. The first start makes it
    #[arg(long)]
    dir: PathBuf,
    #[command(flatten)]
    site: SiteArgs,
    /// Written once everything runs: process id and addresses as JSON
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Append the log here, or with `-` to standard error. Default: DIR/fabric/outrider.log; under systemd, the journal
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Stop when standard input closes
    #[arg(long)]
    until_stdin_closes: bool,
}

/// What the first start needs to know about this machine.
#[derive(Debug, Default, Args)]
pub(crate) struct SiteArgs {
    /// Keep backups here instead; several folders on several disks hold up to three replicas of everything
    #[arg(long = "storage-dir", value_name = "DIR")]
    storage: Vec<PathBuf>,
    /// Address of this machine for hosts and storage nodes that join later, with or without a port;
    /// detected by default. A later start moves the fabric to it
    #[arg(long, value_name = "ADDRESS")]
    address: Option<String>,
    /// Name of this host, as its hypervisor knows it; the host name by default
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Back up VMs of plain QEMU, even if this machine has libvirt
    #[arg(long)]
    no_libvirt: bool,
    /// Create a new fabric although a folder above or directly below has one
    #[arg(long)]
    new_fabric: bool,
}

impl SiteArgs {
    fn host(&self) -> Result<String, CommandError> {
        Ok(self.name.clone().map_or_else(host_name, Ok)?)
    }

    /// Finds or creates the fabric in `dir`.
    pub(crate) fn prepare(
        &self,
        dir: &Path,
    ) -> Result<(LocalSite, Option<FirstStart>), CommandError> {
        if !dir.join(FABRIC_FOLDER).exists()
            && let Some(other) = neighbouring_site(dir)
        {
            let harm = format!(
                "this would create a new, empty fabric, but {0} already has one; to use that, give \
                 --dir {0}",
                other.display()
            );
            output::accept(Risk::new(harm, "--new-fabric"), self.new_fabric)?;
        }

        let host = self.host()?;
        let address = match &self.address {
            Some(text) => {
                member(&format!("{host}={text}")).map_err(|e| CommandError::usage(e.to_string()))?
            }
            None => {
                let own = outrider_process::net::network::own_address();
                MemberSpec { name: host.clone(), host: own.map(|ip| ip.to_string()), port: None }
            }
        };
        let cluster = outrider_install::cluster_name();
        let site_options = SiteOptions {
            dir,
            storage: &self.storage,
            host: &host,
            cluster: cluster.as_deref(),
            address: &address,
            libvirt: !self.no_libvirt && outrider_backends::has_libvirt(),
        };
        let (site, first_start) = prepare(&site_options)?;
        let requested = address.host.as_deref().filter(|_| self.address.is_some());
        let detected = outrider_process::net::network::own_address();
        match follow_address(&dir.join(FABRIC_FOLDER), &site, requested, detected) {
            Ok(None) => {}
            Ok(Some(AddressChange { old, new })) => output::note(format_args!(
                "this fabric has moved from {old} to {new}. Correct `coordinators` on all \
                 other machines, and write the new address on the recovery kit"
            )),
            Err(error) => {
                first_start.into_iter().for_each(FirstStart::failed);
                return Err(error.into());
            }
        }
        Ok((site, first_start))
    }
}

impl UpArgs {
    /// The arguments of a service whose fabric is in `dir`.
    #[cfg(windows)]
    pub(crate) fn of_service(dir: PathBuf, log_file: Option<PathBuf>) -> Self {
        Self {
            dir,
            site: SiteArgs::default(),
            ready_file: None,
            log_file,
            until_stdin_closes: false,
        }
    }
}

pub(crate) async fn run(options: UpArgs, service: ServiceHandle) -> CommandResult {
    let host = options.site.host()?;
    let (site, first_start) = options.site.prepare(&options.dir)?;
    let first_start = Cell::new(first_start);
    let process =
        ProcessInfo { role: "up", name: host, otlp_endpoint: None, log: LogConfig::default() };
    let folder = std::path::absolute(options.dir.join(FABRIC_FOLDER))?;
    let status_file = options.dir.join("status.json");
    let socket = if cfg!(windows) {
        outrider_node::stream::DEFAULT_SOCKET.into()
    } else {
        options.dir.join("agent.sock")
    };
    let log_file = log_file(options.log_file, &folder);
    let args = RoleArgs {
        config: options.dir,
        ready_file: options.ready_file,
        log_file: log_file.clone(),
        until_stdin_closes: options.until_stdin_closes,
    };
    let (started, has_started) = oneshot::channel();
    let announce = |ready: Ready, addresses: Addresses| {
        first_start.take().into_iter().for_each(FirstStart::succeeded);
        let ready = addresses.iter().fold(ready, |ready, (name, at)| ready.with(name, *at));
        // The receiver exists as long as the members run.
        let _ = started.send(addresses);
        ready
    };
    let served = async {
        let mut members = MemberConfigs::load(&site)?;
        if let Some(node) = &mut members.node {
            // An upgrade of the service waits for the jobs that it reports.
            node.status_file.get_or_insert(status_file.clone());
            node.socket.get_or_insert(socket);
            node.support = BundleCommand::new(site.node.as_deref(), log_file.as_deref());
        }
        if let Some(coordinator) = &mut members.coordinator {
            let configs = site.coordinator.iter().chain(&site.storage).map(PathBuf::as_path);
            coordinator.support = BundleCommand::new(configs, log_file.as_deref());
        }
        let in_use: Vec<_> = members.storage.iter().map(|config| config.data_dir.clone()).collect();
        check_storage_dirs(&options.site.storage, &in_use)?;
        let paths = members.paths(&folder);
        let greeting = Greeting { operator: site.operator.clone(), paths: paths.clone(), log_file };
        let backends = Arc::new(outrider_backends::AgentBackends);
        let run = |ready, token| group::run(members.into_group(paths, backends), ready, token);
        tokio::select! {
            result = Box::pin(serve(args, process, service, run, announce)) => result,
            never = async {
                if let Ok(addresses) = has_started.await {
                    greeting.print(&addresses).await;
                }
                std::future::pending().await
            } => never,
        }
    };
    let result = served.await;
    match &result {
        Ok(_) => eprintln!("Outrider has ended in order."),
        Err(_) => {
            if let Some(first_start) = first_start.take() {
                // The agent may not have written it.
                let _ = std::fs::remove_file(status_file);
                first_start.failed();
            }
        }
    }
    result
}

/// `None` stands for standard error.
fn log_file(requested: Option<PathBuf>, folder: &Path) -> Option<PathBuf> {
    if requested.is_some() {
        return requested.filter(|path| path != Path::new("-"));
    }
    // The terminals of some desktops inherit the variable, too.
    if std::env::var_os("JOURNAL_STREAM").is_some() && !std::io::stderr().is_terminal() {
        return None;
    }
    let file = folder.join(LOG_FILE);
    if file.metadata().is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        // If this fails, the log only grows.
        let _ = std::fs::rename(&file, file.with_added_extension("old"));
    }
    Some(file)
}

/// The configurations of the members that run here.
pub(crate) struct MemberConfigs {
    pub(crate) coordinator: Option<outrider_coordinator::Config>,
    pub(crate) storage: Vec<outrider_storage::Config>,
    pub(crate) node: Option<outrider_node::Config>,
}

impl MemberConfigs {
    pub(crate) fn load(site: &LocalSite) -> Result<Self, CommandError> {
        let coordinator = site.coordinator.as_deref().map(super::load_coordinator);
        let storage = site.storage.iter().map(|path| load(ProcessRole::Storage, path));
        let node = site.node.as_deref().map(|path| load(ProcessRole::Node, path));
        Ok(Self {
            coordinator: coordinator.transpose()?,
            storage: storage.collect::<Result<_, _>>()?,
            node: node.transpose()?,
        })
    }

    fn paths(&self, folder: &Path) -> SitePaths {
        let qemu = self.node.as_ref().filter(|node| node.hypervisor == HypervisorKind::Qemu);
        SitePaths {
            recovery_kit: Some(folder.join(KIT_FILE)),
            qemu_sockets: qemu.map(|node| node.qemu.sockets.clone()),
        }
    }

    /// The members in the order in which they stop: the agent needs the others to close its jobs.
    pub(crate) fn into_group(
        self,
        paths: SitePaths,
        backends: Arc<dyn Backends>,
    ) -> Vec<GroupMember<CommandError>> {
        let mut members = Vec::new();
        if let Some(config) = self.node {
            let run = |ready, stop| async move {
                outrider_node::run(config, &*backends, ready, stop).await
            };
            members.push(GroupMember::new(run, |_| Addresses::new()));
        }
        for config in self.storage {
            let name = format!("storage {}", config.name);
            let run = |ready, stop| outrider_storage::run(config, ready, stop);
            members.push(GroupMember::new(run, move |ready| listed(&name, ready)));
        }
        if let Some(config) = self.coordinator {
            let console = Some(ConsoleFrontend::boxed(Arc::new(ConsoleFiles), paths));
            let run = |ready, stop| outrider_coordinator::run(config, console, ready, stop);
            members.push(GroupMember::new(run, |ready| listed("coordinator", ready)));
        }
        members
    }
}

fn listed(member: &str, ready: Ready) -> Addresses {
    ready.addresses.into_iter().map(|(what, at)| (format!("{member} {what}"), at)).collect()
}
