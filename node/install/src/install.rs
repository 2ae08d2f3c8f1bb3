//! `outrider node install` and its counterparts: install the agent as a service of this machine,
//! and remove it again.
//!
//! | file | idea |
//! | --- | --- |
//! | `places` | paths of all files and folders |
//! | `plan` | the steps of an installation, as data |
//! | `config_file` | the configuration file, written once |
//! | `machine` | the operating system as a trait; files |
//! | `systemd`, `scm` | Linux and Windows |
//! | `upgrade` | waits until no job runs (O9) |
//! | `leave` | removes everything of Outrider from the hypervisor (O9) |
//!
//! Installing again upgrades the agent: the identity and the configuration stay, the program is
//! replaced.

mod config_file;
mod leave;
pub(crate) mod machine;
mod places;
mod plan;
#[cfg(windows)]
pub(crate) mod scm;
#[cfg(unix)]
mod systemd;
mod upgrade;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use outrider_node::status::Status;
use outrider_process::identity::token::JoinToken;
use outrider_process::identity::{Identity, IdentityError, Role};
use outrider_proto::ids::FabricId;
use serde_json::{Value, json};

use crate::cli::Done;
use crate::fabric::join::{enrol, host_name, read_token};
use crate::output;
use crate::report::{Exit, Failure};

use machine::{Applied, Machine, Service};
use plan::{Step, Wanted};

/// How long the service may take to start or stop.
const SERVICE: Duration = Duration::from_secs(120);
/// Polling interval for the state of a service. Not every system notifies about changes.
const LOOK: Duration = Duration::from_millis(200);

/// Options of `node install`.
#[derive(Debug)]
pub(crate) struct Install {
    pub(crate) join: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) realm: Option<String>,
    pub(crate) hypervisor: Option<String>,
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) settings: Option<PathBuf>,
    pub(crate) root: Option<PathBuf>,
    pub(crate) wait: Duration,
    pub(crate) connect: Duration,
    pub(crate) quiet: bool,
    pub(crate) dry_run: bool,
}

/// The machine that this process runs on, or the image below `root`.
pub(crate) fn machine(root: Option<PathBuf>) -> Result<Box<dyn Machine>, Failure> {
    #[cfg(unix)]
    return Ok(Box::new(systemd::Linux::new(root)));
    #[cfg(windows)]
    return match root {
        Some(_) => Err(Failure::usage("--root is for images of Linux machines")),
        None => Ok(Box::new(scm::Windows::new()?)),
    };
}

/// Installs the agent, or upgrades an existing installation.
pub(crate) async fn install(options: Install, json: bool) -> Done {
    let machine = machine(options.root.clone())?;
    let places = machine.places().clone();
    let say = |text: &str| {
        if !options.quiet {
            eprintln!("{text}");
        }
    };
    if options.dry_run {
        return dry_run(&*machine, &options, json);
    }
    machine.check_rights()?;
    let more = rehearse(&*machine, &options)?;
    let entry = entry(&options, &places.identity)?;
    let program = std::env::current_exe()
        .map_err(|e| Failure::from(e).during("cannot determine the path of this program"))?;
    let before = machine.service()?;
    let newer = machine::differs(&program, &places.program)?;
    let was_stopped = newer && matches!(before, Service::Running | Service::Changing);
    if was_stopped {
        upgrade::wait_for_jobs(&places.status, options.wait, say).await?;
        stop_service(&*machine).await?;
        say("the old agent has stopped");
    }
    let installing = async {
        let mut changed = Vec::new();
        let mut made = Vec::new();
        for step in plan::folders(&places) {
            let applied = machine.apply(&step)?;
            note(&mut changed, &step, applied);
            if applied == Applied::Changed {
                made.push(step);
            }
        }
        let (identity, coordinators) = match enter(entry, &places.identity).await {
            Ok(entered) => entered,
            Err(failure) => {
                // After any other failure the coordinators may already have registered the new keys.
                // The next attempt needs them.
                if failure.exit() == Exit::Refused {
                    leave_no_trace(&*machine, &made, &places.identity)?;
                }
                return Err(failure);
            }
        };
        let peer = identity.peer().clone();
        let config =
            configuration(&*machine, &options, (&peer.name, &peer.fabric), &coordinators, &more);
        let wanted =
            Wanted { program, config, metrics: options.metrics, windows: machine.is_windows() };
        for step in plan::steps(&places, &wanted) {
            note(&mut changed, &step, machine.apply(&step)?);
        }
        let started = machine.service()?;
        if started != Service::Running {
            machine.start()?;
        }
        let status = match started {
            Service::Unknown => None,
            _ => Some(connected(&*machine, &places.status, options.connect).await?),
        };
        if json {
            output::json(&json!({
                "ok": true, "name": peer.name, "fabric": peer.fabric, "changed": changed,
                "connected": status.is_some(), "config": places.config, "identity_dir": places.identity,
                "not_after_unix": identity.not_after_unix(),
            }));
        } else {
            for line in &changed {
                say(line);
            }
            match status {
                Some(_) => say(&format!("{peer} is installed, runs, and is connected")),
                None => say(&format!("{peer} is installed; its service starts with the machine")),
            }
        }
        Ok::<ExitCode, Failure>(ExitCode::SUCCESS)
    };
    let installed = Box::pin(installing).await;
    if installed.is_err() && was_stopped && machine.service()? == Service::Stopped {
        // The program on disk is whole, be it the old or the new one.
        machine.start()?;
        say("the agent runs again");
    }
    installed
}

