//! `outrider demo`: runs a backup, a migration and a restore step by step, with real processes of
//! this binary.
//!
//! | module | idea |
//! | --- | --- |
//! | `setup`, `disks`, `user_disks` | disks and VMs that exist before the first step |
//! | `configs`, `processes` | starts, kills and watches the processes of the fabric |
//! | `fabric` | the calls that steps make to the fabric and the lab |
//! | `steps` | one file per step; each step checks its result |
//! | `live` | instead of the steps: a cluster whose VMs are backed up and migrate until Ctrl-C (`--live`) |
//! | `qemu` | the same steps on real VMs (`--hypervisor qemu`) |
//! | `progress`, `report` | progress lines, the table, the JSON |

#[macro_use]
extern crate outrider_terminal;

mod configs;
mod disks;
mod fabric;
mod live;
mod processes;
mod progress;
#[cfg(unix)]
mod qemu;
mod report;
mod setup;
mod steps;
mod user_disks;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use fabric::LabDemo;
use outrider_api as api;
use outrider_process::net::ports::Ready;
use outrider_process::runtime::signals;
use processes::Processes;
use progress::Progress;
use report::{DemoReport, StepResult};
use serde::Serialize;
use steps::{RestoreTo, STEPS, StepFigures};

use outrider_terminal::CommandResult;
use outrider_terminal::{CommandError, Exit};

/// The protection group that the demo creates.
const GROUP: &str = "everything";

/// Options of the demo.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Use this VHDX as a VM's disk (a copy of it; the file is never touched); may be given several times
    #[arg(long = "disk", value_name = "FILE.vhdx")]
    disks: Vec<PathBuf>,
    /// With --disk: number of disks for each VM
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    disks_per_vm: u8,
    /// Also write every disk's first and last recovery point here, as NAME-first.vhdx and NAME-last.vhdx
    #[arg(long, value_name = "DIR")]
    restore_to: Option<PathBuf>,
    /// A simulated Hyper-V cluster, or real VMs of an installed QEMU
    #[arg(long, value_enum, default_value_t = HypervisorKind::Lab, value_name = "KIND")]
    hypervisor: HypervisorKind,
    /// With --hypervisor qemu: the guests' kernel, a file DIR/boot/vmlinuz-RELEASE with its modules in DIR/lib/modules/RELEASE
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Leave everything running, and show how to use and stop it
    #[arg(long)]
    keep: bool,
    /// Instead of the steps, run until Ctrl-C: a console, and a cluster whose VMs migrate during their backups
    #[arg(long, conflicts_with_all = ["disks", "restore_to", "keep"])]
    live: bool,
    /// With --live: number of VMs
    #[arg(long, default_value_t = 18, requires = "live", value_name = "N", value_parser = clap::value_parser!(u8).range(3..))]
    vms: u8,
    /// With --live: days of history to play first
    #[arg(long, default_value_t = 14, requires = "live", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(..=30))]
    days: u8,
    /// Seed for what the guests write and for the ids of VMs
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Work below this folder instead of the system's temporary one
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// What the demo's VMs run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum HypervisorKind {
    // A simulated Hyper-V failover cluster.
    Lab,
    // Real VMs of QEMU or KVM, with live migration.
    Qemu,
}

impl Options {
    /// Refuses options that contradict each other.
    fn check(&self) -> Result<(), CommandError> {
        let given = [
            ("--disk", !self.disks.is_empty(), "its guests make disks of their own"),
            ("--live", self.live, "it runs the simulated cluster"),
            (
                "--restore-to",
                self.restore_to.is_some(),
                "its points are verified by the guests that boot from them; `outrider export` writes points of a fabric of your own",
            ),
            (
                "--keep",
                self.keep,
                "its VMs end with it; docs/operations/qemu.md says how hosts of your own are protected",
            ),
        ];
        match (self.hypervisor, given.iter().find(|(_, given, _)| *given)) {
            (HypervisorKind::Qemu, Some((option, _, why))) => Err(CommandError::usage(format!(
                "{option} does not go with --hypervisor qemu: {why}"
            ))),
            (HypervisorKind::Lab, _) if self.kernel.is_some() => {
                Err(CommandError::usage("--kernel goes with --hypervisor qemu only"))
            }
            _ => Ok(()),
        }
    }
}

