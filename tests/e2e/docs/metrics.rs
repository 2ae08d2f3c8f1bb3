//! `docs/reference/metrics.md` lists exactly the metrics that the roles register.

use std::collections::BTreeSet;
use std::path::Path;

/// The prefix of each role's metrics, and the files that declare them. The source is read instead
/// of `/metrics`, where a labelled metric may be absent until it has a sample.
const REGISTRIES: [(&str, &[&str]); 3] = [
    (
        "outrider_coordinator_",
        &[
            "coordinator/src/metrics.rs",
            "coordinator/src/metrics/targets.rs",
            "coordinator/src/metrics/recovery.rs",
            "coordinator/src/metrics/standbys.rs",
            "coordinator/src/metrics/scans.rs",
        ],
    ),
    ("outrider_storage_", &["storage/src/metrics.rs"]),
    ("outrider_node_", &["node/src/metrics.rs"]),
];

#[test]
fn every_metric_is_documented() {
    let page = read("docs/reference/metrics.md");
    for (prefix, files) in REGISTRIES {
        let sources: Vec<String> = files.iter().copied().map(read).collect();
        let declared: BTreeSet<&str> = sources.iter().flat_map(|source| names(source)).collect();
        let documented: BTreeSet<&str> = page
            .split(['`', '{'])
            .filter_map(|word| word.strip_prefix(prefix))
            .map(|name| name.trim_end_matches("_total"))
            .collect();
        assert!(!declared.is_empty(), "{files:?} declare no metrics");
        let differing: Vec<_> = declared.symmetric_difference(&documented).collect();
        assert!(differing.is_empty(), "metrics.md and {files:?} differ in {differing:?}");
    }
}

/// The string literals that are followed by a help text, as in `"vms", "VMs known"`.
fn names(source: &str) -> Vec<&str> {
    let pieces: Vec<&str> = source.split('"').collect();
    pieces
        .windows(3)
        .filter(|window| window[1].trim() == "," && !window[2].starts_with(char::is_lowercase))
        .map(|window| window[0])
        .collect()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path)
}
