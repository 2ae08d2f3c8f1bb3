//! `outrider storage fsck`: checks the files of a stopped storage node, without a fabric.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use outrider_format::fsck::{CheckResult, Verdict, check, repair, segments};
use outrider_process::io::fs::{DirLock, FsError};
use serde_json::json;

use crate::cli::Done;
use crate::output::{self, bytes};
use crate::report::Failure;

#[derive(Debug, Args)]
pub(crate) struct Fsck {
    /// The `data_dir` of the storage node, which must not run
    dir: PathBuf,
    /// Cut off torn bytes, and write footers anew. Never touches a whole record
    #[arg(long)]
    repair: bool,
}

pub(crate) fn run(args: &Fsck, json: bool) -> Done {
    let folder = args.dir.join("segments");
    if !folder.is_dir() {
        return Err(Failure::new(format!(
            "{} is not the folder of a storage node",
            args.dir.display()
        ))
        .hint("Name the `data_dir` of its configuration."));
    }
    let _lock = DirLock::acquire(&args.dir).map_err(|error| match error {
        FsError::Locked { .. } => Failure::refused(error.to_string()).hint(
            "Stop the storage node first; one that runs is checked by `outrider storage verify`.",
        ),
        error => Failure::new(error.to_string()),
    })?;
    let listed = segments(&folder).map_err(|e| {
        Failure::new(format!("{} cannot be read", folder.display())).because(e.to_string())
    })?;
    let mut found = Vec::new();
    for path in listed {
        let mut checked = check(&path)?;
        let done = if args.repair { repair(&path)? } else { None };
        if done.is_some() {
            checked = check(&path)?;
        }
        if !json && (checked.verdict != Verdict::Whole || done.is_some()) {
            tell(&checked, done.as_deref());
        }
        found.push((checked, done));
    }
    let damaged = found.iter().filter(|(c, _)| c.verdict >= Verdict::Damaged).count();
    let records: u64 = found.iter().map(|(checked, _)| checked.records).sum();
    let size: u64 = found.iter().map(|(checked, _)| checked.bytes).sum();
    if json {
        let list: Vec<_> = found
            .iter()
            .map(|(c, done)| {
                json!({
                    "path": c.path, "state": word(c.verdict), "records": c.records, "bytes": c.bytes,
                    "problems": c.problems, "repaired": done,
                })
            })
            .collect();
        output::json(&json!({
            "ok": damaged == 0, "segments": list, "records": records, "bytes": size, "damaged_segments": damaged,
        }));
    } else {
        println!("{} segments, {} with {records} whole records", found.len(), bytes(size));
        if damaged > 0 {
            println!(
                "{damaged} of them are damaged: start the storage node, and `outrider storage verify` replaces what is bad by the copies of \
                 other nodes"
            );
        }
    }
    Ok(if damaged == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn tell(checked: &CheckResult, done: Option<&str>) {
    println!("{} {}", word(checked.verdict), checked.path.display());
    for problem in &checked.problems {
        println!("    {problem}");
    }
    if let Some(done) = done {
        println!("    repaired: {done}");
    }
}

fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Whole => "whole",
        Verdict::Torn => "torn",
        Verdict::NoFooter => "without-footer",
        Verdict::Damaged => "damaged",
        Verdict::Unreadable => "unreadable",
    }
}
