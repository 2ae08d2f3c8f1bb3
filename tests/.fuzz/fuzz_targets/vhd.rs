//! Opens one VHD file, checks its tables, lists its map and reads parts of it.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use outrider_disk::DiskFormat;
use outrider_disk::inspect::{SparseFile, inspect_chain, inspect_file, reseal};

fuzz_target!(|input: &[u8]| {
    let mut file = SparseFile::decode(input);
    reseal(&mut file, DiskFormat::Vhd);
    let file = Arc::new(file);
    inspect_file(file.clone(), DiskFormat::Vhd).ok();
    inspect_chain(&[file], DiskFormat::Vhd).ok();
});
