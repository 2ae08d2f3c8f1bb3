use super::*;

const SEGMENT: u64 = 16 << 20;
const BASE: WalPosition = WalPosition { timeline: 1, lsn: 0xFE00_0028 };
/// What PostgreSQL reads from [`BASE`] on. Timeline 2 begins within segment `0000000100000001`.
const FILES: [&str; 6] = [
    "0000000100000000000000FE",
    "0000000100000000000000FF",
    "000000010000000100000000",
    "00000002.history",
    "000000020000000100000001",
    "000000020000000100000002",
];

fn archive(missing: &str, damaged: &str) -> WalArchive {
    let history = b"1\t1/10000A0\tno recovery target specified\n";
    let fork = WalPosition::of_file(FILES[3], history, history.len() as u64).expect("a history");
    let checkpoint = &WalPosition::to_checkpoint(fork).to_string();
    let file = |name| ArchivedFile { name, size: SEGMENT, checkpoint, is_intact: name != damaged };
    FILES.into_iter().filter(|name| *name != missing).map(file).collect()
}

#[test]
fn each_lost_file_is_a_gap_unless_nothing_shows_that_it_existed() {
    for name in FILES {
        let gap = WalGap { file: name.to_owned() };
        for (archive, is_gap) in [(archive(name, ""), name != FILES[5]), (archive("", name), true)]
        {
            assert_eq!(archive.first_gap(BASE, true), is_gap.then(|| gap.clone()));
            assert_eq!(
                archive.check_absent(name.parse().expect("a name")).is_err(),
                is_gap,
                "{name}"
            );
        }
    }
}

#[test]
fn what_postgresql_only_probes_for_is_no_gap() {
    for name in [
        "00000003.history",
        "000000010000000100000001",
        "0000000200000000000000FF",
        "000000020000000100000003",
    ] {
        assert_eq!(archive("", "").check_absent(name.parse().expect("a name")), Ok(()), "{name}");
    }
}

#[test]
fn a_new_base_backup_ends_a_gap_if_archiving_goes_on() {
    let (archive, base) = (archive(FILES[1], ""), |lsn| WalPosition { timeline: 2, lsn });
    assert_eq!(archive.first_gap(base(0x1_0200_0028), true), None);
    assert_eq!(archive.first_gap(base(0x1_0900_0028), false), None);
    assert_eq!(
        archive.first_gap(base(0x1_0900_0028), true).expect("a gap").file,
        "000000020000000100000009"
    );
    let archive = archive.with_bases([base(0x1_0900_0028)].into_iter());
    assert!(
        archive.check_absent(WalFile::Segment(2, 1, 3)).is_err(),
        "an earlier base does not end there"
    );
}

#[test]
fn other_files_are_refused() {
    for name in [
        "",
        "00000001",
        "0000000100000000000000fe",
        "0000000100000000000000FE.gz",
        "0000000ä.history",
        "../00000002.history",
    ] {
        assert!(name.parse::<WalFile>().is_err(), "{name}");
    }
    assert_eq!("0000000100000000000000FE.00000028.backup".parse(), Ok(WalFile::Other));
    assert!(WalPosition::of_file(FILES[0], &[0; 64], SEGMENT).is_err());
    assert!(WalPosition::of_file(FILES[3], b"", 0).is_err());
}
