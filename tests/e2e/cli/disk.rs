//! `outrider disk` as an administrator uses it: creating, inspecting and exporting disks, and the
//! errors with their advice.

use std::path::Path;
use std::process::{Command, Output};

use outrider_disk::{DiskWriter, RawDisk, compare, open_disk};
use outrider_tests::binary::outrider;
use serde_json::Value;

const MIB: u64 = 1 << 20;

fn disk(dir: &Path, args: &[&str]) -> Output {
    let run = Command::new(outrider()).current_dir(dir).arg("disk").args(args).output();
    run.expect("the program runs")
}

/// Runs a command that must succeed, and returns its JSON object.
fn json(dir: &Path, args: &[&str]) -> Value {
    let out = disk(dir, &[args, &["--json"]].concat());
    assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
    serde_json::from_slice(&out.stdout).expect("one JSON object")
}

/// Runs a command that must fail, and returns its exit code and its message.
fn refused(dir: &Path, args: &[&str]) -> (i32, String) {
    let out = disk(dir, args);
    assert!(!out.status.success(), "{args:?} succeeded");
    (out.status.code().expect("no signal"), String::from_utf8_lossy(&out.stderr).into_owned())
}

fn has_unfinished(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).expect("a folder").flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with(".outrider-"))
}

#[test]
fn an_export_touches_no_file_beside_its_target() {
    let dir = tempfile::tempdir().expect("a folder");
    json(dir.path(), &["create", "a.vhd", "--size", "4MiB"]);
    let mine = dir.path().join("out.raw.part");
    std::fs::write(&mine, "mine").expect("written");
    json(dir.path(), &["export", "a.vhd", "out.raw"]);
    json(dir.path(), &["export", "a.vhd", "out.raw", "--overwrite"]);
    assert_eq!(std::fs::read_to_string(mine).expect("still there"), "mine");
    assert!(!has_unfinished(dir.path()));
}

#[test]
fn a_chain_of_either_format_is_made_mapped_and_exported() {
    for extension in ["vhdx", "vhd"] {
        let dir = tempfile::tempdir().expect("a folder");
        let (base, child) = (format!("base.{extension}"), format!("a{extension}.a{extension}"));
        let made = json(dir.path(), &["create", &base, "--size", "16MiB"]);
        assert_eq!((&made["format"], &made["size_bytes"]), (&extension.into(), &(16 * MIB).into()));
        let mut writer = DiskWriter::open(dir.path().join(&base)).expect("opens");
        writer.write_at(5 * MIB, &[1; 8192]).expect("written");
        writer.close().expect("closed");
        json(dir.path(), &["create", &child, "--parent", &base]);
        let mut writer = DiskWriter::open(dir.path().join(&child)).expect("opens");
        writer.write_at(5 * MIB + 4096, &[2; 512]).expect("written");
        writer.close().expect("closed");

        let info = json(dir.path(), &["info", &child]);
        assert_eq!(info["kind"], "differencing");
        assert_eq!(info["layers"].as_array().map(Vec::len), Some(2), "{info}");
        let map = json(dir.path(), &["map", &child]);
        let ranges = map["ranges"].as_array().expect("ranges");
        let of_child: Vec<&Value> = ranges.iter().filter(|range| range["layer"] == 0).collect();
        assert_eq!(of_child.len(), 1, "{map}");
        assert_eq!(of_child[0]["start"], 5 * MIB + 4096);
        assert_eq!(of_child[0]["length"], 512);

        let exported = json(dir.path(), &["export", &child, "out.raw"]);
        assert_eq!(exported["size_bytes"], 16 * MIB);
        assert_eq!(exported["written_bytes"], 8192, "all zeros are holes");
        std::fs::create_dir(dir.path().join("links")).expect("made");
        let link = format!("links/{child}");
        std::os::unix::fs::symlink(dir.path().join(&child), dir.path().join(&link))
            .expect("linked");
        assert_eq!(json(dir.path(), &["info", &link])["allocated_bytes"], info["allocated_bytes"]);
        let (chain, raw) = (
            open_disk(dir.path().join(&child)).expect("opens"),
            RawDisk::open(dir.path().join("out.raw")).expect("opens"),
        );
        assert_eq!(compare::first_difference(&chain, &raw).expect("read"), None);

        let (code, said) = refused(dir.path(), &["export", &child, "out.raw"]);
        assert!(code == 3 && said.contains("--overwrite"), "{code}: {said}");
        json(dir.path(), &["export", &base, "out.raw", "--overwrite"]);
        let (code, said) = refused(dir.path(), &["export", &child, &base, "--overwrite"]);
        assert!(code == 3 && said.contains("a file of the disk itself"), "{code}: {said}");
        assert!(!has_unfinished(dir.path()));
    }
}