/// The text of a new `node.toml`.
fn configuration(
    machine: &dyn Machine,
    options: &Install,
    (name, fabric): (&str, &str),
    coordinators: &[String],
    more: &str,
) -> String {
    let realm = options.realm.clone().or_else(|| machine.cluster());
    config_file::text(
        &machine.places_inside(),
        &config_file::Host {
            name,
            fabric,
            realm: realm.as_deref().unwrap_or(name),
            coordinators,
            hypervisor: options.hypervisor.as_deref().unwrap_or(machine.hypervisor()),
            metrics: options.metrics,
            more,
        },
    )
}

/// Fails, before anything is changed, if the service could not start with this configuration.
/// Returns the operator's settings.
fn rehearse(machine: &dyn Machine, options: &Install) -> Result<String, Failure> {
    let unchanged =
        |failure: Failure| failure.during("the agent could not start; nothing was changed");
    let more = match &options.settings {
        Some(path) => outrider_process::text::read(path).map_err(|e| {
            unchanged(Failure::from(e).during(format!("cannot read {}", path.display())))
        })?,
        None => String::new(),
    };
    let file = &machine.places().config;
    if file.exists() {
        // An existing configuration is kept.
        let config: outrider_node::Config =
            crate::config::load(crate::config::Role::Node, file).map_err(unchanged)?;
        config.validate().map_err(|e| unchanged(e.into()))?;
        return Ok(more);
    }
    // The fabric and addresses of the token are not known before this machine has joined. Any valid
    // values do for this check.
    let (fabric, coordinators) = (FabricId::random().to_string(), ["127.0.0.1:1".to_owned()]);
    let text = configuration(machine, options, ("host", &fabric), &coordinators, &more);
    outrider_process::config::parse::<outrider_node::Config>(file, &text, |_| None)
        .map_err(|e| unchanged(e.into()))?
        .validate()
        .map_err(|e| unchanged(e.into()))?;
    Ok(more)
}

fn note(changed: &mut Vec<String>, step: &Step, applied: Applied) {
    if applied == Applied::Changed {
        changed.push(step.describe());
    }
}

/// How this machine gets its identity as a host.
enum Entry {
    /// The machine already has an identity. The addresses of the coordinators come from a token, if
    /// one is given.
    Member(Box<Identity>, Vec<String>),
    /// The machine joins with a token, under this name.
    Token(Box<JoinToken>, String),
}

/// Fails, before anything is changed, if the machine cannot get an identity.
fn entry(options: &Install, dir: &Path) -> Result<Entry, Failure> {
    let loaded = Identity::load(dir);
    match (&options.join, loaded) {
        (_, Ok(identity)) if identity.peer().role == Role::Node => {
            let token = options.join.as_deref().and_then(|t| read_token(t).ok());
            let coordinators = token.map(|t| t.coordinators).unwrap_or_default();
            Ok(Entry::Member(Box::new(identity), coordinators))
        }
        (Some(text), loaded) => {
            let token = read_token(text)?;
            if token.role != Role::Node {
                return Err(Failure::refused(format!(
                    "this token makes a {} of a machine, not a host",
                    token.role
                ))
                .hint("Make one with `outrider fabric token create --role node`."));
            }
            // A machine keeps its name, even if its certificate has expired.
            let old = match loaded {
                Err(IdentityError::Expired { peer, .. }) => Some(peer.name),
                _ => None,
            };
            let name = match options.name.clone().or_else(|| token.name.clone()).or(old) {
                Some(name) => name,
                None => host_name()?,
            };
            Ok(Entry::Token(Box::new(token), name))
        }
        (None, Ok(identity)) => Err(Failure::refused(format!(
            "{} holds the identity of {}, which is not a host",
            dir.display(),
            identity.peer()
        ))),
        (None, Err(error)) => Err(Failure::from(error)
            .during("this machine has no identity yet")
            .hint("Give it a token with --join; `outrider fabric token create --role node` makes one.")),
    }
}

