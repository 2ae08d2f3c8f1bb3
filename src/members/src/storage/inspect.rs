//! `outrider storage inspect`: reads one segment file, without a fabric.

use std::path::Path;
use std::process::ExitCode;

use outrider_terminal::{CommandResult, output};
use serde::Serialize;

#[derive(Serialize)]
struct InspectOutput<'a> {
    path: &'a Path,
    file_bytes: u64,
    sealed: bool,
    watermark: Option<u64>,
    record_bytes: u64,
    named: u64,
    records_by_pg: Vec<(u32, u64)>,
    footer_problem: Option<&'a str>,
    damage: Vec<String>,
}

pub(super) fn run(segment: &Path, json: bool) -> CommandResult {
    let found = outrider_format::inspect::inspect(segment)?;
    let sound = found.is_sound();
    if json {
        output::result(
            sound,
            &InspectOutput {
                path: &found.path,
                file_bytes: found.file_len,
                sealed: found.sealed,
                watermark: found.watermark,
                record_bytes: found.record_bytes,
                named: found.named,
                records_by_pg: found
                    .by_pg
                    .iter()
                    .map(|(pg, records)| (pg.0.into(), *records))
                    .collect(),
                footer_problem: found.footer_problem.as_deref(),
                damage: found.scan.damage.iter().map(|d| format!("{d:?}")).collect(),
            },
        );
    } else {
        output::block(&found);
    }
    Ok(if sound { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
