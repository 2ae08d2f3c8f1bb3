//! Checks and repairs a segment file. A repair must not lose an intact record. The first byte says
//! whether the segment is sealed and whether its checksums are corrected; the next two are its
//! watermark.
#![no_main]

use libfuzzer_sys::fuzz_target;
use outrider_format::entry::{NAME_LEN, PREFIX_LEN};
use outrider_format::footer::{Footer, TRAILER_LEN};
use outrider_format::segment::{self, HEADER_LEN, SegmentHeader};
use outrider_format::watermark::{self, Watermarks};
use outrider_format::{fsck, scan};
use outrider_fuzz::{put_crc, repository, reseal_record, scratch, write_seeds};
use outrider_proto::record;

fuzz_target!(init: write_seeds("segments", seeds()), |input: &[u8]| {
    Watermarks::decode(input);
    let Some((&[flags, low, high], bytes)) = input.split_first_chunk() else { return };
    let mut bytes = bytes.to_vec();
    if flags & 2 != 0 {
        reseal(&mut bytes);
    }
    let Ok(header) = SegmentHeader::decode(&bytes) else { return };
    let folder = scratch();
    let lengths = [(header.number, u16::from_le_bytes([low, high]).into())].into();
    let marks = Watermarks { generation: 0, lengths }.encode_slot();
    std::fs::write(folder.path().join(watermark::FILE_NAME), marks).expect("written");
    let path = segment::path(folder.path(), header.number, flags & 1 != 0);
    std::fs::write(&path, &bytes).expect("written");
    let file = std::fs::File::open(&path).expect("opened");
    for line in Footer::read(&file, bytes.len() as u64).map_or(Vec::new(), |footer| footer.lines) {
        scan::read_head(&file, line.offset, line.len).ok();
        scan::read_entry(&file, line.offset, line.len).ok();
    }
    let before = fsck::check(&path).expect("the file can be read");
    fsck::repair(&path).expect("the file can be written");
    let after = fsck::check(&path).expect("the file can be read");
    assert!(after.records >= before.records, "{before:?} became {after:?}");
});

fn seeds() -> Vec<Vec<u8>> {
    let text = std::fs::read_to_string(repository("storage/format/tests/golden/segment-v1.hex"));
    let segment = hex::decode(text.expect("a sample").replace('\n', "")).expect("hexadecimal");
    let mut seeds: Vec<_> = (0..4).map(|flags| [&[flags, 0, 1], &segment[..]].concat()).collect();
    seeds.push(Watermarks::default().encode_slot());
    seeds
}

fn reseal(bytes: &mut [u8]) {
    put_crc(bytes, HEADER_LEN as usize - 4);
    for at in (HEADER_LEN as usize..bytes.len()).step_by(8) {
        let entry = &mut bytes[at..];
        let name_len = entry.get(42).map_or(0, |flags| usize::from(flags & 1) * NAME_LEN);
        let end = PREFIX_LEN + name_len + record::HEADER_LEN;
        if entry.starts_with(b"OSR1") && entry.len() >= end {
            reseal_record(&mut entry[PREFIX_LEN + name_len..]);
            let sum = crc32c::crc32c_append(crc32c::crc32c(&entry[..44]), &entry[PREFIX_LEN..end]);
            entry[44..PREFIX_LEN].copy_from_slice(&sum.to_le_bytes());
        }
    }
    if let Some((body, trailer)) = bytes.split_last_chunk_mut::<TRAILER_LEN>() {
        let records_end = u64::from_le_bytes(trailer[8..16].try_into().expect("8 bytes"));
        if let Some(lines) = body.get(records_end as usize..).filter(|_| trailer.ends_with(b"OEND"))
        {
            trailer[16..48].copy_from_slice(blake3::hash(lines).as_bytes());
            put_crc(trailer, 56);
        }
    }
}
