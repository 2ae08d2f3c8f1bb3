//! `outrider status`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use outrider_api as api;
use outrider_api::text;
use outrider_client::{NO_MAJORITY, Operator};
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandResult, Exit};

use super::connect::Connection;

/// A request that waits for a second operator is no fault, and may wait for a week.
const APPROVAL_PENDING: &str = "approval-pending";
/// Maximum number of unprotected VMs that are listed.
const SHOWN: usize = 20;
/// Longer than the time that a new leader gives storage nodes to connect.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Options {
    /// For scripts and monitoring: print one line for each alarm and nothing else, and exit with 5 if there is any
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(options: &Options, json: bool) -> CommandResult {
    let operator = options.connection.open()?;
    let mut status = operator.status().await?;
    let began = Instant::now();
    while options.check && is_undecided(&status) && began.elapsed() < VERDICT_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        status = operator.status().await?;
    }

    let mut alarms = alarms(&operator, &status);
    alarms.retain(|alarm| !(options.check && alarm.code == APPROVAL_PENDING));
    let exit = if options.check && !alarms.is_empty() {
        ExitCode::from(Exit::Alarms as u8)
    } else {
        ExitCode::SUCCESS
    };
    if json {
        let ok = !options.check || alarms.is_empty();
        let status = api::FabricStatus { alarm_list: alarms, ..status };
        output::result(ok, &api::StatusAnswer { status });
    } else if options.check {
        for alarm in &alarms {
            println!("{} {}: {}", alarm.code, alarm.object, sentence(alarm));
        }
    } else {
        show(&status, &alarms);
    }
    Ok(exit)
}

/// Whether there is no alarm only because a new leader still waits for a storage node of the layout.
fn is_undecided(status: &api::FabricStatus) -> bool {
    let mut layout_nodes = status.layout.iter().flat_map(|layout| &layout.nodes);
    let is_connected =
        |name: &str| status.storage.iter().any(|node| node.name == name && node.online);

    !status.stale && status.alarm_list.is_empty() && layout_nodes.any(|name| !is_connected(name))
}

/// The coordinator's alarms, and those that only this command can detect.
pub(super) fn alarms(operator: &Operator, status: &api::FabricStatus) -> Vec<api::Alarm> {
    let mut alarms = status.alarm_list.clone();
    if status.stale && !alarms.iter().any(|alarm| alarm.code == NO_MAJORITY) {
        alarms.insert(
            0,
            api::Alarm {
                code: "stale-answer".to_owned(),
                object: "fabric".to_owned(),
                what: "the leading coordinator does not answer, so another one shows its last \
                       known state"
                    .to_owned(),
                next: "check that a quorum of the coordinators is running and reachable from here"
                    .to_owned(),
                ..api::Alarm::default()
            },
        );
    }
    let identity = operator.identity();
    if identity.validity().expires_soon(outrider_process::identity::unix_now()) {
        let object = identity.peer().to_string();
        alarms.push(api::Alarm {
            code: "certificate-ends".to_owned(),
            what: format!("the certificate of {object}, which this command uses, expires soon and was not renewed"),
            next: "run `outrider fabric renew --dir DIR`: see docs/operations/certificates.md".to_owned(),
            object,
            ..api::Alarm::default()
        });
    }
    // An alarm that puts the other information in doubt comes first.
    alarms.sort_by_key(|alarm| alarm.code != NO_MAJORITY);
    alarms
}

fn sentence(alarm: &api::Alarm) -> String {
    if alarm.next.is_empty() {
        alarm.what.clone()
    } else {
        format!("{}; {}", alarm.what, alarm.next)
    }
}

