//! `docs/reference/metrics.md` lists exactly the metrics that the roles register.

use std::collections::BTreeSet;
use std::path::Path;

/// The prefix of each role's metrics, and the file that registers them. The source is read instead
/// of `/metrics`, where a labelled metric may be absent until it has a sample.
const REGISTRIES: [(&str, &str); 3] = [
    ("outrider_coordinator_", "coordinator/src/metrics.rs"),
    ("outrider_storage_", "storage/src/metrics.rs"),
    ("outrider_node_", "node/src/metrics.rs"),
];

#[test]
fn every_metric_is_documented() {
    let page = read("docs/reference/metrics.md");
    for (prefix, file) in REGISTRIES {
        let source = read(file);
        let registered: BTreeSet<&str> =
            source.split(".register(").skip(1).filter_map(|call| call.split('"').nth(1)).collect();
        let documented: BTreeSet<&str> = page
            .split(['`', '{'])
            .filter_map(|word| word.strip_prefix(prefix))
            .map(|name| name.trim_end_matches("_total"))
            .collect();
        assert!(!registered.is_empty(), "{file} registers no metrics");
        let differing: Vec<_> = registered.symmetric_difference(&documented).collect();
        assert!(differing.is_empty(), "docs/reference/metrics.md and {file} differ: {differing:?}");
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path)
}
