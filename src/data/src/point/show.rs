//! `outrider point show`

use std::process::ExitCode;

use outrider_api as api;
use outrider_api::text;
use outrider_proto::error_code::UNKNOWN_POINT;
use outrider_proto::status::detail;
use outrider_settings::policy::TestRestoreMode;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::reachable;
use super::remarks::remarks;
use crate::connect::Connection;
use crate::warnings::damage_label;

/// Number of characters of an id that suffice.
const MIN_ID_PREFIX: usize = 8;

#[derive(Serialize)]
struct PointOutput {
    point: PointWithReplicas,
}

#[derive(Serialize)]
struct PointWithReplicas {
    #[serde(flatten)]
    point: api::RecoveryPoint,
    /// Null if they could not be counted.
    copies: Option<api::ReplicaCount>,
}

pub(super) async fn run(id: &str, connection: &Connection, json: bool) -> CommandResult {
    let operator = connection.open()?;
    let unknown = || {
        CommandError::new(format!("not exactly one recovery point has the id {id:?}"))
            .hint("List them with `outrider point list`. The first 8 characters of an id suffice.")
    };
    // Words, such as `deleted`, may be the names of other calls.
    if id.len() < MIN_ID_PREFIX || !id.chars().all(|c| c == '-' || c.is_ascii_hexdigit()) {
        return Err(unknown());
    }

    let point = operator.point(id).await.map_err(|failure| match detail(&failure) {
        Some(detail) if detail.code == UNKNOWN_POINT.code => unknown(),
        _ => failure.into(),
    })?;
    let copies = operator.call(api::point_calls::count_replicas().of(&point.point_id), &()).await;

    if json {
        let point = PointWithReplicas { point, copies: copies.ok() };
        output::result(true, &PointOutput { point });
    } else {
        print(&point, &reachable::text(&copies));
    }
    Ok(ExitCode::SUCCESS)
}

fn print(point: &api::RecoveryPoint, replicas: &str) {
    let stats = point.stats.unwrap_or_default();
    println!("point       {}", point.point_id);
    println!("vm          {}", point.vm_name);
    println!("taken       {}", output::time(point.taken_unix_ms));
    println!("committed   {}", output::time(point.committed_unix_ms));
    println!("kind        {}", remarks(&point.kind, point));
    if !point.way_back_of.is_empty() {
        println!("way back    the state that job {} has discarded", point.way_back_of);
    }
    println!("replicas    {replicas}");
    println!("off-site    {}", crate::targets::point_copies(point));
    if !point.damage.is_empty() {
        println!("{:<11} {}", damage_label(point), point.damage);
        println!("to do       {}", point.remedy);
    }
    if !point.suspicion.is_empty() {
        println!("suspect     {}", point.suspicion);
    }
    if !point.change_warning.is_empty() {
        println!("warning     {}", point.change_warning);
    }
    print_scans(point);
    if let Some(proof) = &point.proof {
        println!("tested      {}", proven(proof));
    }
    for v in &point.verified {
        let (age, result) = (output::ago(v.unix_ms), crate::verify::verdict(&v.failure));
        println!("verified    {}, {age} by {}: {result}", v.level, v.by);
    }
    println!("consistency {}", point.consistency);
    println!("hosts       {}", point.hosts.join(" -> "));
    println!("read        {}, sent {}", bytes(stats.read_bytes), bytes(stats.sent_bytes));
    if stats.excluded_bytes > 0 {
        println!(
            "left out    {} of page and swap files: restored as zeros",
            bytes(stats.excluded_bytes)
        );
    }
    for disk in &point.disks {
        println!("disk        {} {}", text::slot(&disk.slot), bytes(disk.size_bytes));
    }
    for reason in &point.reasons {
        let what = if point.missing.contains(reason) { "missing" } else { "because" };
        println!("{what:<12}{reason}");
    }
}

fn print_scans(point: &api::RecoveryPoint) {
    if !point.finding_warning.is_empty() {
        println!("warning     {}", point.finding_warning);
    }
    if let Some(api::PointMark { mark, by, reason, unix_ms }) = &point.mark {
        let kind = if *mark == api::MarkKind::Clean { "clean" } else { "suspect" };
        println!("marked      {kind}, {} by {by}: {reason}", output::ago(*unix_ms));
    }

    for scan in &point.scans {
        let age = output::ago(scan.scanned_unix_ms);
        println!(
            "scanned     with {}, {age}: {} matches in {} files ({})",
            scan.rules,
            scan.matches,
            scan.files,
            bytes(scan.bytes)
        );
        for part in &scan.unread {
            println!("unread      {}: {}", part.path, part.reason);
        }

        let unread_count = scan.unread_volumes + scan.unread_files;
        if let unnamed @ 1.. = unread_count.saturating_sub(scan.unread.len() as u64) {
            println!("unread      further files, folders or volumes: {unnamed}");
        }
    }
}

/// The result of a test restore of the point.
fn proven(proof: &api::TestRestoreResult) -> String {
    let took = output::millis(proof.ended_unix_ms.saturating_sub(proof.began_unix_ms));
    let (at, job) = (output::time(proof.ended_unix_ms), &proof.job_id);
    match (proof.result.as_str(), proof.checked == TestRestoreMode::Disks) {
        ("proven", true) => format!("{at}, disks and definition restored in {took} (job {job})"),
        ("proven", false) => format!("{at}, restored and booted in {took} (job {job})"),
        ("failed", _) => format!("NO: {at}, failed after {took} (job {job}): {}", proof.why),
        _ => format!("not yet: cancelled by {} (job {job})", proof.why),
    }
}
