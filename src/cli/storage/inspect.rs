//! `outrider storage inspect`

use std::path::Path;
use std::process::ExitCode;

use serde_json::json;

use crate::cli::Done;
use crate::output;

pub(super) fn run(segment: &Path, json: bool) -> Done {
    let found = outrider_format::inspect::inspect(segment)?;
    let sound = found.is_sound();
    if json {
        let damage: Vec<_> = found.scan.damage.iter().map(|d| format!("{d:?}")).collect();
        output::json(&json!({
            "ok": sound, "path": found.path, "file_bytes": found.file_len, "sealed": found.sealed,
            "watermark": found.watermark, "record_bytes": found.record_bytes, "named": found.named,
            "records_by_pg": found.by_pg.iter().map(|(pg, n)| json!([pg.0, n])).collect::<Vec<_>>(),
            "footer_problem": found.footer_problem, "damage": damage,
        }));
    } else {
        println!("{found}");
    }
    Ok(if sound { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
