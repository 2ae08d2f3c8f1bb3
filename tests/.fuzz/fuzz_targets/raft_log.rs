//! Reads a coordinator's log, and applies its entries. The first line of the input is the mark, and
//! each further line a record. An empty line begins the next file; a line that starts with `!` gets
//! no frame.
#![no_main]

use libfuzzer_sys::fuzz_target;
use outrider_fuzz::{repository, scratch, write_seeds};
use outrider_raft::RaftStore;

const MARK: &str = r#"{"generation":2,"first":1,"file":1,"len":0,"heard":{}}"#;
const BEGIN: &str = r#"{"Begin":{"format":2,"before":0,"heard":{}}}"#;

fuzz_target!(init: write_seeds("raft_log", seeds()), |input: &[u8]| {
    let mut lines = input.split(|byte| *byte == b'\n');
    let mark = frame(0, 0, lines.next().unwrap_or_default());
    let mut files = vec![Vec::new()];
    for line in lines {
        let (number, file) = (files.len(), files.last_mut().expect("there is one"));
        match line {
            [] if number < 8 => files.push(Vec::new()),
            [b'!', bytes @ ..] => file.extend(bytes),
            record => file.extend(frame(number, file.len(), record)),
        }
    }
    let folder = scratch();
    let log = folder.path().join("raft");
    std::fs::create_dir(&log).and_then(|()| std::fs::write(log.join("mark"), mark)).expect("written");
    for (number, bytes) in (1..).zip(files) {
        std::fs::write(log.join(format!("log-{number:012}")), bytes).expect("written");
    }
    let found = RaftStore::look(folder.path());
    let is_sample = input == format!("{MARK}\n{BEGIN}").as_bytes();
    assert!(!is_sample || found.is_ok_and(|state| state.damage.is_none()), "the format has changed");
});

/// An empty log, and one with each record of the golden files. Their entries all have one index.
fn seeds() -> Vec<Vec<u8>> {
    let read = |release| {
        let path = repository(&format!("tests/golden/{release}/log.jsonl"));
        std::fs::read_to_string(path).expect("samples")
    };
    let samples = ["0.1.0", "0.2.0"].map(read).concat();
    let samples = samples.replace(r#""log_id":{"index":4294967296"#, r#""log_id":{"index":0"#);
    let logs = samples.lines().map(|record| format!("{MARK}\n{BEGIN}\n{record}"));
    logs.chain([format!("{MARK}\n{BEGIN}")]).map(String::into_bytes).collect()
}

fn frame(file: usize, offset: usize, payload: &[u8]) -> Vec<u8> {
    let place = [file as u64, offset as u64].map(u64::to_le_bytes).concat();
    let sum = blake3::hash(&[&place, payload].concat());
    [b"ORF1", &(payload.len() as u32).to_le_bytes()[..], &sum.as_bytes()[..16], payload].concat()
}
