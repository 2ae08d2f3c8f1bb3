//! `outrider coordinator doctor`, `storage doctor` and `node doctor`: find what would keep a
//! process of this machine from working.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_node::backend::Backends;
use outrider_node::config::HypervisorKind;
use outrider_process::doctor::{Finding, Verdict};
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// The configuration (TOML); that of the installed service by default
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Serialize)]
struct DoctorOutput<'a> {
    findings: Vec<FindingOutput<'a>>,
}

#[derive(Serialize)]
struct FindingOutput<'a> {
    area: &'a str,
    what: &'a str,
    verdict: &'static str,
    detail: &'a str,
}

/// Checks everything that a process of this role needs, and prints the findings.
pub(super) async fn run(role: ProcessRole, options: Doctor, json: bool) -> CommandResult {
    let file = match options.config {
        Some(file) => file,
        None => installed(role)?,
    };
    Ok(print_findings(role, &examine(role, &file).await?, json))
}

/// Checks everything that the process with this configuration needs.
pub(super) async fn examine(role: ProcessRole, file: &Path) -> Result<Vec<Finding>, CommandError> {
    Ok(match role {
        ProcessRole::Coordinator => {
            outrider_coordinator::process::doctor::examine(&load_as_service(role, file)?).await
        }
        ProcessRole::Storage => {
            outrider_storage::doctor::examine(&load_as_service(role, file)?).await
        }
        ProcessRole::Node => {
            outrider_node::doctor::examine(
                &load_as_service(role, file)?,
                &outrider_backends::BuiltIn,
            )
            .await
        }
    })
}

/// Tries the volumes of a machine whose agent was just installed, and warns of each obstacle.
pub(super) async fn try_volumes(file: &Path, progress: impl Fn(&str)) -> Result<(), CommandError> {
    let config: outrider_node::Config = load_as_service(ProcessRole::Node, file)?;
    if config.hypervisor != HypervisorKind::None {
        return Ok(());
    }
    for Finding { what, verdict, detail, .. } in outrider_backends::BuiltIn.examine(&config).await {
        match verdict {
            Verdict::Good => progress(&format!("{what} {detail}")),
            Verdict::Differs => output::note(format_args!("{what} {detail}")),
            Verdict::Stops => {
                output::note(format_args!("backups of this machine will fail: {detail}"));
            }
        }
    }
    Ok(())
}

/// The configuration file of the service that is installed on this machine.
pub(super) fn installed(role: ProcessRole) -> Result<PathBuf, CommandError> {
    let packaged = role.packaged();
    let mut places = vec![packaged.clone()];
    if role == ProcessRole::Node {
        places.push(outrider_install::config_path()?);
    }
    places.into_iter().find(|file| file.exists()).ok_or_else(|| {
        CommandError::usage(format!(
            "the {} service is not installed here: {} is missing",
            role.as_str(),
            packaged.display()
        ))
        .hint("Name its configuration with --config FILE.")
    })
}

fn print_findings(role: ProcessRole, findings: &[Finding], json: bool) -> ExitCode {
    let (word, work) = match role {
        ProcessRole::Node => ("stops backups", "backups"),
        ProcessRole::Coordinator => ("stops it", "this coordinator"),
        ProcessRole::Storage => ("stops it", "this storage node"),
    };
    let verdict = |finding: &Finding| match finding.verdict {
        Verdict::Good => "good",
        Verdict::Differs => "differs",
        Verdict::Stops => word,
    };
    let stops = findings.iter().filter(|finding| finding.verdict == Verdict::Stops).count();
    if json {
        let list: Vec<_> = findings
            .iter()
            .map(|f| FindingOutput {
                area: f.area,
                what: &f.what,
                verdict: verdict(f),
                detail: &f.detail,
            })
            .collect();
        output::result(stops == 0, &DoctorOutput { findings: list });
    } else {
        let rows = findings
            .iter()
            .map(|f| [f.area.to_owned(), f.what.clone(), verdict(f).to_owned(), f.detail.clone()]);
        output::table(["area", "what", "verdict", "found"], rows.collect()).print();
        let differs = findings.iter().filter(|finding| finding.verdict == Verdict::Differs).count();
        match stops {
            0 if differs > 0 => {
                eprintln!(
                    "found no problem that stops {work}; read the rows marked \"differs\" \
                     ({differs})"
                );
            }
            0 => eprintln!("found no problem that stops {work}"),
            1 => eprintln!("1 problem stops {work}"),
            n => eprintln!("{n} problems stop {work}"),
        }
    }
    if stops == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