fn show(s: &api::FabricStatus, alarms: &[api::Alarm]) {
    if let Some(alarm) = alarms.first().filter(|_| s.stale) {
        println!("{}\nwhat follows may be out of date\n", sentence(alarm));
    }
    let also = |count: u64, what| match count {
        0 => String::new(),
        count => format!(", {count} {what}"),
    };
    let silent = match s.alarm_list.iter().filter(|it| it.code == "host-silent").count() {
        0 => String::new(),
        count => format!(" ({count} without an agent)"),
    };
    println!("fabric      {}", s.fabric);
    println!(
        "hosts       {} up{silent}, {} down\n\
         vms         {} seen, {}\njobs        {} running{}\n\
         points      {}{}\ncleanups    {} pending",
        s.hosts_up,
        s.hosts_down,
        s.vms,
        protection(s),
        s.jobs_running,
        also(s.jobs_pending.into(), "pending"),
        s.points,
        also(s.damaged_points, "damaged"),
        s.open_duties
    );
    if let count @ 1.. = s.vms_failed_over {
        println!("failed over {count}, until `outrider standby failback`, `undo` or `commit`");
    }
    s.recovery.iter().filter(|totals| totals.vms > 0).for_each(recovery);
    s.zones.iter().filter(|_| s.zones.len() > 1).for_each(zone_loss);
    if let Some(copy) = &s.state_copy {
        println!(
            "state       backed up {}; storage nodes that have it: {}",
            output::time(copy.unix_ms),
            copy.storage_nodes
        );
    }
    if let Some(layout) = s.layout.as_ref().filter(|layout| layout.epoch > 0) {
        println!(
            "replicas    {} of all data; a backup needs {} to complete",
            layout.replicas, layout.min_durable
        );
    } else {
        println!("replicas    none yet: waiting for storage nodes");
    }
    if let Some(end) = &s.next_certificate_end {
        println!("certificate next to expire: {}, {}", end.object, output::time(end.unix_ms));
    }
    println!();
    let members = s.members.iter().map(|m| {
        let free = if m.free_bytes == 0 { "-".to_owned() } else { bytes(m.free_bytes) };
        let release = output::or_dash(&m.release);
        [m.id.to_string(), m.address.clone(), m.role.clone(), release, m.behind.to_string(), free]
    });
    let headers = ["coordinator", "address", "role", "release", "behind", "free"];
    output::right(output::table(headers, members.collect()), &[4, 5]).print();
    println!();
    let storage = s.storage.iter().map(|n| {
        [
            n.name.clone(),
            n.zone.clone(),
            n.state.clone(),
            n.chunks.to_string(),
            bytes(n.stored_bytes),
            bytes(n.free_bytes),
            n.catching_up_ids.to_string(),
            n.damaged_records.to_string(),
            if n.online { output::ago(n.scrubbed_unix_ms) } else { "-".to_owned() },
        ]
    });
    let headers =
        ["storage", "zone", "state", "chunks", "stored", "free", "behind", "damaged", "scrubbed"];
    output::right(output::table(headers, storage.collect()), &[3, 4, 5, 6, 7]).print();
    unprotected(s, alarms);
    for alarm in alarms {
        println!("\nalarm: {}", sentence(alarm));
    }
}

fn zone_loss(loss: &api::ZoneLoss) {
    let quorum = match loss.quorum.as_str() {
        "survives" => "the quorum survives",
        "lost" => "the quorum is lost",
        _ => "the quorum may be lost",
    };
    let data = match loss.data.as_str() {
        "survives" => "all data survives",
        "lost" => "data is lost",
        _ => "the newest backups may be lost",
    };
    let backups = match loss.backups.as_str() {
        "continue" => "backups continue",
        "stop" => "backups stop",
        _ => "backups may stop",
    };
    println!("zone        without {}, {quorum}, {data}, and {backups}", loss.zone);
    for remedy in &loss.remedies {
        println!("              {remedy}");
    }
}

/// How many VMs have a point, a copy, a lock and a proven restore, and the worst of each.
fn recovery(totals: &api::RecoverySummary) {
    let oldest: fn(u64) -> String = |time| format!("the oldest {}", output::ago(time));
    for (label, fact, worst) in [
        ("backed up", totals.point, oldest),
        ("off-site", totals.copy, oldest),
        ("immutable", totals.immutability, |time| format!("at least until {}", output::time(time))),
        ("restored", totals.restore, oldest),
    ] {
        let fact = fact.unwrap_or_default();
        let mut parts = vec![format!("{} of {} workloads", fact.vms, totals.vms)];
        parts.extend((fact.vms > 0).then(|| worst(fact.earliest_unix_ms)));
        parts.extend((fact.missed > 0).then(|| format!("objective missed by {}", fact.missed)));
        println!("{label:<12}{}", parts.join(", "));
    }
}

/// Formats counts such as `3 protected, 1 late`. The protected VMs come first, even if there are
/// none.
fn protection(s: &api::FabricStatus) -> String {
    let mut text = format!("{} protected", s.vms_protected);
    for condition in text::CONDITIONS.into_iter().filter(|condition| *condition != "protected") {
        if let Some(vms) = s.vms_by_condition.get(condition) {
            text.push_str(&format!(", {vms} {}", text::condition(condition)));
        }
    }
    text
}

/// Lists VMs that are not protected, with the reason for each. What to do follows,
/// unless an alarm says it.
fn unprotected(s: &api::FabricStatus, alarms: &[api::Alarm]) {
    if s.vms_unprotected.is_empty() {
        return;
    }
    let rows = s.vms_unprotected.iter().take(SHOWN).map(|vm| {
        let is_told = vm.condition_next.is_empty()
            || alarms.iter().any(|alarm| alarm.next == vm.condition_next);
        let why = match is_told {
            true => vm.condition_why.clone(),
            false => format!("{}; {}", vm.condition_why, vm.condition_next),
        };
        [vm.name.clone(), text::condition(&vm.condition).to_owned(), why]
    });
    println!();
    output::table(["not protected", "condition", "why"], rows.collect()).print();
    if s.vms_unprotected.len() > SHOWN {
        println!("... and more: `outrider vm list` has all");
    }
}
