//! `outrider disk info`: shows the properties of a disk and its chain.

use std::path::Path;
use std::process::ExitCode;

use outrider_disk::{DiskFormat, Layer, Presence, ReadLayer};
use outrider_terminal::CommandResult;
use outrider_terminal::output::{self, bytes};
use serde::Serialize;

use super::file::DiskFile;

#[derive(Serialize)]
struct DiskOutput<'a> {
    format: String,
    size_bytes: u64,
    block_size: u32,
    kind: String,
    logical_sector: u32,
    physical_sector: u32,
    disk_id: String,
    allocated_bytes: u64,
    files: Vec<&'a Path>,
    layers: &'a [LayerOutput<'a>],
    log_replayed: bool,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct LayerOutput<'a> {
    file: &'a Path,
    kind: String,
    size_bytes: u64,
    block_size: u32,
    stored_bytes: u64,
    dirty: bool,
}

pub(super) fn run(file: &Path, json: bool) -> CommandResult {
    let opened = DiskFile::open(file)?;
    let info = opened.disk().info();
    let allocated = allocated(&opened)?;
    let (mut layers, mut notes, mut dirty) = (Vec::<LayerOutput<'_>>::new(), Vec::new(), false);
    if let Some(chain) = opened.chain() {
        chain.layers().try_for_each(ReadLayer::check)?;
        layers = chain.layers().map(of_layer).collect::<Result<_, _>>()?;
        (notes, dirty) = (chain.notes(), chain.is_dirty());
    }
    let format = info.format.to_string().to_lowercase();
    if json {
        output::result(
            true,
            &DiskOutput {
                format,
                size_bytes: info.size,
                block_size: info.block_size,
                kind: info.kind.to_string(),
                logical_sector: info.logical_sector,
                physical_sector: info.physical_sector,
                disk_id: info.disk_id.to_string(),
                allocated_bytes: allocated,
                files: layers.iter().map(|layer| layer.file).collect(),
                layers: &layers,
                log_replayed: dirty,
                notes,
            },
        );
        return Ok(ExitCode::SUCCESS);
    }
    println!("format      {format}, {}", info.kind);
    println!("size        {} ({} bytes)", bytes(info.size), info.size);
    println!("allocated   {}", bytes(allocated));
    if info.format != DiskFormat::Raw {
        println!("block       {}", bytes(info.block_size.into()));
        println!("sectors     {} logical, {} physical", info.logical_sector, info.physical_sector);
        println!("disk id     {}", info.disk_id);
    }
    for (depth, layer) in layers.iter().enumerate() {
        let label = if depth == 0 { "file" } else { "  parent" };
        let (name, stored) = (layer.file.display(), bytes(layer.stored_bytes));
        println!("{label:<12}{name} ({}, {stored} stored)", layer.kind);
    }
    for note in notes {
        println!("note        {note}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Bytes that the disk stores. They are counted, because maps of fragmented disks are rounded.
fn allocated(opened: &DiskFile) -> Result<u64, outrider_disk::DiskError> {
    let Some(chain) = opened.chain() else { return Ok(opened.disk().allocated()?.total_len()) };
    let mut bytes = 0;
    chain.origins(&mut |range| {
        bytes += range.len;
        Ok(())
    })?;
    Ok(bytes)
}

fn of_layer(layer: &Layer) -> Result<LayerOutput<'_>, outrider_disk::DiskError> {
    let info = layer.info();
    let mut stored = 0;
    layer.runs(0, info.size, &mut |run| {
        if matches!(run.presence, Presence::Here { .. }) {
            stored += run.len;
        }
        Ok(())
    })?;
    Ok(LayerOutput {
        file: layer.path(),
        kind: info.kind.to_string(),
        size_bytes: info.size,
        block_size: info.block_size,
        stored_bytes: stored,
        dirty: layer.is_dirty(),
    })
}
