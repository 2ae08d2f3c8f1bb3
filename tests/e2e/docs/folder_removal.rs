//! The agent has one way to remove folders, because only that one spares junctions and mount points.

use std::path::Path;
use std::process::Command;

#[test]
fn the_agent_removes_folders_in_one_place() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let search = Command::new("grep")
        .args(["-rl", "--include=*.rs", "remove_dir", "node"])
        .current_dir(root)
        .output();
    let files = String::from_utf8(search.expect("grep runs").stdout).expect("paths");

    // Tests clean up after themselves, which also shows that the search works.
    let (in_tests, in_product): (Vec<&str>, Vec<&str>) =
        files.lines().partition(|file| file.contains("/tests/"));
    assert!(!in_tests.is_empty());
    assert_eq!(
        in_product, [""; 0],
        "use `remove_empty_folder` or `remove_tree` of outrider_process::io::fs"
    );
}
