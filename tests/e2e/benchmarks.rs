//! The benchmarks that run a fabric of processes, at sizes at which only their counts mean something.
#![cfg(target_os = "linux")]

mod scans;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_harness::fabric::wait_until;
use outrider_tests::command::text;
use outrider_tests::operator::run;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const MIB: u64 = 1 << 20;

fn folder() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder")
}

/// Runs a benchmark in a folder of its own, and returns its exit code and its answer.
fn bench(arguments: &[&str]) -> (Option<i32>, Value) {
    let dir = folder();
    let outcome =
        run(&[&["bench"], arguments, &["--json", "--dir", text(dir.path())]].concat(), &[]);
    assert_nothing_left(dir.path());
    (outcome.code, outcome.json())
}

/// The command lines of the processes that name a file below `dir`.
fn processes_in(dir: &Path) -> Vec<String> {
    let below = format!("{}/", text(&dir.canonicalize().expect("a folder")));
    let all = std::fs::read_dir("/proc").expect("processes").flatten();
    let lines =
        all.filter_map(|process| std::fs::read_to_string(process.path().join("cmdline")).ok());
    lines.filter(|line| line.contains(&below)).collect()
}

fn assert_nothing_left(dir: &Path) {
    assert_eq!(processes_in(dir), [""; 0]);
    assert_eq!(std::fs::read_dir(dir).expect("a folder").count(), 0, "files are left");
}

fn column<'a>(rows: &'a Value, key: &str) -> Vec<&'a Value> {
    rows.as_array()
        .unwrap_or_else(|| panic!("no list: {rows}"))
        .iter()
        .map(|row| &row[key])
        .collect()
}

/// A disk of 8 MiB that has 1 MiB of data. Each later day overwrites that, and adds 8 KiB.
fn record_disk(folder: &Path, days: u64) {
    std::fs::create_dir(folder).expect("a folder");
    let new = NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, 8 * MIB);
    let mut disk = DiskWriter::create(folder.join("day1.vhdx"), &new).expect("a disk");
    disk.write_at(0, &vec![1; MIB as usize]).expect("written");
    disk.close().expect("closed");
    for day in 2..=days {
        let json = serde_json::json!({ "ranges": [[0, MIB], [day * MIB, 8192]] });
        let delta: Vec<u8> = (0..MIB + 8192).map(|_| rand::random()).collect();
        std::fs::write(folder.join(format!("day{day}.json")), json.to_string()).expect("written");
        std::fs::write(folder.join(format!("day{day}.delta")), delta).expect("written");
    }
}

#[test]
fn the_comparison_measures_each_process_and_restores_to_both_targets() {
    let (from, fast) = (folder(), folder());
    let arguments = ["compare", "--runs", "2", "--size", "12MiB", "--from", text(from.path())];
    assert_eq!(bench(&arguments).0, Some(3), "a folder with too few files is refused");
    std::fs::write(from.path().join("file"), "outrider ".repeat(3 << 20)).expect("written");
    let (code, answer) = bench(&[&arguments[..], &["--fast-target", text(fast.path())]].concat());
    assert_eq!(code, Some(0), "{answer}");
    assert_nothing_left(fast.path());
    assert_eq!(answer["runs"], 2);
    assert_eq!(answer["data_bytes"], 60 * MIB);
    let work = column(&answer["rows"], "work");
    assert_eq!(
        work[5..],
        [
            "day 4",
            "restore",
            "restore, fast target",
            "removing days 1 to 3",
            "restore, fast target, no patches"
        ]
    );
    let three = &answer["rows"][1]["processes"];
    assert_eq!(column(three, "name").len(), 8, "the lab, an agent, and three of each other role");
    assert!(column(three, "peak_bytes").iter().all(|peak| peak.as_u64() > Some(MIB)), "{three}");
    assert!(answer["rows"][1]["cpu_seconds"].as_f64() > Some(0.0), "{answer}");
    let [restore, fast] = [6, 7].map(|row| answer["rows"][row]["read_seconds"].as_f64());
    assert!(restore > Some(0.0) && fast > Some(0.0), "{answer}");
    let stored = answer["stored_bytes"][0][1].as_u64();
    assert!(Some(0) < stored && stored < Some(30 * MIB), "{answer}");
}

