//! What scripts, dashboards and other releases rely on stays as every release had it: JSON answers,
//! the HTTP API, the protobuf schema and the metrics. `docs/internals/formats/golden.md` explains the files.

mod audit;
mod formats;
pub(super) mod pins;
mod script;
mod setup;
mod shape;

use std::collections::BTreeSet;
use std::path::Path;

use outrider_tests::operator::run;
use outrider_tests::{Fabric, Plan};
use pins::Pins;
use script::Script;

const SCRIPTS: [&str; 9] = [
    "operator",
    "http",
    "administration",
    "machines",
    "targets",
    "standbys",
    "rollbacks",
    "tools",
    "bench",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_of_operator_commands_and_metrics_keep_their_keys() {
    Script::load("operator").check(Plan::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_of_the_http_api_keep_their_keys() {
    Script::load("http").check(Plan::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_of_http_calls_for_administrators_keep_their_keys() {
    Script::load("administration")
        .check(Plan { coordinators: 3, storage: 2, ..Plan::default() })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_of_commands_for_machines_keep_their_keys() {
    let unmanned = vec!["gamma".to_owned()];
    let plan = Plan { coordinators: 3, storage: 2, unmanned, ..Plan::default() };
    Script::load("machines").check(plan).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_about_off_site_targets_keep_their_keys() {
    Script::load("targets").check(Plan::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_about_standbys_keep_their_keys() {
    Script::load("standbys").check(Plan::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_about_rollbacks_keep_their_keys() {
    Script::load("rollbacks").check(Plan::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_of_local_tools_keep_their_keys() {
    Script::load("tools").check(Plan::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes without optimisation; `.ci/full` runs it"]
async fn answers_of_benchmarks_keep_their_keys() {
    Script::load("bench").check(Plan::default()).await;
}

/// Runs a script on the smallest fabric, and returns that. `None` if a tool is missing.
pub(super) async fn run_script(name: &'static str) -> Option<Fabric> {
    Script::load(name).check(Plan::default()).await
}

/// Compares an answer that another test has obtained with `answers-NAME.txt`.
pub(crate) fn assert_keeps_its_keys(name: &str, answer: &serde_json::Value) {
    let mut found = BTreeSet::new();
    shape::record(name, answer, &[], &mut found);
    Pins::load(&format!("answers-{name}")).assert_same(&found, shape::is_undecided);
}

#[test]
fn every_command_and_every_route_is_in_a_script() {
    let scripts = SCRIPTS.map(Script::load);
    let routes = crate::console::http::documented().into_iter();
    let routes = routes.map(|(method, path, _)| format!("{method} {}", &path["/api/v1".len()..]));
    let all = commands("outrider").into_iter().chain(routes);
    let absent: Vec<_> = all.filter(|name| !scripts.iter().any(|s| s.covers(name))).collect();
    assert!(
        absent.is_empty(),
        "add a line to tests/e2e/compatibility/interfaces/scripts for {absent:#?}"
    );
}

/// The commands without subcommands at or below this one.
fn commands(command: &str) -> Vec<String> {
    let args: Vec<_> = command.split(' ').skip(1).chain(["--help"]).collect();
    let help = run(&args, &[]).stdout;
    let Some((_, list)) = help.split_once("\nCommands:\n") else { return vec![command.to_owned()] };
    let lines = list.lines().take_while(|line| !line.is_empty());
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !name.is_empty() && *name != "help");
    names.flat_map(|name| commands(&format!("{command} {name}"))).collect()
}

/// The manual is generated from the routes.
#[test]
fn routes_keep_their_paths_and_roles() {
    let routes = crate::console::http::documented().into_iter();
    let routes = routes.map(|(method, path, role)| format!("{method} {path}: {role}"));
    Pins::load("routes").assert_equal(&routes.collect());
}

#[test]
fn routes_that_look_at_all_vms_keep_refusing_scoped_users() {
    let calls = crate::console::permissions::permissions().into_iter();
    let unscoped = calls.filter(|call| call.refuses_scoped);
    let routes = unscoped.map(|call| format!("{} {}", call.method, call.path));

    Pins::load("unscoped-routes").assert_equal(&routes.collect());
}

#[test]
fn the_protobuf_schema_keeps_its_names_numbers_and_types() {
    let schema = outrider_proto::rpc::SCHEMA.lines().map(str::to_owned);
    Pins::load("protobuf").assert_equal(&schema.collect());
}

/// Covers the keys that no script sees, because they occur only on other systems or in rare states.
#[test]
fn no_json_key_of_an_earlier_version_disappears_from_the_source() {
    let mut keys = BTreeSet::new();
    let places = "src tools/demo tools/bench node/install proto/api proto/setup proto/terminal coordinator/src coordinator/console/src docs/reference/openapi.json";
    for place in places.split(' ') {
        collect_keys(&Path::new(env!("CARGO_MANIFEST_DIR")).join(place), &mut keys);
    }
    let pins = Pins::load("json-keys");
    let gone: Vec<_> = pins.lines.difference(&keys).collect();
    assert!(gone.is_empty(), "json-keys.txt: users rely on what is gone or changed: {gone:#?}");
}

fn collect_keys(path: &Path, keys: &mut BTreeSet<String>) {
    // These write the JSON of Kubernetes and of chat tools, or are tests.
    if ["api.rs", "webhook.rs", "tests.rs", "tests"].iter().any(|name| path.ends_with(name)) {
        return;
    }
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.for_each(|entry| collect_keys(&entry.expect("an entry").path(), keys));
    }
    if path.extension().is_some_and(|extension| extension == "rs" || extension == "json") {
        let source = std::fs::read_to_string(path).expect("a source file");
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        let words_before = |text: &str, end: &str| -> Vec<String> {
            let heads = text.match_indices(end).map(|(at, _)| &text[..at]);
            heads.filter_map(|head| head.rsplit(is_separator).next()).map(str::to_owned).collect()
        };
        keys.extend(words_before(product, "\": "));
        for (start, _) in product.match_indices("Serialize").chain(product.match_indices("view! {"))
        {
            // Up to the next empty line, which is the end of the type.
            let declaration = product[start..].split("\n\n").next().unwrap_or_default();
            keys.extend(words_before(declaration, ": "));
            keys.extend(words_before(declaration, "\")]"));
        }
    }
}

/// A search and replace over the whole repository would otherwise rename a field unnoticed.
#[test]
fn the_golden_files_of_earlier_versions_are_unchanged() {
    let mut digests = BTreeSet::new();
    for folder in pins::versions().into_iter().filter(|folder| *folder != pins::current()) {
        for file in std::fs::read_dir(folder).expect("a folder") {
            let path = file.expect("an entry").path();
            let digest = blake3::hash(&std::fs::read(&path).expect("a golden file"));
            let name = path.strip_prefix(pins::root()).expect("a file below it");
            if !name.ends_with("digests.txt") {
                digests.insert(format!("{} {digest}", name.display()).replace('\\', "/"));
            }
        }
    }
    Pins::load("digests").assert_equal(&digests);
}