/// Returns the identity and the addresses of the coordinators.
async fn enter(entry: Entry, dir: &Path) -> Result<(Identity, Vec<String>), Failure> {
    match entry {
        Entry::Member(identity, coordinators) => Ok((*identity, coordinators)),
        Entry::Token(token, name) => {
            let joined = enrol(&token, &name, dir, Duration::from_secs(60)).await?;
            Ok((joined.identity, joined.coordinators))
        }
    }
}

/// Undoes the changes that were made for a machine that was refused.
fn leave_no_trace(machine: &dyn Machine, made: &[Step], identity: &Path) -> Result<(), Failure> {
    for step in made.iter().rev() {
        if matches!(step, Step::Folder { path, .. } if path == identity) {
            machine::remove_folder(identity)?;
        } else {
            machine.undo(step)?;
        }
    }
    Ok(())
}

fn dry_run(machine: &dyn Machine, options: &Install, json: bool) -> Done {
    let places = machine.places();
    let wanted = Wanted {
        program: std::env::current_exe().unwrap_or_default(),
        config: String::new(),
        metrics: options.metrics,
        windows: machine.is_windows(),
    };
    let steps: Vec<String> = plan::folders(places)
        .iter()
        .chain(&plan::steps(places, &wanted))
        .map(Step::describe)
        .collect();
    if json {
        output::json(
            &json!({ "ok": true, "steps": steps, "service": machine.service()?.as_str() }),
        );
    } else {
        for step in steps {
            println!("{step}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until the agent reports that it is connected to the coordinators.
async fn connected(
    machine: &dyn Machine,
    file: &Path,
    patience: Duration,
) -> Result<Status, Failure> {
    let until = tokio::time::Instant::now() + patience;
    loop {
        let status = Status::read(file).filter(|s| !s.ended);
        if let Some(status) = status.clone().filter(|s| s.connected) {
            return Ok(status);
        }
        if tokio::time::Instant::now() >= until {
            let service = machine.service()?.as_str();
            let why = match status {
                Some(status) => status.reason,
                None => format!("the service is {service} and has not said anything"),
            };
            return Err(Failure::unfinished(format!(
                "installed, but not connected to the coordinators after {}",
                humantime::format_duration(patience)
            ))
            .because(why)
            .hint("`outrider node status` shows the progress; the service keeps trying."));
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn stop_service(machine: &dyn Machine) -> Result<(), Failure> {
    machine.stop()?;
    settle(machine, "stop", |s| matches!(s, Service::Stopped | Service::Absent | Service::Unknown))
        .await
}

async fn settle(
    machine: &dyn Machine,
    what: &str,
    there: impl Fn(Service) -> bool,
) -> Result<(), Failure> {
    let until = tokio::time::Instant::now() + SERVICE;
    loop {
        let now = machine.service()?;
        if there(now) {
            return Ok(());
        }
        if tokio::time::Instant::now() >= until {
            return Err(Failure::new(format!(
                "the service did not {what}: it is {}",
                now.as_str()
            )));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Options of `node uninstall`.
#[derive(Debug)]
pub(crate) struct Uninstall {
    pub(crate) keep_identity: bool,
    /// Removes what Outrider left at the hypervisor, and removes the host from the fabric.
    pub(crate) clean: bool,
    /// Continues if the cleanup is impossible.
    pub(crate) force: bool,
    pub(crate) root: Option<PathBuf>,
    pub(crate) wait: Duration,
    pub(crate) quiet: bool,
}

/// Removes everything that the installation created.
pub(crate) async fn uninstall(options: Uninstall, json: bool) -> Done {
    let machine = machine(options.root.clone())?;
    let places = machine.places().clone();
    let say = |text: &str| {
        if !options.quiet {
            eprintln!("{text}");
        }
    };
    machine.check_rights()?;
    let mut left = Vec::new();
    let mut farewell = None;
    if options.clean {
        if machine.service()? == Service::Stopped && !options.force {
            return Err(Failure::refused("the agent does not run, and only it can clean up here")
                .hint("Start it with `outrider node start`, or remove it without cleaning by --force."));
        }
        match leave::clean(&places, options.wait, say).await {
            Ok(leaving) => farewell = Some(leaving),
            Err(failure) if options.force => say(&format!("not cleaned: {failure}")),
            Err(failure) => return Err(failure),
        }
    }
    if matches!(machine.service()?, Service::Running | Service::Changing) {
        upgrade::wait_for_jobs(&places.status, options.wait, say).await?;
        stop_service(&*machine).await?;
    }
    let voided = farewell.as_ref().map_or(0, |leaving| leaving.voided);
    match &farewell {
        Some(leaving) => leaving.forget().await?,
        None if options.clean => left = leave::left_behind(&places.config).await,
        None => {}
    }
    let mut removed = Vec::new();
    let wanted = Wanted {
        program: PathBuf::new(),
        config: String::new(),
        // Any port: this also removes the firewall rule of an earlier installation.
        metrics: Some(SocketAddr::from(([0, 0, 0, 0], 1))),
        windows: machine.is_windows(),
    };
    for step in plan::steps(&places, &wanted).iter().rev() {
        if options.keep_identity && matches!(step, Step::Config { .. }) {
            continue;
        }
        note(&mut removed, step, machine.undo(step)?);
    }
    let kept = |path: &Path| options.keep_identity && path == places.identity;
    for folder in [&places.identity, &places.scratch] {
        if !kept(folder) && machine::remove_folder(folder)? == Applied::Changed {
            removed.push(format!("folder {}", folder.display()));
        }
    }
    if options.keep_identity {
        machine::remove_file(&places.status)?;
        if let Some(log) = &places.log {
            machine::remove_file(log)?;
        }
    } else if machine::remove_folder(&places.state)? == Applied::Changed {
        removed.push(format!("folder {}", places.state.display()));
    }
    for folder in [&places.config_dir, &places.program_dir] {
        if machine::remove_if_empty(folder) == Applied::Changed {
            removed.push(format!("folder {}", folder.display()));
        }
    }
    if json {
        output::json(&json!({
            "ok": true, "removed": removed, "clean": farewell.is_some(), "left": left,
            "vms_without_base": voided,
        }));
        return Ok(ExitCode::SUCCESS);
    }
    for line in &left {
        say(&format!("left behind: {line}"));
    }
    if voided > 0 {
        say(&format!("the next backup of {voided} VM(s) that run here reads everything"));
    }
    if removed.is_empty() {
        say("nothing of an agent is installed here");
    }
    for line in &removed {
        say(&format!("removed: {line}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts or stops the service, and waits until it has started or stopped.
pub(crate) async fn steer(start: bool, json: bool) -> Done {
    let machine = machine(None)?;
    if machine.service()? == Service::Absent {
        return Err(not_installed());
    }
    machine.check_rights()?;
    if start {
        if machine.service()? != Service::Running {
            machine.start()?;
        }
        settle(&*machine, "start", |s| s == Service::Running).await?;
    } else {
        stop_service(&*machine).await?;
    }
    if json {
        output::json(&json!({ "ok": true, "service": machine.service()?.as_str() }));
    }
    Ok(ExitCode::SUCCESS)
}

fn not_installed() -> Failure {
    Failure::refused("no agent is installed on this machine")
        .hint("Install it with `outrider node install --join TOKEN`.")
}

/// Shows the state of this machine's agent. Fails when the agent is not connected, so that scripts
/// can wait for it.
pub(crate) fn status(root: Option<PathBuf>, json: bool) -> Done {
    let machine = machine(root)?;
    let places = machine.places();
    let service = machine.service()?;
    if service == Service::Absent {
        return Err(not_installed());
    }
    let said = Status::read(&places.status);
    let alive = service != Service::Stopped && said.as_ref().is_some_and(|s| !s.ended);
    let connected = alive && said.as_ref().is_some_and(|s| s.connected);
    let identity = Identity::load(&places.identity);
    let ends = identity.as_ref().map(Identity::not_after_unix).ok();
    if json {
        let said = said.as_ref().map(
            |s| json!({ "version": s.version, "jobs": s.jobs, "reason": s.reason, "pid": s.pid }),
        );
        output::json(&json!({
            "ok": connected, "service": service.as_str(), "connected": connected,
            "agent": said.unwrap_or(Value::Null), "config": places.config,
            "certificate_ends_unix": ends,
        }));
    } else {
        println!("service      {}", service.as_str());
        match (&said, alive) {
            (Some(s), true) if s.connected => println!("coordinator  connected"),
            (Some(s), true) => println!("coordinator  not connected: {}", s.reason),
            _ => println!("coordinator  not connected: the agent does not run"),
        }
        if let Some(s) = said.as_ref().filter(|_| alive) {
            println!("jobs         {}", s.jobs);
            println!("release      {}", s.version);
        }
        match (&identity, ends) {
            (Ok(identity), Some(ends)) => {
                let ends = u64::try_from(ends).unwrap_or(0) * 1000;
                println!("identity     {}, until {}", identity.peer(), output::time(ends));
            }
            (Err(error), _) => println!("identity     {error}"),
            (Ok(_), None) => {}
        }
        println!("config       {}", places.config.display());
    }
    Ok(if connected { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
