use super::*;

const START: u64 = 1 << 24;
const HEAP: u8 = 10;

/// A segment of one page.
struct Segment {
    bytes: Vec<u8>,
    last_record: u64,
}

impl Segment {
    fn new(magic: u16) -> Self {
        let mut bytes = vec![0; 40];
        bytes[..2].copy_from_slice(&magic.to_ne_bytes());
        bytes[2..4].copy_from_slice(&LONG_HEADER.to_ne_bytes());
        bytes[4..8].copy_from_slice(&1u32.to_ne_bytes());
        bytes[8..16].copy_from_slice(&START.to_ne_bytes());
        for at in [32, 36] {
            bytes[at..at + 4].copy_from_slice(&(HEAD_BYTES as u32).to_ne_bytes());
        }
        Self { bytes, last_record: 0 }
    }

    /// Returns the LSN of the record.
    fn add(&mut self, manager: u8, kind: u8, value: u64) -> u64 {
        let mut record = [0; 40];
        record[..4].copy_from_slice(&34u32.to_ne_bytes());
        record[8..16].copy_from_slice(&self.last_record.to_ne_bytes());
        record[16..18].copy_from_slice(&[kind << 4, manager]);
        record[24..26].copy_from_slice(&[255, 8]);
        record[26..34].copy_from_slice(&value.to_ne_bytes());
        let checksum = crc32c::crc32c(&[&record[24..34], &record[..20]].concat());
        record[20..24].copy_from_slice(&checksum.to_ne_bytes());

        self.last_record = START + self.bytes.len() as u64;
        self.bytes.extend(record);
        self.last_record
    }

    fn commit(&mut self, at_us: u64) -> u64 {
        self.add(TRANSACTION, 0, at_us)
    }

    fn scan(&self, target_us: u64, consistency: ConsistencyPoint) -> WalScanner {
        let mut page = self.bytes.clone();
        page.resize(HEAD_BYTES, 0);

        let target_us = EPOCH_US + target_us;
        let mut scanner = WalScanner { target_us, consistency, ..WalScanner::default() };
        scanner.feed(&page);
        scanner
    }
}

#[test]
fn a_recovery_stops_behind_the_last_commit_or_at_a_later_consistency_point() {
    let mut segment = Segment::new(0xD110);
    segment.commit(10);
    let behind_commit = segment.add(XLOG, 5, 1);
    let end_of_backup = segment.add(XLOG, 5, 2);
    let behind_backup = segment.add(HEAP, 0, 0);
    segment.commit(30);
    let last = segment.add(HEAP, 0, 0);

    for (consistency, stop) in [
        (ConsistencyPoint::Reached, behind_commit),
        (ConsistencyPoint::At(START), behind_commit),
        (ConsistencyPoint::At(end_of_backup), end_of_backup),
        (ConsistencyPoint::EndOfBackup(2), behind_backup),
    ] {
        let scanner = segment.scan(20, consistency);
        assert_eq!((scanner.behind_target, scanner.is_base_too_new), (stop, false));
    }
    assert!(segment.scan(20, ConsistencyPoint::At(last)).is_base_too_new);
}

#[test]
fn no_record_of_an_unknown_version_is_read() {
    for (magic, is_known) in [(0xD106, true), (0xD118, true), (0xD119, false), (0xD098, false)] {
        let mut segment = Segment::new(magic);
        segment.commit(10);

        let mut scanner = segment.scan(20, ConsistencyPoint::Reached);
        let run = scanner.end_segment(1);
        assert_eq!((scanner.is_unknown_format, run.commits.is_some()), (!is_known, is_known));
        assert_eq!(run.start.lsn, START);
    }
}

#[test]
fn any_changed_byte_of_a_record_is_damage() {
    let mut segment = Segment::new(0xD110);
    segment.commit(10);
    segment.add(XLOG, 4, 0);
    assert!(!segment.scan(0, ConsistencyPoint::Reached).is_damaged());

    // A length that leads beyond this page is compared with the header of the next one.
    for offset in (40..74).filter(|offset| !matches!(offset, 42 | 43)) {
        segment.bytes[offset] ^= 1;
        assert!(segment.scan(0, ConsistencyPoint::Reached).is_damaged(), "{offset}");
        segment.bytes[offset] ^= 1;
    }
}

#[test]
fn the_end_of_a_switch_record_and_an_unknown_version_are_not_damage() {
    for (magic, continued_bytes, is_damaged) in
        [(0xD110, 8u32, false), (0xD110, 16, false), (0xD110, 24, true), (0xD119, 24, false)]
    {
        let mut segment = Segment::new(magic);
        segment.bytes[2..4].copy_from_slice(&(LONG_HEADER | CONTINUES_RECORD).to_ne_bytes());
        segment.bytes[16..20].copy_from_slice(&continued_bytes.to_ne_bytes());
        assert_eq!(segment.scan(0, ConsistencyPoint::Reached).is_damaged(), is_damaged);
    }
}

#[test]
fn an_invalid_record_ends_the_log_and_is_corruption_only_if_another_follows() {
    for is_followed in [false, true] {
        let mut segment = Segment::new(0xD110);
        segment.commit(10);
        let invalid_record = segment.commit(20);
        segment.bytes[(invalid_record - START) as usize + 30] ^= 1;
        if is_followed {
            segment.commit(30);
        }

        let scanner = segment.scan(0, ConsistencyPoint::Reached);
        assert_eq!((scanner.last_commit_us, scanner.is_corrupt), (EPOCH_US + 10, is_followed));
    }
}