#[test]
fn a_copy_that_stopped_early_is_not_exported_without_a_note() {
    let dir = tempfile::tempdir().expect("a folder");
    json(dir.path(), &["create", "half.vhd", "--size", "16MiB"]);
    let file = dir.path().join("half.vhd");
    let mut bytes = std::fs::read(&file).expect("read");
    bytes.last_chunk_mut::<512>().expect("a footer").fill(0);
    std::fs::write(&file, bytes).expect("written");
    let out = disk(dir.path(), &["export", "half.vhd", "out.raw", "--json"]);
    for text in [&out.stdout, &out.stderr] {
        assert!(String::from_utf8_lossy(text).contains("footer"), "{out:?}");
    }
    // It has no volume, which is an error in both forms.
    refused(dir.path(), &["ls", "half.vhd"]);
    refused(dir.path(), &["ls", "half.vhd", "--json"]);
}

#[test]
fn a_file_that_is_not_a_disk_is_refused_with_what_to_do() {
    let dir = tempfile::tempdir().expect("a folder");
    std::fs::write(dir.path().join("empty.vhdx"), b"").expect("written");
    std::fs::write(dir.path().join("notes.vhd"), vec![b'x'; 4096]).expect("written");
    std::fs::write(dir.path().join("shared.vhds"), vec![0; 4096]).expect("written");
    std::fs::create_dir(dir.path().join("folder.vhdx")).expect("made");
    for (file, expected) in [
        ("missing.vhdx", "there is no such file"),
        ("folder.vhdx", "this is a folder"),
        ("empty.vhdx", "the file is empty"),
        ("notes.vhd", "without the footer that a VHD ends with"),
        ("shared.vhds", "VHD set"),
    ] {
        for verb in ["info", "map"] {
            let (_, said) = refused(dir.path(), &[verb, file]);
            assert!(said.contains(expected) && said.contains("hint:"), "{verb} {file}: {said}");
        }
        refused(dir.path(), &["export", file, "out.raw"]);
    }
    assert!(!dir.path().join("out.raw").exists() && !has_unfinished(dir.path()));

    json(dir.path(), &["create", "base.vhd", "--size", "4MiB"]);
    json(dir.path(), &["create", "child.avhd", "--parent", "base.vhd"]);
    for (args, expected) in [
        (vec!["create", "x.vhd"], "--size"),
        (vec!["create", "x.vhd", "--size", "3TiB"], "2040 GiB"),
        (vec!["create", "x.vhd", "--size", "1GiB", "--sector", "4096"], "512 in a VHD"),
        (vec!["create", "x.vhd", "--size", "1GiB", "--format", "vhdx"], "not a name for a VHDX"),
        (vec!["create", "x.disk", "--size", "1GiB"], "no extension of a format"),
        (vec!["create", "x.avhdx", "--parent", "base.vhd"], "one format"),
        (vec!["create", "base.vhd", "--size", "1GiB"], "exists"),
        (vec!["create", "x.vhdx", "--size", "1GiB", "--kind", "differencing"], "--parent"),
    ] {
        let (_, said) = refused(dir.path(), &args);
        assert!(said.contains(expected), "{args:?}: {said}");
    }
    assert!(!dir.path().join("x.vhd").exists() && !dir.path().join("x.vhdx").exists());
    std::fs::remove_file(dir.path().join("base.vhd")).expect("removed");
    let (_, said) = refused(dir.path(), &["info", "child.avhd"]);
    assert!(said.contains("its parent was not found") && said.contains("OUT-D-0002"), "{said}");
    let demo = outrider_tests::operator::run(
        &["demo", "--disk", &dir.path().join("child.avhd").to_string_lossy()],
        &[],
    );
    assert!(demo.code != Some(0) && demo.stderr.contains("OUT-D-0002"), "{demo:?}");
}
