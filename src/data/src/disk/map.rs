//! `outrider disk map`: shows where each stored range is. The output is streamed, because a map may
//! have millions of lines.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

use outrider_disk::{DiskError, Origin};
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::file::DiskFile;

pub(super) fn run(file: &Path, json: bool) -> CommandResult {
    let opened = DiskFile::open(file)?;
    opened.print_notes();
    let mut out = BufWriter::new(io::stdout().lock());
    let printed = if json { print_json(&opened, &mut out) } else { print(&opened, &mut out) };
    match printed.and_then(|()| Ok(out.flush()?)) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        // The reader has closed the pipe.
        Err(MapError::Output(e)) if e.kind() == io::ErrorKind::BrokenPipe => Ok(ExitCode::SUCCESS),
        Err(MapError::Output(e)) => {
            Err(CommandError::from(e).during("the map could not be printed"))
        }
        Err(MapError::Disk(e)) => Err(e.into()),
    }
}

/// Reasons for ending the output early.
enum MapError {
    Output(io::Error),
    Disk(DiskError),
}

impl From<io::Error> for MapError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

fn print(opened: &DiskFile, out: &mut impl Write) -> Result<(), MapError> {
    let files = files(opened);
    for (layer, file) in files.iter().enumerate() {
        writeln!(out, "layer {layer:<4} {}", outrider_terminal::output::plain(file))?;
    }
    writeln!(out, "{:>18} {:>18} {:>6} {:>18}", "START", "LENGTH", "LAYER", "IN FILE AT")?;
    for_origins(opened, &mut |at| {
        Ok(writeln!(
            out,
            "{:>18} {:>18} {:>6} {:>18}",
            at.offset, at.len, at.layer, at.file_offset
        )?)
    })
}

#[derive(Serialize)]
struct MapHeader {
    ok: bool,
    size_bytes: u64,
    layers: Vec<String>,
}

#[derive(Serialize)]
struct MapRange {
    start: u64,
    length: u64,
    layer: usize,
    file_offset: u64,
}

fn print_json(opened: &DiskFile, out: &mut impl Write) -> Result<(), MapError> {
    let info = opened.disk().info();
    let head = MapHeader { ok: true, size_bytes: info.size, layers: files(opened) };
    let head = serde_json::to_string(&head).map_err(io::Error::from)?;
    // The object is on one line, whatever its length.
    write!(out, "{},\"ranges\":[", head.trim_end_matches('}'))?;
    let mut first = true;
    for_origins(opened, &mut |at| {
        if !std::mem::take(&mut first) {
            write!(out, ",")?;
        }
        let range = MapRange {
            start: at.offset,
            length: at.len,
            layer: at.layer,
            file_offset: at.file_offset,
        };
        Ok(serde_json::to_writer(&mut *out, &range).map_err(io::Error::from)?)
    })?;
    Ok(writeln!(out, "]}}")?)
}

fn files(opened: &DiskFile) -> Vec<String> {
    let files = opened.chain().map(outrider_disk::DiskChain::files).unwrap_or_default();
    files.iter().map(|file| file.display().to_string()).collect()
}

fn for_origins(
    opened: &DiskFile,
    found: &mut dyn FnMut(Origin) -> Result<(), MapError>,
) -> Result<(), MapError> {
    let Some(chain) = opened.chain() else {
        for range in &opened.disk().allocated().map_err(MapError::Disk)? {
            let (offset, len) = (range.start, range.len);
            found(Origin { offset, len, layer: 0, file_offset: offset })?;
        }
        return Ok(());
    };
    let mut stopped = None;
    let listed = chain.origins(&mut |at| {
        found(at).map_err(|stop| {
            stopped = Some(stop);
            // A placeholder that the caller never sees: `stopped` holds the real reason.
            DiskError::Stopped { path: "map".into() }
        })
    });
    match stopped {
        Some(stop) => Err(stop),
        None => listed.map_err(MapError::Disk),
    }
}