/// Runs the demo, and prints its result itself, also if it fails.
pub async fn run(options: Options, json: bool) -> CommandResult {
    options.check()?;
    let began = Instant::now();
    let progress = Progress::new(json);
    progress.warn_if_unoptimised();

    let mut report = DemoReport::default();
    let mut folder = None;
    let result = Box::pin(run_demo(&options, progress, &mut report, &mut folder)).await;

    let kept = match (&result, folder) {
        (_, None) => None,
        // An interrupted or finished demo leaves nothing behind. A failed one keeps its logs.
        (Ok(DemoEnd::Done) | Err(DemoError::Interrupted(_)), Some(folder)) => {
            if let Err(error) = folder.close() {
                progress.line(format!("a part of the demo's folder could not be removed: {error}"));
            }
            None
        }
        (Ok(DemoEnd::LeftRunning) | Err(DemoError::Failed(_)), Some(folder)) => Some(folder.keep()),
    };
    let failure = match result {
        Ok(_) => None,
        Err(DemoError::Failed(failure) | DemoError::Interrupted(failure)) => Some(failure),
    };
    let seconds = began.elapsed().as_secs_f64();
    if json {
        report.print_json(failure.as_ref(), seconds, kept.as_deref());
    } else if !report.vms.is_empty() {
        report.print();
        progress.warn_if_unoptimised();
    }
    match failure {
        None if options.live => Ok(ExitCode::SUCCESS),
        None => {
            progress.line(format!("\nAll steps succeeded in {seconds:.1} s."));
            Ok(ExitCode::SUCCESS)
        }
        Some(failure) => {
            let failure = failure.spanning_lines();
            outrider_terminal::output::error_block(format_args!("\n{failure}"));
            if let Some(kept) = kept {
                eprintln!("The logs and all data of this run are kept in {}", kept.display());
            }
            Ok(ExitCode::from(if failure.exit() == Exit::Refused { 3 } else { 1 }))
        }
    }
}

/// How the demo ended without a failure.
enum DemoEnd {
    Done,
    LeftRunning,
}

/// How the demo ended with a failure.
enum DemoError {
    Failed(CommandError),
    Interrupted(CommandError),
}

impl<E: Into<CommandError>> From<E> for DemoError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

async fn run_demo(
    options: &Options,
    progress: Progress,
    report: &mut DemoReport,
    folder: &mut Option<tempfile::TempDir>,
) -> Result<DemoEnd, DemoError> {
    let began = Instant::now();
    #[cfg(unix)]
    let installation = match options.hypervisor {
        HypervisorKind::Qemu => Some(qemu::installation(options.kernel.as_deref())?),
        HypervisorKind::Lab => None,
    };
    #[cfg(not(unix))]
    if options.hypervisor == HypervisorKind::Qemu {
        return Err(CommandError::refused("real VMs of QEMU need a Unix machine").into());
    }
    let hosts = match options.hypervisor {
        HypervisorKind::Lab => "of a simulated cluster",
        HypervisorKind::Qemu => "with real VMs",
    };
    let coordinators = if options.live { "one coordinator" } else { "three coordinators" };
    progress.step(&format!(
        "Setup: {coordinators}, three storage nodes, three hosts {hosts} with their agents"
    ));
    let given = setup::given_disks(options.disks.clone(), progress).await?;
    let parent = options.dir.clone().unwrap_or_else(std::env::temp_dir);
    std::fs::create_dir_all(&parent)
        .map_err(|e| CommandError::from(e).during(format!("cannot make {}", parent.display())))?;
    let restore_to = options.restore_to.clone().map(RestoreTo);
    if let Some(to) = &restore_to {
        let names: Vec<&str> = given.iter().map(|g| g.name.as_str()).collect();
        steps::check_target(to, names.into_iter())?;
    }
    setup::check_space(&parent, &given, options.restore_to.as_deref())?;
    let dir = folder
        .insert(tempfile::Builder::new().prefix("outrider-demo-").tempdir_in(&parent).map_err(
            |e| CommandError::from(e).during(format!("cannot work in {}", parent.display())),
        )?)
        .path()
        .to_owned();
    let dir = dir.canonicalize()?;
    #[cfg(unix)]
    if let Some(installation) = installation {
        return Box::pin(run_on_qemu(&installation, options.seed, &dir, progress, report)).await;
    }

    let processes = Arc::new(Processes::new(&dir, options.keep, progress)?);
    if options.live {
        let result = tokio::select! {
            result = Box::pin(live::run(options, &dir, progress, &processes)) => result.map(drop),
            error = processes.fatal_error() => Err(error),
            _ = signals::wait_for_shutdown() => Ok(()),
        };
        let problems = processes.stop().await;
        result?;
        return check_stops(problems);
    }
    let mut demo = None;
    let result = tokio::select! {
        result = Box::pin(run_steps(options, &dir, progress, given, restore_to, began, report, &processes, &mut demo)) => {
            result.map_err(DemoError::Failed)
        }
        signal = signals::wait_for_shutdown() => {
            let name = signal.unwrap_or("a signal");
            Err(DemoError::Interrupted(CommandError::new(format!("interrupted by {name}; everything was stopped"))))
        }
    };
    if let Some(demo) = demo.filter(|_| result.is_ok() && options.keep) {
        let printed = print_usage(&demo, &dir, progress).await;
        if printed.is_err() {
            processes.stop().await;
        }
        return Ok(printed.map(|()| DemoEnd::LeftRunning)?);
    }
    let problems = processes.stop().await;
    result?;
    check_stops(problems)
}

