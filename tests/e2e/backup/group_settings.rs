//! Each setting of a protection group, through the command line and the HTTP API: an edit changes
//! only what it names, and the same edit again changes nothing.

use std::collections::BTreeSet;

use outrider_proto::role::Role;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::operator::run;
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

use crate::console::http::{console, logged_in, user};

/// The options, the same edit as the body of a request, and the fields of the group that change.
/// Without a body, the HTTP API does not have the setting.
type Setting = (&'static [&'static str], &'static str, &'static [&'static str]);

/// In an order in which each is valid. The time of the next run is a field like any other.
#[rustfmt::skip]
const SETTINGS: &[Setting] = &[
    (&["--name", "renamed"], r#"{"name": "renamed"}"#, &["name"]),
    (&["--remarks", "text"], r#"{"remarks": "text"}"#, &["remarks"]),
    (&["--order", "3"], r#"{"order": 3}"#, &["order"]),
    (&["--max-point-age", "1h"], r#"{"objectives": {"max_point_age_ms": 3600000}}"#, &["objectives.max_point_age_ms"]),
    (&["--max-copy-age", "1h"], r#"{"objectives": {"max_copy_age_ms": 3600000}}"#, &["objectives.max_copy_age_ms"]),
    (&["--min-immutability", "1h"], r#"{"objectives": {"min_immutability_ms": 3600000}}"#, &["objectives.min_immutability_ms"]),
    (&["--max-restore-age", "1h"], r#"{"objectives": {"max_restore_age_ms": 3600000}}"#, &["objectives.max_restore_age_ms"]),
    (&["--vm", "db", "--move"], r#"{"add_vms": ["db"], "move": true}"#, &["vms", "workloads"]),
    (&["--remove-vm", "db"], r#"{"remove_vms": ["db"]}"#, &["vms", "workloads"]),
    (&["--match", "x*"], r#"{"name_patterns": ["x*"]}"#, &["name_patterns"]),
    (&["--host", "a*"], r#"{"host_patterns": ["a*"]}"#, &["host_patterns"]),
    (&["--cluster", "c*"], r#"{"cluster_patterns": ["c*"]}"#, &["cluster_patterns"]),
    (&["--label", "gold"], r#"{"label_patterns": ["gold"]}"#, &["label_patterns"]),
    (&["--folder", "V1"], r#"{"folder_patterns": ["V1"]}"#, &["folder_patterns"]),
    (&["--cluster-group", "r*"], r#"{"cluster_group_patterns": ["r*"]}"#, &["cluster_group_patterns"]),
    (&["--except", "y"], r#"{"except_patterns": ["y"]}"#, &["except_patterns"]),
    (&["--except-label", "no"], r#"{"except_label_patterns": ["no"]}"#, &["except_label_patterns"]),
    (&["--every", "40h"], r#"{"schedule": {"rules": ["every 40h"]}}"#, &["policy.every_ms", "next_run_unix_ms"]),
    (&["--zone", "Asia/Tokyo"], r#"{"schedule": {"zone": "Asia/Tokyo"}}"#, &["zone"]),
    (&["--blackout", "2001-07-04"], r#"{"schedule": {"blackouts": ["2001-07-04"]}}"#, &["schedule"]),
    (&["--schedule", "once on 2099-01-01 at 22:00"], r#"{"schedule": {"rules": ["once on 2099-01-01 at 22:00"]}}"#,
        &["schedule.rules", "policy.every_ms", "next_run_unix_ms"]),
    (&["--blackout", "07-05"], r#"{"schedule": {"blackouts": ["07-05"]}}"#, &["schedule.blackouts"]),
    (&["--backup-window", "20:00-06:00"], r#"{"schedule": {"hours": ["20:00-06:00"]}}"#, &["schedule.hours"]),
    (&["--first-full-window", "sat,sun"], r#"{"schedule": {"first_full_hours": ["sat,sun"]}}"#, &["schedule.first_full_hours"]),
    (&["--stop-at-end"], r#"{"schedule": {"stop_at_end": true}}"#, &["schedule.stop_at_end"]),
    (&["--consistency", "file-system"], r#"{"policy": {"wanted": "file system"}}"#, &["policy.wanted"]),
    (&["--minimum", "saved-state"], r#"{"policy": {"minimum": "saved state"}}"#, &["policy.minimum"]),
    (&["--allow-offline"], r#"{"policy": {"allow_offline": true}}"#, &["policy.allow_offline"]),
    (&["--no-quiesce"], r#"{"policy": {"no_quiesce": true}}"#, &["policy.no_quiesce"]),
    (&["--truncate-logs"], r#"{"policy": {"truncate_logs": true}}"#, &["policy.truncate_logs"]),
    (&["--require-all-disks"], r#"{"policy": {"require_all_disks": true}}"#, &["policy.require_all_disks"]),
    (&["--accept-incomplete"], r#"{"policy": {"accept_incomplete": true}}"#, &["policy.accept_incomplete"]),
    (&["--no-change-tracking"], r#"{"policy": {"no_change_tracking": true}}"#, &["policy.no_change_tracking"]),
    (&["--skip-page-files"], r#"{"policy": {"skip_page_files": true}}"#, &["policy.skip_page_files"]),
    (&["--skip-secrets"], r#"{"policy": {"skip_secrets": true}}"#, &["policy.skip_secrets"]),
    (&["--keep-guardians=false"], r#"{"policy": {"keep_guardians": false}}"#, &["policy.keep_guardians"]),
    (&["--pre-hook", "stop"], r#"{"policy": {"before_command": "stop"}}"#,
        &["policy.before_command"]),
    (&["--post-hook", "go"], r#"{"policy": {"after_command": "go"}}"#, &["policy.after_command"]),
    (&["--pre-hook-must-succeed"], r#"{"policy": {"before_must_succeed": true}}"#,
        &["policy.before_must_succeed"]),
    (&["--check-within", "1s"], r#"{"policy": {"check_within_ms": 1000}}"#, &["policy.check_within_ms"]),
    (&["--compare-within", "1h"], r#"{"policy": {"compare_within_ms": 3600000}}"#, &["policy.compare_within_ms"]),
    (&["--chunk-size", "64 KiB"], r#"{"policy": {"chunk_size": 65536}}"#, &["policy.chunk_size"]),
    (&["--checkpoint-space", "1 KiB"], r#"{"policy": {"checkpoint_space": 1024}}"#, &["policy.checkpoint_space"]),
    (&["--bandwidth-limit", "1 MiB"], r#"{"policy": {"bandwidth_limit": 1048576}}"#, &["policy.bandwidth_limit"]),
    (&["--checkpoints", "flat"], r#"{"policy": {"checkpoints": "flat"}}"#, &["policy.checkpoints"]),
    (&["--test-restore-every", "1h"], r#"{"policy": {"prove": {"every_ms": 3600000}}}"#, &["policy.prove"]),
    (&["--test-restore-after-backup"], r#"{"policy": {"prove": {"after_backup": true}}}"#,
        &["policy.prove.after_backup"]),
    (&["--test-restore-host", "beta"], r#"{"policy": {"prove": {"host": "beta"}}}"#, &["policy.prove.host"]),
    (&["--test-restore-folder", "/tests"], r#"{"policy": {"prove": {"folder": "/tests"}}}"#, &["policy.prove.folder"]),
    (&["--test-restore-check", "disks"], r#"{"policy": {"prove": {"how": "disks"}}}"#, &["policy.prove.how"]),
    (&["--lock-for", "1h"], r#"{"lock_for_ms": 3600000}"#, &["lock_for_ms"]),
    (&["--own-keys"], r#"{"own_keys": true}"#, &["own_keys"]),
    (&["--scan-with", "tools"], r#"{"scan_rules": ["tools"]}"#, &["scan_rules"]),
    (&["--only-for", "web", "--truncate-logs=false"], "", &["own_policies"]),
    (&["--like-group", "web"], "", &["own_policies"]),
    (&["--keep-last", "1"], r#"{"keep": {"last": 1}}"#, &["keep.last"]),
    (&["--keep-hourly", "2"], r#"{"keep": {"hourly": 2}}"#, &["keep.hourly"]),
    (&["--keep-daily", "3"], r#"{"keep": {"daily": 3}}"#, &["keep.daily"]),
    (&["--keep-weekly", "4"], r#"{"keep": {"weekly": 4}}"#, &["keep.weekly"]),
    (&["--keep-monthly", "5"], r#"{"keep": {"monthly": 5}}"#, &["keep.monthly"]),
    (&["--keep-quarterly", "6"], r#"{"keep": {"quarterly": 6}}"#, &["keep.quarterly"]),
    (&["--keep-yearly", "7"], r#"{"keep": {"yearly": 7}}"#, &["keep.yearly"]),
    (&["--keep-cycles", "8"], r#"{"keep": {"cycles": 8}}"#, &["keep.cycles"]),
];

/// The paths of the fields that differ.
fn differences(before: &Value, after: &Value) -> BTreeSet<String> {
    let (Some(before), Some(after)) = (before.as_object(), after.as_object()) else {
        return BTreeSet::new();
    };
    let changed = after.iter().filter(|(key, value)| before[*key] != **value);
    let paths = changed.flat_map(|(key, value)| match differences(&before[key], value) {
        inner if inner.is_empty() => vec![key.clone()],
        inner => inner.into_iter().map(|path| format!("{key}.{path}")).collect(),
    });
    paths.collect()
}

/// Runs a command on a machine whose time zone is not the group's.
fn from_london(fabric: &Fabric, args: &[&str]) -> Value {
    let (addresses, identity) = (fabric.addresses.join(","), fabric.identity(Role::Operator, "op"));
    let identity = identity.to_str().expect("Unicode");
    let connection = ["--json", "--coordinators", &addresses, "--identity", identity];
    let outcome = run(&[args, &connection[..]].concat(), &[("TZ", "Europe/London".as_ref())]);
    assert_eq!(outcome.code, Some(0), "{args:?}: {outcome:?}");
    outcome.json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_changes_only_what_it_names_and_the_same_edit_again_changes_nothing() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    for name in ["web", "db"] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    let address = console(&mut fabric, 0).await;
    let admin = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let admin = logged_in(&admin, "root", &user(&fabric, "root", "admin").await);
    let rules = json!({ "files": [{ "name": "names.txt", "text": "tool.exe" }] });
    admin.call("POST", "/api/v1/scan-rules/tools", &rules);

    for is_http in [false, true] {
        let new =
            json!({ "name": "g", "add_vms": ["web"], "schedule": { "rules": ["every 30h"] } });
        let id = admin.call("POST", "/api/v1/groups", &new)["group"]["group_id"].take();
        let id = id.as_str().expect("an id");
        let path = format!("/api/v1/groups/{id}");
        let read = || admin.call("GET", &path, &Value::Null)["group"].take();
        let set_paused = |paused: bool| match is_http {
            true => admin.call("POST", &format!("{path}/pause"), &json!({ "paused": paused })),
            false => from_london(&fabric, &["group", if paused { "pause" } else { "resume" }, id]),
        };
        let mut before = read();
        set_paused(false);
        assert_eq!(read(), before, "resuming a group that runs");
        set_paused(true);
        let paused = read();
        set_paused(true);
        assert_eq!(read(), paused, "pausing a paused group");
        set_paused(false);
        assert_eq!(read(), before, "a short pause");

        for (options, body, fields) in SETTINGS.iter().filter(|s| !is_http || !s.1.is_empty()) {
            let command: &[&str] = match body.starts_with(r#"{"keep""#) {
                true => &["group", "retention", "set", id],
                false => &["group", "edit", id, "--replace"],
            };
            let edit = || match is_http {
                true => admin.call("PATCH", &path, &serde_json::from_str(body).expect("JSON")),
                false => from_london(&fabric, &[command, *options].concat()),
            };
            let what = if is_http { (*body).to_owned() } else { options.join(" ") };
            assert_ne!(edit()["changed"], false, "{what}");
            let after = read();
            let expected = fields.iter().map(|field| (*field).to_owned()).collect();
            assert_eq!(differences(&before, &after), expected, "{what}");
            assert_ne!(edit()["changed"], true, "{what} again");
            assert_eq!(read(), after, "{what} again");
            before = after;
        }
        from_london(&fabric, &["group", "remove", id]);
    }

    // A group without a time zone gets that of the machine with its first local time.
    let new = admin.call("POST", "/api/v1/groups", &json!({ "name": "g", "add_vms": ["web"] }));
    assert_eq!(new["group"]["zone"], "");
    let local = from_london(&fabric, &["group", "edit", "g", "--schedule", "daily at 22:00"]);
    assert_eq!(local["group"]["zone"], "Europe/London");
}

#[test]
fn each_option_of_a_group_is_in_the_table() {
    let general = [
        "--coordinators",
        "--identity",
        "--operator-config",
        "--connect-timeout",
        "--json",
        "--help",
        "--keep-all",
        "--dry-run",
        "--replace",
        "--reduce-protection",
        "--long-lock",
    ];
    for command in [&["group", "edit", "--help"][..], &["group", "retention", "set", "--help"]] {
        let help = run(command, &[]).stdout;
        let first_words = help.lines().filter_map(|line| line.strip_prefix("      --"));
        let options = first_words.filter_map(|rest| rest.split([' ', '[']).next());
        let options: Vec<String> = options.map(|name| format!("--{name}")).collect();
        assert!(options.len() > 8, "{help}");
        let flags = SETTINGS.iter().flat_map(|(flags, ..)| flags.iter());
        let tested_options = Vec::from_iter(flags.filter_map(|flag| flag.split('=').next()));
        let is_tested = |option: &str| tested_options.contains(&option);
        let untested = options.iter().filter(|o| !general.contains(&o.as_str()) && !is_tested(o));
        assert_eq!(untested.collect::<Vec<_>>(), Vec::<&String>::new(), "add them to SETTINGS");
    }
}
