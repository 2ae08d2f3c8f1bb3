//! `outrider storage fsck`: checks the files of a stopped storage node, without a fabric.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_format::fsck::{CheckResult, Verdict, check, repair, segments};
use outrider_process::io::fs::{DirLock, FsError};
use outrider_storage::segment::missing;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

#[derive(Debug, Args)]
pub(crate) struct Fsck {
    /// The `data_dir` of the storage node, which must not run
    dir: PathBuf,
    /// Truncate torn writes, and rewrite footers. Never touches an intact record
    #[arg(long)]
    repair: bool,
}

#[derive(Serialize)]
struct FsckOutput<'a> {
    segments: Vec<SegmentOutput<'a>>,
    records: u64,
    bytes: u64,
    damaged_segments: usize,
}

#[derive(Serialize)]
struct SegmentOutput<'a> {
    path: &'a Path,
    state: &'static str,
    records: u64,
    bytes: u64,
    problems: &'a [String],
    repaired: Option<&'a str>,
}

pub(crate) fn run(args: &Fsck, json: bool) -> CommandResult {
    let folder = args.dir.join("segments");
    if !folder.is_dir() {
        return Err(CommandError::new(format!(
            "{} is not the folder of a storage node",
            args.dir.display()
        ))
        .hint("Name the `data_dir` of its configuration."));
    }
    let _lock = DirLock::acquire(&args.dir).map_err(|error| match error {
        FsError::Locked { .. } => CommandError::refused(error.to_string()).hint(
            "Stop the storage node first; one that runs is checked by `outrider storage verify`.",
        ),
        error => CommandError::new(error.to_string()),
    })?;
    let listed = segments(&folder).map_err(|e| {
        CommandError::new(format!("{} cannot be read", folder.display())).because(e.to_string())
    })?;

    let missing = missing::find(&args.dir, &listed);
    for doubt in &missing.doubts {
        output::note(format_args!("a missing segment may go unnoticed, because {doubt}"));
    }

    let mut found = Vec::new();
    for path in missing.paths {
        let problems = vec!["the file is missing".to_owned()];
        let checked =
            CheckResult { path, verdict: Verdict::Unreadable, records: 0, bytes: 0, problems };
        if !json {
            print_segment(&checked, None);
        }
        found.push((checked, None));
    }
    for path in listed {
        let mut checked = check(&path)?;
        let done = if args.repair { repair(&path)? } else { None };
        if done.is_some() {
            checked = check(&path)?;
        }
        if !json && (checked.verdict != Verdict::Whole || done.is_some()) {
            print_segment(&checked, done.as_deref());
        }
        found.push((checked, done));
    }
    let damaged = found.iter().filter(|(c, _)| c.verdict >= Verdict::Damaged).count();
    let records: u64 = found.iter().map(|(checked, _)| checked.records).sum();
    let size: u64 = found.iter().map(|(checked, _)| checked.bytes).sum();
    if json {
        let segments = found.iter().map(|(c, done)| SegmentOutput {
            path: &c.path,
            state: state_name(c.verdict),
            records: c.records,
            bytes: c.bytes,
            problems: &c.problems,
            repaired: done.as_deref(),
        });
        output::result(
            damaged == 0,
            &FsckOutput {
                segments: segments.collect(),
                records,
                bytes: size,
                damaged_segments: damaged,
            },
        );
    } else {
        println!("{} segments, {} with {records} intact records", found.len(), bytes(size));
        if damaged > 0 {
            println!(
                "{damaged} of them are damaged: start the storage node, and `outrider storage verify` repairs them from the replicas on \
                 other nodes. What no replica has, it reports, and the next backup stores again. \
                 `outrider point copy --check` repairs a manual copy"
            );
        }
    }
    Ok(if damaged == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_segment(checked: &CheckResult, done: Option<&str>) {
    println!("{} {}", state_name(checked.verdict), checked.path.display());
    for problem in &checked.problems {
        println!("    {problem}");
    }
    if let Some(done) = done {
        println!("    repaired: {done}");
    }
}

fn state_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Whole => "whole",
        Verdict::Torn => "torn",
        Verdict::NoFooter => "without-footer",
        Verdict::Damaged => "damaged",
        Verdict::Unreadable => "unreadable",
    }
}
