//! `outrider bench offsite` at a size at which only its counts mean something.

use outrider_harness::object_store::ServerKind;
use outrider_tests::command::text;
use outrider_tests::operator::run;

#[test]
fn the_benchmark_counts_the_requests_of_a_small_change() {
    let Some(minio) = outrider_prerequisites::cached(ServerKind::Minio.cached_path()) else {
        return;
    };
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let sizes = ["--size", "8MiB", "--chunks", "1000", "--dir", env!("CARGO_TARGET_TMPDIR")];
    let outcome =
        run(&[&["bench", "offsite", "--json", "--minio", text(&minio)], &sizes[..]].concat(), &[]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    let answer = outcome.json();
    let mut measures = answer["measures"].as_array().expect("a list").iter();
    let change = measures.find(|measure| measure["name"] == "copy of 1% change").expect("measured");
    assert!(
        change["kept"] == true && change["facts"]["bytes"].as_u64() < Some(256 << 10),
        "{change}"
    );
}
