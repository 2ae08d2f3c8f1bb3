//! Removes the agent from a machine.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::causes::with_causes;
use outrider_process::io::fs;
use serde::Serialize;

use crate::apparmor::AppArmorPolicy;
use crate::machine::{self, Machine, ServiceStatus, StepOutcome};
use crate::plan::{self, InstallStep, Installation};
use crate::service::stop_service;
use crate::{InstallError, config_file, retire, running_jobs};

/// What to remove.
#[derive(Debug)]
pub struct UninstallOptions {
    /// Keeps certificate, keys and configuration.
    pub keep_identity: bool,
    /// Removes what Outrider left at the hypervisor, and removes the host from the fabric.
    pub clean: bool,
    /// Continues if the cleanup is impossible.
    pub force: bool,
    /// Root folder of a Linux image; `None` means this machine.
    pub root: Option<PathBuf>,
    /// Timeout for running jobs, and for the cleanup.
    pub wait: Duration,
}

/// A finished removal.
#[derive(Debug, Serialize)]
pub struct UninstallReport {
    /// What was removed from the machine.
    pub removed: Vec<String>,
    /// Whether the hypervisor was cleaned up and the host has left the fabric.
    pub clean: bool,
    /// What stays behind, because the cleanup failed or was not requested.
    pub left: Vec<String>,
    /// Number of VMs whose next backup must read everything.
    pub vms_without_base: u32,
}

/// Removes everything that the installation created, except an edited configuration.
pub async fn uninstall(
    options: &UninstallOptions,
    progress: impl Fn(&str),
) -> Result<UninstallReport, InstallError> {
    let machine = machine::open(options.root.clone())?;
    let paths = machine.paths().clone();
    machine.check_rights()?;
    let mut left = Vec::new();
    let mut retirement = None;
    if options.clean {
        if machine.service()? == ServiceStatus::Stopped && !options.force {
            return Err(InstallError::AgentNotRunning);
        }
        match retire::clean(&paths, options.wait, &progress).await {
            Ok(begun) => retirement = Some(begun),
            Err(failure) if options.force => {
                progress(&format!("not cleaned: {}", with_causes(&failure)));
            }
            Err(failure) => return Err(failure),
        }
    }
    if matches!(machine.service()?, ServiceStatus::Running | ServiceStatus::Changing) {
        running_jobs::wait_for_jobs(&paths.status, options.wait, &progress).await?;
        stop_service(&*machine).await?;
    }
    let vms_without_base = retirement.as_ref().map_or(0, |retirement| retirement.vms_without_base);
    match &retirement {
        Some(retirement) => retirement.forget().await?,
        None if options.clean => left = retire::left_behind(&paths.config).await,
        None => {}
    }
    if !options.keep_identity
        && let Some(copy) = set_edited_config_aside(&*machine)?
    {
        left.push(format!("configuration {}: it has your own settings", copy.display()));
    }

    let mut removed = Vec::new();
    let installation = Installation {
        program: PathBuf::new(),
        config: String::new(),
        // Any port: this also removes the firewall rule of an earlier installation.
        metrics: Some(SocketAddr::from(([0, 0, 0, 0], 1))),
        windows: machine.is_windows(),
    };
    for step in plan::steps(&paths, &installation).iter().rev() {
        if options.keep_identity && matches!(step, InstallStep::Config { .. }) {
            continue;
        }
        removed.extend(machine.undo(step)?.describe(step));
    }
    if let Some(policy) = AppArmorPolicy::find(options.root.as_deref()) {
        removed.extend(policy.uninstall()?);
    }
    match outrider_backends::libvirt_hook(options.root.as_deref().unwrap_or(Path::new("/"))) {
        Some(hook) if retirement.is_some() => {
            machine::remove_file(&hook)?;
            removed.push(format!("libvirt hook {}", hook.display()));
        }
        Some(hook) => left.push(format!(
            "libvirt hook {}: VMs cannot revert to internal snapshots without it while their images have Outrider's bitmaps; delete it after those",
            hook.display()
        )),
        None => {}
    }
    let kept = |path: &Path| options.keep_identity && path == paths.identity;
    for folder in [&paths.identity, &paths.scratch] {
        if !kept(folder) && machine::remove_folder(folder)? == StepOutcome::Changed {
            removed.push(format!("folder {}", folder.display()));
        }
    }

    // The host may join another fabric, which learns of its standbys and failovers only from these.
    let keeps_records = outrider_node::state_dir::has_standby_records(&paths.records);
    if keeps_records && !options.keep_identity {
        left.push(format!(
            "folder {}: it describes this host's standby VMs and failovers; delete it if you do \
             not install the agent again",
            paths.records.display()
        ));
    }
    if options.keep_identity || keeps_records {
        machine::remove_file(&paths.status)?;
        if let Some(log) = &paths.log {
            machine::remove_file(log)?;
        }
    } else if machine::remove_folder(&paths.state)? == StepOutcome::Changed {
        removed.push(format!("folder {}", paths.state.display()));
    }
    for folder in [&paths.config_dir, &paths.program_dir] {
        if machine::remove_if_empty(folder) == StepOutcome::Changed {
            removed.push(format!("folder {}", folder.display()));
        }
    }
    Ok(UninstallReport { removed, clean: retirement.is_some(), left, vms_without_base })
}

/// Copies a configuration that has the operator's settings to a name that no installation reads, and
/// that is still free.
fn set_edited_config_aside(machine: &dyn Machine) -> Result<Option<PathBuf>, InstallError> {
    let config = &machine.paths().config;
    if !config.exists() {
        return Ok(None);
    }

    let content = std::fs::read(config).map_err(InstallError::file("read", config))?;
    if config_file::is_generated(&machine.paths_inside(), &String::from_utf8_lossy(&content)) {
        return Ok(None);
    }

    let mut copy = config.with_added_extension("old");
    while copy.exists() {
        copy.add_extension("old");
    }
    fs::write_private(&copy, &content)?;
    Ok(Some(copy))
}
