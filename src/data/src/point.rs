//! `outrider point`

mod copy;
mod import;
mod iscsi;
mod reachable;
mod retention;
mod serve;

pub use retention::lock_length;
use std::process::ExitCode;

use clap::Subcommand;
use outrider_api::points::{RecoveryPoint, ReplicaCount};
use outrider_api::retention::{RetainedPoints, RetentionEffect};
use outrider_api::text;
use outrider_client::begins;
use outrider_postgres::LogEntry;
use outrider_proto::model::vm_key;
use outrider_proto::rpc;
use outrider_settings::policy::consistency_name;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::connect::Connection;
use super::without_coordinators::OfflineAccess;
use crate::warnings::damage_label;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List recovery points, newest last
    List {
        /// Only points of this VM (name or id)
        #[arg(long)]
        vm: Option<String>,
        /// Points that are deleted and can still be undeleted, or are being removed
        #[arg(long)]
        deleted: bool,
        #[command(flatten)]
        offline: OfflineAccess,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a recovery point and why it was made the way it was
    Show {
        /// Its id
        point: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Copy recovery points into a folder, for example on a removable disk, or continue a copy. They stay encrypted, and
    /// are read with `--offline --kit FILE --from DIR`
    Copy(copy::Args),
    /// Import recovery points from such a folder or from an off-site target into this fabric, or continue an import
    Import(import::Args),
    /// Serve the disks of a recovery point to NBD or iSCSI clients; what they write goes into a folder (Linux)
    Serve(serve::Args),
    /// The process that `point serve --iscsi` starts
    #[command(hide = true)]
    IscsiDaemon(iscsi::Args),
    #[command(flatten)]
    Keeping(retention::RetentionCommand),
}

#[derive(Serialize)]
struct PointListOutput {
    points: Vec<RecoveryPoint>,
}

#[derive(Serialize)]
struct PointOutput {
    point: PointWithReplicas,
}

#[derive(Serialize)]
struct PointWithReplicas {
    #[serde(flatten)]
    point: RecoveryPoint,
    /// Null if they could not be counted.
    copies: Option<ReplicaCount>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let (vm, deleted, offline, connection) = match command {
        Command::List { vm, deleted, offline, connection } => (vm, deleted, offline, connection),
        Command::Show { point, connection } => return show(&point, connection, json).await,
        Command::Copy(args) => return Box::pin(copy::run(args, json)).await,
        Command::Import(args) => return Box::pin(import::run(args, json)).await,
        Command::Serve(args) => return Box::pin(serve::run(args, json)).await,
        Command::IscsiDaemon(args) => return iscsi::run(args).await,
        Command::Keeping(command) => return retention::run(command, json).await,
    };
    let vm = vm.unwrap_or_default();
    if deleted {
        let request = rpc::ListDeletedPointsRequest { vm };
        let points = connection.open()?.list_deleted_points(request).await?.points;
        if json {
            output::result(
                true,
                &RetainedPoints {
                    points: outrider_api::list(&points),
                    accepted_point_id: String::new(),
                    marked_point_ids: Vec::new(),
                    still_held_point_id: String::new(),
                    effect: RetentionEffect::default(),
                },
            );
        } else {
            super::group::retention::print(&points);
        }
        return Ok(ExitCode::SUCCESS);
    }
    let request = rpc::ListPointsRequest { vm: vm.clone(), with_ways_back: true };
    let points = match offline.open().await? {
        Some(fabric) => fabric.list(&request).await?,
        None => connection.open()?.list_points(request).await?.points,
    };
    if json {
        output::result(true, &PointListOutput { points: outrider_api::list(&points) });
        return Ok(ExitCode::SUCCESS);
    }
    // `outrider postgres status` shows what a log covers.
    let is_log = |p: &rpc::Point| vm_key("Point", p.vm.as_ref()).is_ok_and(|key| key.is_log());
    let rows = points.iter().filter(|p| !vm.is_empty() || !is_log(p)).map(|p| {
        let stats = p.stats.unwrap_or_default();
        let kind = if p.way_back_of.is_empty() { text::backup_kind(p.kind()) } else { "way back" };
        [
            p.point_id.clone(),
            p.vm_name.clone(),
            output::time(p.taken_unix_ms),
            remarks(kind, p),
            consistency_name(p.consistency()).to_owned(),
            bytes(p.disks.iter().map(|d| d.size_bytes).sum()),
            bytes(stats.read_bytes),
            bytes(stats.sent_bytes),
            p.hosts.join(" -> "),
            last_verified(p),
            super::targets::point_copies(p),
        ]
    });
    let headers = [
        "point",
        "vm",
        "taken",
        "kind",
        "consistency",
        "disks",
        "read",
        "sent",
        "hosts",
        "verified",
        "off-site",
    ];
    println!("{}", output::right(output::table(headers, rows.collect()), &[5, 6, 7]));
    Ok(ExitCode::SUCCESS)
}

/// The kind of the point, with the remarks that matter most.
fn remarks(kind: &str, p: &rpc::Point) -> String {
    let mut text = kind.to_owned();
    if !p.damage.is_empty() {
        text = format!("{}, {text}", damage_label(p).to_uppercase());
    }
    if !p.suspicion.is_empty() {
        text.insert_str(0, "SUSPECT, ");
    }
    if let Some(verdict) = p.verdict.as_ref().filter(|verdict| !verdict.hold.is_empty()) {
        text.push_str(if verdict.is_lock { ", locked" } else { ", held" });
    }
    match LogEntry::from_json(&p.log) {
        Some(LogEntry::Base(base)) => {
            let from_ms = base.consistent_ms.saturating_add(999);
            text.push_str(&format!(", recovers from {}", output::time(from_ms)));
        }
        Some(LogEntry::Run(run)) => {
            let last = p.disks.first().map_or("", |file| &file.slot);
            text.push_str(&format!(", {} WAL files up to {last}", run.segments.len()));
        }
        _ => {}
    }
    if p.unassessed {
        text.push_str(", not yet checked for unusual change");
    } else if !p.change_warning.is_empty() {
        text.push_str(", may be encrypted");
    }
    if p.tracking_unproven {
        text.push_str(", tracking unproven");
    }
    let left_out = p.stats.map_or(0, |s| s.excluded_bytes);
    if left_out > 0 {
        text.push_str(&format!(", {} left out", bytes(left_out)));
    }
    match p.excluded_disks.len() {
        0 => {}
        1 => text.push_str(", 1 disk excluded"),
        disks => text.push_str(&format!(", {disks} disks excluded")),
    }

    let (damaged, missing): (Vec<_>, Vec<_>) = p
        .omitted_disks()
        .into_iter()
        .partition(|omitted| p.disks.iter().any(|disk| disk.slot == omitted.slot));
    for (disks, flaw) in [(missing, "missing"), (damaged, "with errors")] {
        match disks.len() {
            0 => {}
            1 => text.push_str(&format!(", 1 disk {flaw}")),
            count => text.push_str(&format!(", {count} disks {flaw}")),
        }
    }
    text
}

/// Level and age of the last verification. A level that has failed comes before those that passed.
fn last_verified(p: &rpc::Point) -> String {
    match p.verified.iter().max_by_key(|v| (!v.failure.is_empty(), v.unix_ms)) {
        Some(v) if v.failure.is_empty() => format!("{}, {}", v.level, output::ago(v.unix_ms)),
        Some(v) => format!("FAILED {}, {}", v.level, output::ago(v.unix_ms)),
        None => "-".to_owned(),
    }
}

/// The result of a test restore of the point.
fn proven(proof: &rpc::Proof) -> String {
    let took = output::millis(proof.ended_unix_ms.saturating_sub(proof.began_unix_ms));
    let (at, job) = (output::time(proof.ended_unix_ms), &proof.job_id);
    match (proof.result.as_str(), proof.disks_only) {
        ("proven", true) => format!("{at}, disks and definition restored in {took} (job {job})"),
        ("proven", false) => format!("{at}, restored and booted in {took} (job {job})"),
        ("failed", _) => format!("NO: {at}, failed after {took} (job {job}): {}", proof.why),
        _ => format!("not yet: cancelled by {} (job {job})", proof.why),
    }
}

async fn show(id: &str, connection: Connection, json: bool) -> CommandResult {
    let operator = connection.open()?;
    let request = rpc::ListPointsRequest { vm: String::new(), with_ways_back: true };
    let points = operator.list_points(request).await?.points;
    let mut found = points.iter().filter(|p| id.len() >= 8 && begins(&p.point_id, id));
    let (Some(p), None) = (found.next(), found.next()) else {
        return Err(CommandError::new(format!("not exactly one recovery point has the id {id:?}"))
            .hint(
                "List them with `outrider point list`. The first 8 characters of an id suffice.",
            ));
    };
    let copies =
        operator.count_copies(rpc::CountCopiesRequest { point_id: p.point_id.clone() }).await;
    if json {
        let point =
            PointWithReplicas { point: p.into(), copies: copies.as_ref().ok().map(Into::into) };
        output::result(true, &PointOutput { point });
        return Ok(ExitCode::SUCCESS);
    }
    let stats = p.stats.unwrap_or_default();
    println!("point       {}", p.point_id);
    println!("vm          {}", p.vm_name);
    println!("taken       {}", output::time(p.taken_unix_ms));
    println!("committed   {}", output::time(p.committed_unix_ms));
    println!("kind        {}", remarks(text::backup_kind(p.kind()), p));
    if !p.way_back_of.is_empty() {
        println!("way back    the state that job {} has discarded", p.way_back_of);
    }
    println!("replicas    {}", reachable::text(&copies));
    println!("off-site    {}", super::targets::point_copies(p));
    if !p.damage.is_empty() {
        println!("{:<11} {}", damage_label(p), p.damage);
        println!("to do       {}", p.remedy);
    }
    if !p.suspicion.is_empty() {
        println!("suspect     {}", p.suspicion);
    }
    if !p.change_warning.is_empty() {
        println!("warning     {}", p.change_warning);
    }
    if let Some(proof) = &p.proof {
        println!("tested      {}", proven(proof));
    }
    for v in &p.verified {
        let (age, result) = (output::ago(v.unix_ms), super::verify::verdict(&v.failure));
        println!("verified    {}, {age} by {}: {result}", v.level, v.by);
    }
    println!("consistency {}", consistency_name(p.consistency()));
    println!("hosts       {}", p.hosts.join(" -> "));
    println!("read        {}, sent {}", bytes(stats.read_bytes), bytes(stats.sent_bytes));
    if stats.excluded_bytes > 0 {
        println!(
            "left out    {} of page and swap files: restored as zeros",
            bytes(stats.excluded_bytes)
        );
    }
    for disk in &p.disks {
        println!("disk        {} {}", text::slot(&disk.slot), bytes(disk.size_bytes));
    }
    let missing = text::missing_disks(p);
    for reason in &p.reasons {
        let what = if missing.contains(reason) { "missing" } else { "because" };
        println!("{what:<12}{reason}");
    }
    Ok(ExitCode::SUCCESS)
}
