//! Reads the input as each thing that frames carry: a record, a receipt, a ticket, the clear part of
//! a record, and the sealed part of a manifest or a journal entry.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use outrider_fuzz::{golden, reseal_record, sealer, write_seeds};
use outrider_proto::journal::{JournalClear, JournalEntry};
use outrider_proto::manifest::Manifest;
use outrider_proto::receipt::Receipt;
use outrider_proto::record::{Kind, Record};
use outrider_proto::removal::Removal;
use outrider_proto::root::Root;
use outrider_proto::{ticket, tree};

static JOURNAL: LazyLock<Record> = LazyLock::new(|| {
    let records = golden("records").into_iter().filter_map(|r| Record::decode(r.into()).ok());
    records.into_iter().find(|record| record.header().kind == Kind::Journal).expect("a sample")
});

fuzz_target!(init: write_seeds("records", golden("")), |input: &[u8]| {
    let sealer = sealer();
    let mut bytes = input.to_vec();
    reseal_record(&mut bytes);
    if let Ok(record) = Record::decode(bytes.into()) {
        tree::children(&record).ok();
        sealer.open(&record).ok();
    }
    Receipt::decode(input).ok();
    let _job = ticket::job_of(input);
    Root::decode(input).ok();
    Removal::decode(input).ok();
    JournalClear::decode(input).ok();
    let seal = |kind, clear| sealer.seal(kind, sealer.id_of(kind, clear, input), clear, input);
    if let Ok(record) = seal(Kind::Page, &[]) {
        Manifest::open(&sealer, &record).ok();
    }
    if let Ok(record) = seal(Kind::Journal, JOURNAL.clear()) {
        JournalEntry::open(&sealer, &record).ok();
    }
});
