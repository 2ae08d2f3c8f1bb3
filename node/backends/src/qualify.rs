//! `outrider node qualify`: connects to Hyper-V, chooses the folder, and saves the recording.

use std::path::PathBuf;
use std::sync::Arc;

use outrider_hyperv::HyperV;
use outrider_hyperv::qualify::Qualification;
pub use outrider_hyperv::qualify::{Outcome, Verdict, is_qualified};
use outrider_hypervisor::HostInventory;
use outrider_node::Config;
use outrider_wmi::tape::Tape;

/// The options of the command.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Where the folder of the test VMs is created; the shared volume with most free space by default.
    pub folder: Option<PathBuf>,
    /// The host that a test VM migrates to.
    pub peer: Option<String>,
    /// The file for the recording.
    pub record: Option<PathBuf>,
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
pub enum QualifyError {
    /// The host has another hypervisor.
    #[error(
        "only Hyper-V hosts and Windows guests need to be qualified; check this host with `outrider node doctor`"
    )]
    NotHyperV,
    /// WMI does not answer.
    #[error("cannot reach Hyper-V: {0}")]
    Unreachable(String),
    /// There is no default folder.
    #[error(
        "this host reports no Cluster Shared Volume; name a folder for the test VMs with --dir"
    )]
    NoFolder,
    /// The recording cannot be saved.
    #[error("cannot write the recording {}", .0.display())]
    Recording(PathBuf, #[source] std::io::Error),
}

/// Qualifies this host. Ends early, and cleans up, when `stop` completes.
///
/// # Errors
/// When nothing can be tested, or the recording cannot be written.
pub async fn run(
    config: &Config,
    options: Options,
    progress: impl Fn(&Outcome) + Send + Sync + 'static,
    stop: impl Future<Output = ()>,
) -> Result<Vec<Outcome>, QualifyError> {
    #[cfg(windows)]
    if config.hypervisor == outrider_node::config::HypervisorKind::None {
        return Ok(vec![shadow_copies(config).await]);
    }
    let transport = crate::doctor::transport(config)
        .await
        .map_err(|finding| QualifyError::Unreachable(finding.detail))?;
    let (wmi, files) = transport.ok_or(QualifyError::NotHyperV)?;
    let parent = match options.folder {
        Some(folder) => folder,
        None => {
            let roots =
                HyperV::new(wmi.clone(), files.clone(), config.jobs.clone()).storage_roots().await;
            let roots = roots.map_err(|error| QualifyError::Unreachable(error.to_string()))?;
            roots.into_iter().max_by_key(|(_, free)| *free).ok_or(QualifyError::NoFolder)?.0
        }
    };
    let save = |text: String| match &options.record {
        Some(file) => {
            std::fs::write(file, text).map_err(|error| QualifyError::Recording(file.clone(), error))
        }
        None => Ok(()),
    };
    // Fail before the run, not after it.
    save(String::new())?;
    let folder = parent.join(format!("outrider-qualify-{}", config.name));
    let tape = Arc::new(Tape::record(wmi));
    let qualification =
        Qualification::new(tape.clone(), files, config.jobs.clone(), folder.clone(), progress);
    let outcomes = qualification.run(options.peer.as_deref(), stop).await;
    if let Some(file) = &options.record {
        save(
            tape.masked(&folder, &[&config.name])
                .map_err(|error| QualifyError::Recording(file.clone(), error.into()))?,
        )?;
    }
    Ok(outcomes)
}

#[cfg(windows)]
async fn shadow_copies(config: &Config) -> Outcome {
    let machine = config.machine.clone();
    let result = tokio::task::spawn_blocking(|| {
        outrider_machine::qualify(machine).map_err(|error| error.to_string())
    })
    .await;
    let (verdict, detail, consequence) = match result.unwrap_or_else(|panic| Err(panic.to_string()))
    {
        Ok(seen) => (Verdict::Holds, seen, ""),
        Err(why) => (Verdict::Fails, why, "do not rely on backups of this machine's volumes"),
    };
    Outcome {
        id: "shadow-copy".into(),
        assumption: "The used blocks of a shadow copy hold each file as it was at the snapshot."
            .into(),
        verdict,
        detail,
        consequence: consequence.into(),
    }
}