#[test]
fn the_comparison_replays_recorded_disks_frees_their_earlier_days_and_names_a_missing_day() {
    let recording = folder();
    let arguments = ["compare", "--runs", "1", "--data-set", text(recording.path())];
    assert_eq!(bench(&arguments).0, Some(3), "an empty folder is refused");
    record_disk(&recording.path().join("web"), 4);
    for layout in [&[][..], &["--hdd", "--patches", "true"]] {
        let (code, answer) = bench(&[&arguments, layout].concat());
        assert!(answer["rows"][6]["seeks"].as_f64() > Some(0.0), "{answer}");
        assert_eq!((code, answer["data_bytes"].as_u64()), (Some(0), Some(MIB)), "{answer}");
        let mib =
            ["stored_bytes", "left_bytes"].map(|key| answer[key][0][1].as_u64().map(|n| n / MIB));
        assert_eq!(mib, [Some(3), Some(1)], "three days of noise, and then the last");
    }
    record_disk(&recording.path().join("short"), 1);
    let (code, answer) = bench(&arguments);
    assert!(code == Some(1) && answer.to_string().contains("short/day2.json"), "{answer}");
}

#[test]
fn a_repeated_stream_adds_next_to_nothing() {
    let from = folder();
    let file = from.path().join("dump");
    std::fs::write(&file, (0..2 * MIB).map(|_| rand::random()).collect::<Vec<u8>>())
        .expect("written");
    let (code, answer) = bench(&["stream", text(&file), text(&file)]);
    let added = [0, 1].map(|n| answer["backups"][n]["added_bytes"].as_u64().map(|n| n / MIB));
    assert_eq!((code, added), (Some(0), [Some(2), Some(0)]), "{answer}");
}

#[test]
fn at_every_size_a_later_backup_reads_about_its_change() {
    let sizes = ["--vms", "4", "--hosts", "2", "--disk-size", "50GiB", "--data", "32MiB"];
    let (code, answer) = bench(&[&["scale"], &sizes[..]].concat());
    assert_eq!(code, Some(0), "{answer}");
    let rows = answer["rows"].as_array().expect("a list");
    let of = |work: &'static str, key| {
        let rows = rows.iter().filter(move |row| row["work"] == work);
        rows.map(|row| row[key].as_u64().expect("a number")).collect::<Vec<_>>()
    };
    assert_eq!(of("first backup", "jobs"), [1, 1, 4, 1, 1, 1]);
    assert_eq!(of("restore", "disk_bytes")[3..], [512 * MIB, 5 << 30, 50 << 30]);
    assert!(of("first backup", "read_bytes")[5] >= 32 * MIB, "{answer}");
    let small = of("small change", "read_bytes");
    assert!(small.iter().all(|read| (128 << 10..8 * MIB).contains(read)), "{small:?}");
}

#[tokio::test]
async fn an_interrupted_benchmark_leaves_no_process_and_no_file() {
    let dir = folder();
    let mut command = Command::new(outrider_tests::binary::outrider());
    command.args(["bench", "scale", "--hosts", "2", "--dir"]).arg(dir.path());
    let mut bench = command.stderr(Stdio::null()).spawn().expect("it starts");
    let started = wait_until("the fabric runs", Duration::from_secs(120), async || {
        let running = processes_in(dir.path());
        Ok(if running.len() == 5 { Ok(()) } else { Err(format!("{running:?}")) })
    })
    .await;
    kill_process(Pid::from_child(&bench), Signal::INT).expect("a signal");
    assert_eq!(bench.wait().expect("it ends").code(), Some(130));
    started.expect("a fabric");
    assert_nothing_left(dir.path());
}

#[test]
fn a_standby_is_updated_and_started() {
    let (code, answer) = bench(&["standby", "--data", "4MiB"]);
    assert!(code == Some(0) && answer["failover_seconds"].as_f64() > Some(0.0), "{answer}");
    assert_eq!(answer["downtime_bytes"], 1 << 20, "only what changed last");
}

#[test]
fn a_generated_disk_goes_through_every_step_and_restores_to_its_hash() {
    let (code, answer) = bench(&["large", "--size", "128MiB"]);
    assert_eq!(code, Some(0), "{answer}");
    assert_eq!(
        column(&answer["rows"], "work"),
        [
            "first backup",
            "first copy",
            "incremental and its copy",
            "verification",
            "garbage collection",
            "restore"
        ]
    );
    assert!(answer["rows"][0]["cpu_seconds_per_gib"].as_f64() > Some(0.0), "{answer}");

    let stored = answer["stored_bytes"].as_u64().expect("a number");
    assert!((512 * 512..2 * MIB).contains(&stored), "a sector for each chunk: {answer}");
}

#[test]
fn the_readers_of_one_handle_wait_out_the_latency_of_every_read() {
    let (code, answer) = bench(&["reads", "--size", "128MiB", "--latency-ms", "20"]);
    assert_eq!((code, answer["changes"].as_u64()), (Some(0), Some(128)), "{answer}");
    assert!(answer["one_reader_seconds"].as_f64() > Some(128.0 * 0.02), "{answer}");
}
