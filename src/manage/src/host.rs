//! `outrider host`

mod distrust;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_proto::quantity::{rate, rate_words, size};
use outrider_terminal::{CommandError, CommandResult, duration, output};
use serde::Serialize;
use tokio::time::Instant;

use super::connect::Connection;
use super::show;
use super::wait::AwaitedWork;

/// Polling interval while a host is being cleaned.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List hosts with an agent
    List {
        /// Only guests: the agents in VMs and on servers
        #[arg(long)]
        guests: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a host and its VMs
    Show {
        /// Its name
        host: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// List orphaned checkpoints, differencing disks and reference points on hosts, other products' included, and the files
    /// that failed restores, rollbacks and failbacks have left. Changes nothing. Exits with 1 if a host could not be scanned
    Orphans(Orphans),
    /// Delete the disks that a failed restore has kept for a retry
    DiscardDisks {
        /// Job id of the restore
        job: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Limit a host's concurrent jobs, and its bandwidth to the storage nodes. A bandwidth limit also applies to running jobs;
    /// a lower one in the host's node.toml still holds
    Limit(Limit),
    /// Link a guest to the VM that it runs in, so that the backups of both are judged together
    Link {
        /// The guest
        host: String,
        /// The VM (name or id); without it none
        #[arg(long)]
        vm: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Drain a host: schedule no new jobs and remove Outrider's checkpoints
    Retire(Retire),
    /// Remove a host that has left: frees its name, revokes its certificate
    Remove(Forget),
    /// Remove a compromised host, and replace the encryption keys. Marks the recovery points that
    /// it could have forged
    Distrust(distrust::Args),
}

#[derive(Debug, Args)]
pub(super) struct Orphans {
    /// Scan this host only
    host: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct Limit {
    /// The host
    host: String,
    /// The rate of all its backups together, such as 50MiB/s or 400Mbit/s; 0 for no limit
    #[arg(long, value_parser = rate, value_name = "RATE")]
    #[arg(required_unless_present_any = ["restores", "jobs", "quota"])]
    backups: Option<u64>,
    /// The rate of all its restores together; 0 for no limit
    #[arg(long, value_parser = rate, value_name = "RATE")]
    restores: Option<u64>,
    /// Jobs at a time; 0 for the coordinators' `limits.jobs_per_host`
    #[arg(long, value_name = "N")]
    jobs: Option<u32>,
    /// For a guest: bytes that each storage node accepts from it in a day; 0 for no limit
    #[arg(long, value_parser = size, value_name = "SIZE")]
    quota: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct Retire {
    /// The host
    host: String,
    /// Cancel the removal; the host stays
    #[arg(long)]
    cancel: bool,
    /// How long to wait until it is clean; 0s only begins
    #[arg(
        long,
        default_value = "10m",
        value_parser = duration,
        value_name = "TIME",
        conflicts_with = "cancel"
    )]
    timeout: Duration,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct Forget {
    /// The host
    host: String,
    /// Remove it even if Outrider's checkpoints may remain there, for example because the machine is gone for good
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct HostOutput {
    host: api::Host,
    vms: Vec<api::Vm>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::List { guests, connection } => list(guests, &connection, json).await,
        Command::Show { host, connection } => show_host(&host, &connection, json).await,
        Command::Orphans(args) => orphans(args, json).await,
        Command::DiscardDisks { job, connection } => discard_disks(&job, &connection, json).await,
        Command::Limit(args) => limit(args, json).await,
        Command::Link { host, vm, connection } => link(host, vm, &connection, json).await,
        Command::Retire(args) => retire(args, json).await,
        Command::Distrust(args) => distrust::run(args, json).await,
        Command::Remove(args) => forget(args, json).await,
    }
}

async fn list(only_guests: bool, connection: &Connection, json: bool) -> CommandResult {
    let mut hosts = connection.open()?.hosts().await?;
    hosts.retain(|host| !only_guests || outrider_proto::source::is_guest(&host.name));
    if json {
        output::result(true, &api::HostList { hosts });
        return Ok(ExitCode::SUCCESS);
    }
    let rows = hosts.into_iter().map(row);
    output::right(output::table(HEADERS, rows.collect()), &[4, 5]).print();
    Ok(ExitCode::SUCCESS)
}

async fn show_host(name: &str, connection: &Connection, json: bool) -> CommandResult {
    let operator = connection.open()?;
    let host = show::host("host", name, operator.hosts().await?, |host| &host.name)?;
    let query = api::VmQuery { host: host.name.clone(), ..api::VmQuery::default() };
    let vms = operator.matching_vms(query).await?;
    if json {
        output::result(true, &HostOutput { host, vms });
        return Ok(ExitCode::SUCCESS);
    }
    let names: Vec<String> = vms.into_iter().map(|vm| vm.name).collect();
    let vm = (!host.vm.is_empty()).then(|| ("runs in", host.vm.clone()));
    let fields = HEADERS.into_iter().zip(row(host)).chain([("runs", names.join(", "))]).chain(vm);
    output::fields(fields);
    Ok(ExitCode::SUCCESS)
}

async fn limit(args: Limit, json: bool) -> CommandResult {
    let Limit {
        host,
        backups: backup_limit,
        restores: restore_limit,
        jobs: job_limit,
        quota,
        connection,
    } = args;
    let request = api::LimitHostRequest { backup_limit, restore_limit, job_limit, quota, vm: None };
    let host = connection.open()?.call(api::host_calls::limit().of(&host), &request).await?.host;
    if json {
        output::result(true, &api::HostAnswer { host });
    } else {
        match limits(&host).as_str() {
            "" => eprintln!("host {} has no limits but those in its node.toml", host.name),
            limits => eprintln!("host {} is limited: {limits}", host.name),
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn link(
    host: String,
    vm: Option<String>,
    connection: &Connection,
    json: bool,
) -> CommandResult {
    let request = api::LimitHostRequest { vm: Some(vm.unwrap_or_default()), ..Default::default() };
    let host = connection.open()?.call(api::host_calls::limit().of(&host), &request).await?.host;
    if json {
        output::result(true, &api::HostAnswer { host });
    } else {
        eprintln!("{} runs in {}", host.name, if host.vm.is_empty() { "no VM" } else { &host.vm });
    }
    Ok(ExitCode::SUCCESS)
}

/// Empty if the coordinators set no limits for the host.
fn limits(host: &api::Host) -> String {
    let limits = [("backups", host.backup_limit), ("restores", host.restore_limit)];
    let set = limits.into_iter().filter(|(_, limit)| *limit > 0);
    let texts = set.map(|(jobs, limit)| format!("{jobs} {}", rate_words(limit)));
    let jobs = (host.job_limit > 0).then(|| format!("{} jobs", host.job_limit));
    let quota = (host.quota > 0).then(|| format!("{} a day", output::bytes(host.quota)));
    texts.chain(jobs).chain(quota).collect::<Vec<_>>().join(", ")
}

async fn orphans(args: Orphans, json: bool) -> CommandResult {
    let query = api::OrphanQuery { host: args.host.unwrap_or_default() };
    let reply = args.connection.open()?.call(api::host_calls::orphans(), &query).await?;
    let blind = reply.hosts.iter().filter(|l| !l.failure.is_empty()).count();
    if json {
        output::result(blind == 0, &reply);
    } else {
        show(&reply);
    }
    Ok(if blind == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(reply: &api::OrphanList) {
    if !reply.orphans.is_empty() {
        let rows = reply.orphans.iter().map(|o| {
            let name = if o.name.is_empty() { o.id.clone() } else { o.name.clone() };
            let age = if o.created_unix_ms == 0 {
                "unknown".to_owned()
            } else {
                output::ago(o.created_unix_ms)
            };
            [o.host.clone(), o.vm_name.clone(), o.what.clone(), name, o.owner.clone(), age]
        });
        let headers = ["host", "vm", "what", "name", "owner", "made"];
        output::table(headers, rows.collect()).print();
    }
    for o in &reply.orphans {
        println!("\n{} {:?} of VM {} on {}", o.what, o.id, o.vm_name, o.host);
        println!("  why   {}", o.why);
        if !o.point_id.is_empty() {
            println!("  size  {}", output::bytes(o.size_bytes));
            for file in &o.chain {
                println!("  disk  {file}");
            }
        } else if o.what == "unfinished write" || o.what == "reference point" {
            for file in &o.chain {
                println!("  file  {file}");
            }
        } else if !o.chain.is_empty() {
            println!("  chain {}", o.chain[0]);
            for parent in &o.chain[1..] {
                println!("     <- {parent}");
            }
        }
        println!("  next  {}", o.next);
    }
    for looked in &reply.hosts {
        if looked.failure.is_empty() {
            eprintln!(
                "{}: {} checkpoints and reference points are explained",
                looked.host, looked.explained
            );
        } else {
            eprintln!("{} was not looked at in full: {}", looked.host, looked.failure);
        }
    }
    if reply.orphans.is_empty() && reply.hosts.iter().all(|host| host.failure.is_empty()) {
        eprintln!("nothing unexplained was found");
    }
}

async fn discard_disks(job: &str, connection: &Connection, json: bool) -> CommandResult {
    let discarded = connection.open()?.call(api::host_calls::discard_disks().of(job), &()).await?;
    if json {
        output::result(true, &discarded);
        return Ok(ExitCode::SUCCESS);
    }

    for file in &discarded.files {
        println!("{file}");
    }
    eprintln!("deleted the files of the restore ({})", output::bytes(discarded.size_bytes));
    Ok(ExitCode::SUCCESS)
}

async fn retire(args: Retire, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let request = api::RetireHostRequest { cancel: args.cancel, dry_run: false };
    let ask = || operator.call(api::host_calls::retire().of(&args.host), &request);
    let mut reply = ask().await?;
    if args.cancel {
        return describe(&reply, json, "stays");
    }
    let until = Instant::now() + args.timeout;
    let work = AwaitedWork::new(&operator, "the cleanup of the host", "outrider host list");
    let mut shown_waits = Vec::new();
    while !reply.waits.is_empty() {
        if reply.waits != shown_waits {
            for wait in &reply.waits {
                eprintln!("{wait}");
            }
            shown_waits.clone_from(&reply.waits);
        }
        if Instant::now() >= until {
            if args.timeout.is_zero() {
                return describe(&reply, json, "is leaving");
            }
            return Err(not_clean(&args.host, &reply.waits));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let time_left = until.saturating_duration_since(Instant::now());
        reply = work.poll_within(time_left, ask).await?;
    }
    describe(&reply, json, "is clean; it gets no work any more")
}

fn describe(reply: &api::HostRetirement, json: bool, what: &str) -> CommandResult {
    if json {
        output::result(true, reply);
    } else {
        eprintln!("host {} {what}", reply.host.name);
    }
    Ok(ExitCode::SUCCESS)
}

fn not_clean(host: &str, waits: &[String]) -> CommandError {
    CommandError::new(format!("host {host} is not clean yet"))
        .because(waits.join("; "))
        .hint("It is still leaving; ask again, or keep it with `outrider host retire --cancel`.")
}

async fn forget(args: Forget, json: bool) -> CommandResult {
    let request = api::ForgetHostRequest { force: args.force, dry_run: false };
    let reply =
        args.connection.open()?.call(api::host_calls::forget().of(&args.host), &request).await?;
    if json {
        output::result(true, &reply);
        return Ok(ExitCode::SUCCESS);
    }
    for left in &reply.left {
        eprintln!("left behind: {left}");
    }
    eprintln!("host {} is forgotten; its name is free, its certificate is refused", args.host);
    Ok(ExitCode::SUCCESS)
}

const HEADERS: [&str; 9] =
    ["host", "realm", "state", "hypervisor", "vms", "jobs", "heard", "version", "limits"];

fn row(h: api::Host) -> [String; 9] {
    let limits = output::or_dash(&limits(&h));
    let heard = match h.last_heard_unix_ms {
        0 => "not by this leader".to_owned(),
        heard => output::ago(heard),
    };
    let jobs = match h.jobs_pending {
        0 => h.jobs.to_string(),
        pending => format!("{}, {pending} pending", h.jobs),
    };
    [h.name, h.realm, h.state, h.hypervisor, h.vms.to_string(), jobs, heard, h.version, limits]
}
