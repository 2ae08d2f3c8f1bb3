//! The tests that the pages about promises and deletion safety name must exist.

use std::path::{Path, PathBuf};

#[test]
fn every_test_that_the_promises_name_exists() {
    all_tests_exist("docs/internals/promises.md", 45);
}

#[test]
fn every_test_that_the_deletion_safety_page_names_exists() {
    all_tests_exist("docs/internals/deletion-safety.md", 50);
}

fn all_tests_exist(name: &str, least: usize) {
    let root: PathBuf = Path::new(env!("CARGO_MANIFEST_DIR")).to_owned();
    let (page_name, page) = (name, std::fs::read_to_string(root.join(name)).expect("the page"));
    let mut checked = 0;
    // Tests are named `path/file.rs::name`.
    for word in page.split('`').skip(1).step_by(2) {
        let Some((file, name)) = word.split_once(".rs::") else { continue };
        checked += 1;
        let path = root.join(format!("{file}.rs"));
        let text = std::fs::read_to_string(&path)
            .unwrap_or_else(|e| panic!("{page_name} names {}: {e}", path.display()));
        let function = format!("fn {name}(");
        let at = text.find(&function).unwrap_or_else(|| panic!("{file}.rs has no test {name}"));
        // The test's attribute is directly above it, possibly with others in between (or
        // `proptest!` creates it).
        let above: Vec<&str> = text[..at].lines().rev().take(6).collect();
        let is_test = above.iter().any(|line| line.contains("test"));
        assert!(is_test, "{name} in {file}.rs is not a test");
    }
    assert!(checked > least, "{page_name} lost its tests");
}