/// The demo succeeds only if every process also stopped in order.
fn check_stops(problems: Vec<String>) -> Result<DemoEnd, DemoError> {
    let mut problems = problems.into_iter();
    let Some(first) = problems.next() else { return Ok(DemoEnd::Done) };
    let failure = CommandError::new(format!("all steps succeeded, but {first}"));
    Err(DemoError::Failed(problems.fold(failure, CommandError::because)))
}

/// Runs the demo on real VMs.
#[cfg(unix)]
async fn run_on_qemu(
    installation: &outrider_qemulab::Installation,
    seed: u64,
    dir: &Path,
    progress: Progress,
    report: &mut DemoReport,
) -> Result<DemoEnd, DemoError> {
    let mut demo = None;
    let run_steps = qemu::run_steps(dir, seed, progress, installation, report, &mut demo);
    let result = tokio::select! {
        result = Box::pin(run_steps) => result.map_err(DemoError::Failed),
        signal = signals::wait_for_shutdown() => {
            let name = signal.unwrap_or("a signal");
            Err(DemoError::Interrupted(CommandError::new(format!("interrupted by {name}; everything was stopped"))))
        }
    };
    // The agents stop before their VMs do.
    let problems = match &mut demo {
        Some(demo) => demo.processes.stop().await,
        None => Vec::new(),
    };
    drop(demo);
    result?;
    check_stops(problems)
}

#[expect(clippy::too_many_arguments, reason = "the caller keeps what must outlive a cancellation")]
async fn run_steps(
    options: &Options,
    dir: &Path,
    progress: Progress,
    given: Vec<user_disks::UserDisk>,
    restore_to: Option<RestoreTo>,
    began: Instant,
    report: &mut DemoReport,
    processes: &Arc<Processes>,
    slot: &mut Option<LabDemo>,
) -> Result<(), CommandError> {
    let setting = async {
        let plans = setup::plan(dir, given, options.disks_per_vm.into(), progress).await?;
        if let Some(to) = &restore_to {
            steps::check_target(to, plans.iter().flat_map(setup::VmPlan::disk_names))?;
        }
        let demo = setup::start_fabric(dir, options, progress, plans, processes).await?;
        let demo = slot.insert(demo);
        let status = setup::settle(
            &demo.configs,
            &demo.operator,
            (0..demo.vms.len()).map(|vm| demo.key(vm)).collect(),
        )
        .await?;
        progress.note(format!(
            "coordinator {} leads; {} storage nodes, {} hosts and {} VMs are discovered",
            status.leader_id,
            status.storage.len(),
            status.hosts_up,
            status.vms
        ));
        Ok::<_, CommandError>(demo)
    };
    let set = Box::pin(setting).await;
    let demo = record_step(report, "setup", began, set.map(|demo| (demo, StepFigures::Setup {})))?;
    for step in STEPS {
        let fatal = demo.processes.fatal_error();
        progress.step(step.title);
        let began = Instant::now();
        let result = tokio::select! {
            result = (step.run)(demo) => result,
            error = fatal => Err(error),
        };
        record_step(report, step.name, began, result.map(|figures| ((), figures)))?;
    }
    if let Some(to) = &restore_to {
        progress.step("Every VM's first and last recovery point is written as VHDX");
        let began = Instant::now();
        let result = Box::pin(steps::restore_to(demo, to)).await;
        record_step(report, "restore-to", began, result.map(|figures| ((), figures)))?;
    }
    report.vms = report::vm_rows(demo).await?;
    report.storage = report::storage_rows(&demo.operator).await?;
    report.processes = demo.processes.all().await;
    Ok(())
}

