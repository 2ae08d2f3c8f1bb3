//! Whatever commands have set, another fabric lists the same after export and apply.

use outrider_lab::DiskSource;
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{actions, exported};

const ROUNDS: usize = 4;

/// `#` is the round and `?` a random number. Each option after a `|` is given or not.
const COMMANDS: &[&str] = &[
    "group create g# --vm vm# --every ?0d|--keep-daily ?|--match x?*|--max-copy-age ?d\
     |--skip-page-files|--lock-for ?d|--own-keys",
    "group edit g# --only-for vm# --no-quiesce|--accept-incomplete",
    "standby enable g# --replace --to-host beta|--switch a?=b?|--volume *=/v?|--max-lag ?h|\
     --test-every ?d",
    "target add --allow-local t# FOLDER/#|--verify-every ?d|--node s1",
    "target policy add p# --group g# --to t# --keep-weekly ?|--keep-daily ?",
    "host limit alpha --jobs ?|--backups ?GiB|--restores ?GiB",
    "|vm exclude-disk vm# 2",
    "|vm pause vm#",
    "|group pause g#",
    "fabric token create --role guest --name in# --vm vm#",
];

/// The lists, and the keys in them that are settings. No keys: all but ids and times.
const LISTS: &[(&str, &str, &[&str])] = &[
    ("group list", "groups", &[]),
    ("standby list", "policies", &[]),
    ("vm list", "vms", &["name", "excluded_disks"]),
    ("host list", "hosts", &["name", "backup_limit", "restore_limit", "job_limit"]),
    ("target list", "targets", &["name", "url", "verify_every_ms"]),
];

fn run(fabric: &Fabric, line: &str) -> Value {
    done(fabric, &Vec::from_iter(line.split_whitespace()))
}

fn listed(fabric: &Fabric) -> Vec<String> {
    let mut all = Vec::new();
    for (command, list, keys) in LISTS {
        for row in run(fabric, command)[list].as_array().expect("a list") {
            let mut row = row.as_object().expect("an object").clone();
            assert!(keys.iter().all(|key| row.contains_key(*key)), "{row:?}");
            row.retain(|key, _| match keys {
                [] => !key.ends_with("_id") && !key.ends_with("_unix_ms"),
                keys => keys.contains(&key.as_str()),
            });
            // The HTTP API names who has paused a group with the role.
            all.push(Value::from(row).to_string().replace("operator/", ""));
        }
    }
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_settings_survive_export_and_apply() {
    let mut rng = StdRng::seed_from_u64(outrider_tests::seed());
    let (old, new) = (Fabric::start(Plan::default()).await, Fabric::start(Plan::default()).await);
    let (file, folder) = (old.dir().join("settings.json"), old.dir().join("nas"));
    let apply = |fabric, settings: &Value| {
        std::fs::write(&file, settings.to_string()).expect("written");
        done(fabric, &["settings", "apply", text(&file)])
    };
    for round in 0..ROUNDS {
        for fabric in [&old, &new] {
            let disks = [(); 2].map(|()| DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 });
            fabric.vm_with(&format!("vm{round}"), "alpha", disks.into()).await;
        }
        std::fs::create_dir_all(folder.join(round.to_string())).expect("created");
        for command in COMMANDS {
            let parts = command.split('|').enumerate().filter(|(at, _)| *at == 0 || rng.random());
            let line = Vec::from_iter(parts.map(|(_, part)| part)).join(" ");
            let digit = |c| if c == '?' { rng.random_range('1'..='9') } else { c };
            let line = String::from_iter(line.chars().map(digit)).replace('#', &round.to_string());
            if !line.is_empty() {
                run(&old, &line.replace("FOLDER", text(&folder)));
            }
        }
        // `host limit` needs the guest's agent.
        let (guest, quota) = (format!("guest:in{round}"), rng.random_range(0..3_u64) << 30);
        apply(&old, &serde_json::json!({"hosts": {&guest: {"quota": quota}}}));

        let settings = exported(&old, &[]);
        let guest = &settings["hosts"][guest];
        assert!(guest["quota"] == quota && guest["vm"] == format!("vm{round}"), "{guest}");
        apply(&new, &settings);
        assert_eq!(listed(&new), listed(&old));
        assert_eq!(exported(&new, &[]), settings);
        assert!(actions(&apply(&new, &settings)).iter().all(|action| *action == "keep"));
    }
}
