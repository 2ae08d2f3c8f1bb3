//! At most how much space `qemu-nbd` takes when it writes into an existing image. Blocks.

use std::io;

use outrider_disk::growth::{FileWrites, touched_blocks};
use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::FileGrowth;

use super::description::ImageDescription;
use super::qcow2_tables::Qcow2Tables;
use super::source::ImageSource;

const MIB: u64 = 1 << 20;
/// The size of an entry in the tables of qcow2 and QED.
const ENTRY_BYTES: u64 = 8;
/// The largest entry in the directory of a qcow2 image's bitmaps.
const BITMAP_ENTRY_BYTES: u64 = 24 + 1024;
/// The largest table of a QED image.
const MAX_QED_TABLE_CLUSTERS: u64 = 16;

pub(super) fn growth(
    image: &ImageSource,
    data: &RangeSet,
    zeros: &RangeSet,
) -> Result<FileGrowth, DiskError> {
    let failed = |source| DiskError::Io { path: image.path.clone(), op: "inspect", source };
    let description = image.describe().and_then(|answer| answer.map_err(io::Error::other));
    let description = description.map_err(failed)?;
    let details = &description.format_specific.data;

    let mut written = data.union(zeros);
    written.clamp(description.virtual_size);
    let writes = match image.format.as_str() {
        // Zeros are allocated, too, so that a preallocated image stays so.
        "raw" | "luks" => linear_writes(&written, details.payload_offset),
        "qcow2" => qcow2_writes(image, &description, &written, data).map_err(failed)?,
        format => writes_of_other_format(format, &description, &written),
    };
    let bytes = writes.growth(&image.path)?;

    // The tables are small, so they are charged to the volume of the data.
    if let Some(data_file) = details.data_file.as_deref().filter(|path| path.is_file()) {
        let clusters = written.align_out(description.cluster_size.unwrap_or(MIB), u64::MAX);
        return FileGrowth::of(data_file, bytes + linear_writes(&clusters, 0).growth(data_file)?);
    }
    FileGrowth::of(&image.path, bytes)
}

fn linear_writes(written: &RangeSet, first_offset: u64) -> FileWrites {
    let mut writes = FileWrites::default();
    for range in written {
        writes.overwrite(first_offset + range.start, range.len);
    }
    writes
}

/// Whatever is not `data` in `written` is zeroed.
fn qcow2_writes(
    image: &ImageSource,
    description: &ImageDescription,
    written: &RangeSet,
    data: &RangeSet,
) -> io::Result<FileWrites> {
    let details = &description.format_specific.data;
    let mut tables = Qcow2Tables::open(&image.path, details.extended_l2)?;
    let cluster_bytes = tables.cluster_bytes;

    let mut writes = FileWrites::default();
    writes.overwrite(0, cluster_bytes);
    for table in touched_blocks(written, tables.guest_bytes_per_table()) {
        writes.overwrite(tables.l1_entry_offset(table), ENTRY_BYTES);
        place_cluster(&mut writes, tables.own_table(table)?, cluster_bytes);
    }

    // A cluster that is zeroed as a whole only gets a flag in its table.
    let mut stored = written.align_out(cluster_bytes, u64::MAX);
    if tables.has_zero_flag {
        stored = stored.subtract(&written.subtract(data));
    }
    if details.data_file.is_none() {
        for cluster in touched_blocks(&stored, cluster_bytes) {
            place_cluster(&mut writes, tables.own_cluster(cluster)?, cluster_bytes);
        }
    }

    writes.append(bitmap_bytes(description, cluster_bytes));
    let new_bytes = writes.appended_bytes();
    writes.append(refcount_bytes(description, &tables, new_bytes));
    Ok(writes)
}

fn place_cluster(writes: &mut FileWrites, own_offset: Option<u64>, cluster_bytes: u64) {
    match own_offset {
        Some(offset) => writes.overwrite(offset, cluster_bytes),
        None => writes.append(cluster_bytes),
    }
}

/// When QEMU closes an image, it stores every dirty bitmap anew before it frees the old one.
fn bitmap_bytes(description: &ImageDescription, cluster_bytes: u64) -> u64 {
    let bitmaps = &description.format_specific.data.bitmaps;

    // The directory is rewritten at the start, too.
    let mut clusters = 2 * (bitmaps.len() as u64 * BITMAP_ENTRY_BYTES).div_ceil(cluster_bytes);
    for bitmap in bitmaps {
        let bits = description.virtual_size.div_ceil(bitmap.granularity.max(1));
        let data_clusters = bits.div_ceil(8 * cluster_bytes);
        clusters += data_clusters + (data_clusters * ENTRY_BYTES).div_ceil(cluster_bytes);
    }
    clusters * cluster_bytes
}

/// The refcount blocks of new clusters, and a larger table of them. Stale refcounts are rebuilt for
/// the whole file.
fn refcount_bytes(description: &ImageDescription, tables: &Qcow2Tables, new_bytes: u64) -> u64 {
    let cluster_bytes = tables.cluster_bytes;
    let total_bytes = tables.file_bytes + new_bytes;
    let counted_bytes = if description.dirty_flag { total_bytes } else { new_bytes };
    if counted_bytes == 0 {
        return 0;
    }

    // A block counts itself, too.
    let refcount_bits = description.format_specific.data.refcount_bits.clamp(1, 64);
    let bytes_per_block = (cluster_bytes * 8 / refcount_bits - 1) * cluster_bytes;
    let table_bytes = (total_bytes.div_ceil(bytes_per_block) + 1) * ENTRY_BYTES;

    // The table grows by half each time, so all of its versions take less than five times its size.
    let new_table_bytes = 5 * table_bytes.next_multiple_of(cluster_bytes);
    let has_room = table_bytes <= tables.refcount_table_bytes && !description.dirty_flag;
    let new_table_bytes = if has_room { 0 } else { new_table_bytes };

    let blocks = (counted_bytes + new_table_bytes).div_ceil(bytes_per_block) + 1;
    blocks * cluster_bytes + new_table_bytes
}

/// Assumes that the image has none of the blocks, and none of their tables.
fn writes_of_other_format(
    format: &str,
    description: &ImageDescription,
    written: &RangeSet,
) -> FileWrites {
    let block_bytes = description.cluster_size.filter(|size| *size > 0).unwrap_or(MIB);
    let block_count = touched_blocks(written, block_bytes).count() as u64;
    let table_bytes = if format == "qed" { MAX_QED_TABLE_CLUSTERS * block_bytes } else { 2 * MIB };
    let guest_bytes_per_table = block_bytes.saturating_mul(block_bytes.div_ceil(ENTRY_BYTES));
    let table_count = touched_blocks(written, guest_bytes_per_table.min(1 << 50)).count() as u64;

    // Each block may have a bitmap or a marker, and table entries in two sparse places.
    let mut writes = FileWrites::default();
    writes.append(block_count * (block_bytes + block_bytes / 1024 + 8192));
    writes.append(table_count * table_bytes);
    writes
}