/// Records the result of a step, success or failure.
fn record_step<T>(
    report: &mut DemoReport,
    name: &'static str,
    began: Instant,
    result: Result<(T, StepFigures), CommandError>,
) -> Result<T, CommandError> {
    let seconds = began.elapsed().as_secs_f64();
    let (value, result) = match result {
        Ok((value, figures)) => (Ok(value), Ok(figures)),
        Err(failure) => {
            let text = failure.to_string();
            (Err(failure.during(format!("step {name} failed"))), Err(text))
        }
    };
    report.steps.push(StepResult { name, seconds, result });
    value
}

async fn print_usage(demo: &LabDemo, dir: &Path, progress: Progress) -> Result<(), CommandError> {
    let all = demo.processes.all().await;
    let pids: Vec<_> =
        all.iter().filter_map(|process| process.pid).map(|p| p.to_string()).collect();
    let env = write_environment(demo)?;
    let kept =
        all.iter().map(|p| KeptProcess { name: &p.name, pid: p.pid, ready: p.ready.as_ref() });
    std::fs::write(dir.join("processes.json"), serde_json::to_vec(&kept.collect::<Vec<_>>())?)?;
    progress.line(format!("\nEverything is left running in {}. To use it:", dir.display()));
    progress.line(format!("  . {}", env.display()));
    progress.line("  outrider status\n  outrider vm list\n  outrider point list\n  outrider backup run --group everything --wait");
    progress.line(format!("Or open {}", console_login(demo).await?));
    for (name, address) in &demo.configs.watch {
        progress.line(format!("  curl http://{address}/metrics    # {name}"));
    }
    progress.line(format!("  the lab listens on {}", demo.configs.lab_address));
    progress.line(format!(
        "Stop it and remove it:\n  kill {} && rm -r {}",
        pids.join(" "),
        dir.display()
    ));
    Ok(())
}

/// Writes the variables by which commands find the demo's fabric, and returns their file.
fn write_environment(demo: &LabDemo) -> Result<PathBuf, CommandError> {
    let file = demo.dir.join("env");
    let exports = format!(
        "export OUTRIDER_COORDINATORS={}\nexport OUTRIDER_IDENTITY={}\n",
        demo.configs.coordinators.join(","),
        outrider_proto::shell::quote(demo.configs.operator.display())
    );
    std::fs::write(&file, exports)?;
    Ok(file)
}

/// Adds an administrator. Returns the console's address, and how to log in.
async fn console_login(demo: &LabDemo) -> Result<String, CommandError> {
    let password = outrider_client::new_password();
    let user = api::NewUser {
        name: "demo".to_owned(),
        role: "admin".to_owned(),
        password: password.clone(),
        groups: None,
    };
    demo.operator.call(api::user_calls::add_user(), &user).await?;
    Ok(format!(
        "https://{} and log in as demo with the password {password}; the browser warns once, since the demo's \
         certificate is its own",
        demo.configs.console
    ))
}

/// An entry of `processes.json`.
#[derive(Serialize)]
struct KeptProcess<'a> {
    name: &'a str,
    pid: Option<u32>,
    ready: Option<&'a Ready>,
}
