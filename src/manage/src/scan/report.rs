//! Prints scans.

use outrider_api as api;
use outrider_terminal::output::{self, bytes};

use crate::findings::print_findings;

pub(super) fn print_start(report: &api::ScanReport) {
    let id = &report.job.job_id;
    let summary = report.job.scan.clone().unwrap_or_default();

    print_skipped(report);
    println!("scan {id}: {} of {}", points(summary.counts.points), subject(&report.job));
    eprintln!("started; `outrider scan show {id}` shows its progress and what it finds");
}

pub(super) fn print_list(page: &api::JobPage) {
    let rows = page.jobs.iter().map(|job| {
        let api::ScanSummary { rules, counts, .. } = job.scan.clone().unwrap_or_default();
        [
            job.job_id.clone(),
            subject(job),
            job.state.clone(),
            format!("{} of {}", counts.done_points, counts.points),
            counts.infected_points.to_string(),
            (counts.unread_points + counts.partly_read_points).to_string(),
            output::time(job.created_unix_ms),
            rules,
        ]
    });
    let headers = ["scan", "of", "state", "points", "infected", "unread", "created", "rules"];
    output::right(output::table(headers, rows.collect()), &[3, 4, 5]).print();

    if page.has_more {
        eprintln!("these are the newest {} scans; a higher --limit lists more", page.jobs.len());
    }
}

pub(super) fn print(report: &api::ScanReport) {
    let job = &report.job;
    let api::ScanSummary { rules, counts, .. } = job.scan.clone().unwrap_or_default();
    output::fields([
        ("scan", job.job_id.clone()),
        ("of", subject(job)),
        ("rules", rules),
        ("state", job.state.clone()),
        ("reason", job.reason.clone()),
        ("points", progress(&counts)),
        ("scanned", format!("{} files, {}", counts.scanned_files, bytes(counts.scanned_bytes))),
    ]);

    if !report.findings.is_empty() {
        println!();
        print_findings(&report.findings);
    }
    if report.finding_count > report.findings.len() {
        let more = report.finding_count - report.findings.len();
        println!("and {more} more; `outrider scan findings` lists them");
    }
    print_unread(report);

    println!();
    print_skipped(report);
    for vm in &report.vms {
        print_last_clean(vm);
    }
    println!("{}", verdict(report));
}

fn print_unread(report: &api::ScanReport) {
    if report.unread.is_empty() {
        return;
    }

    println!("\nnot read:");
    for gap in &report.unread {
        let place = if gap.is_whole_point { "all files" } else { &gap.path };
        let further = match gap.point_count {
            0 | 1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        println!("  {}: {place} in point {}{further}: {}", gap.vm_name, gap.point_id, gap.reason);
    }
    if report.unread_count > report.unread.len() {
        println!("  and {} more", report.unread_count - report.unread.len());
    }
}

fn print_skipped(report: &api::ScanReport) {
    for skipped in &report.skipped {
        println!("{} is not scanned: {}", skipped.name, skipped.reason);
    }
}

fn print_last_clean(vm: &api::ScannedVm) {
    let name = &vm.vm_name;

    if let Some(point) = &vm.last_clean {
        let taken = output::time(point.taken_unix_ms);
        println!("{name}: the last clean point is {}, taken {taken}", point.point_id);
    } else {
        println!("{name}: {}", vm.last_clean_unknown);
    }
    for note in &vm.last_clean_notes {
        println!("  {note}");
    }
}

fn verdict(report: &api::ScanReport) -> String {
    let counts = report.job.scan.as_ref().map(|summary| summary.counts).unwrap_or_default();

    let mut found = match report.finding_count {
        0 => "nothing found".to_owned(),
        1 => "1 finding".to_owned(),
        count => format!("{count} findings"),
    };
    if report.dismissed_count > 0 {
        found = format!("{found}, apart from {} dismissed", report.dismissed_count);
    }

    let gaps = counts.unread_points + counts.partly_read_points + report.skipped.len() as u64;
    if !report.job.has_ended() {
        format!("{found} so far; the scan continues")
    } else if gaps > 0 || counts.done_points < counts.points {
        format!("{found}, and NOT everything was read")
    } else {
        format!("{found}; all files of {} were read", points(counts.points))
    }
}

fn progress(counts: &api::ScanCounts) -> String {
    let mut parts = vec![format!("{} of {} done", counts.done_points, counts.points)];

    for (count, what) in [
        (counts.reused_points, "known from an earlier scan"),
        (counts.partly_read_points, "read in part"),
        (counts.unread_points, "not read"),
    ] {
        if count > 0 {
            parts.push(format!("{count} {what}"));
        }
    }
    parts.join(", ")
}

fn subject(job: &api::Job) -> String {
    if job.vm.is_empty() { format!("group {}", job.target_name) } else { job.vm_name.clone() }
}

fn points(count: u64) -> String {
    format!("{count} recovery point{}", if count == 1 { "" } else { "s" })
}
