//! Names, times and files as a Windows administrator writes them.

use outrider_api::BackupKind;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

/// The arguments of a command, separated by `|`.
fn arguments(line: &str) -> Vec<&str> {
    line.split('|').collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_works_in_any_letter_case_unless_it_then_means_two() {
    let fabric = Fabric::start(Plan::default()).await;
    let run = |line: &str| done(&fabric, &arguments(line));
    for vm in ["SQL01", "WEB", "web"] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
    }
    let folder = fabric.dir().join("offsite");
    std::fs::create_dir(&folder).expect("a folder");

    run("group|create|Büro|--vm|sql01|--keep-daily|14|--keep-weekly|4");
    let point = fabric.operator.backed_up("sql01", BackupKind::Full).await;
    assert_eq!(point.vm_name, "SQL01");
    assert_eq!(run("vm|show|Sql01")["vm"]["name"], "SQL01");
    assert_eq!(run("host|show|ALPHA")["host"]["name"], "alpha");
    assert!(cli(&fabric, &["vm", "show", "sql01"]).stdout.contains(".vhdx"));
    run("host|limit|ALPHA|--jobs|2");

    // Changes that build on the old values must find those too.
    run("group|edit|BÜRO|--keep-daily|7");
    run(&format!("target|add|Nas|{}|--allow-local|--node|S1", text(&folder)));
    run("target|policy|add|Nightly|--to|NAS|--group|büro|--keep-weekly|4");
    run("target|policy|edit|nightly|--keep-daily|7");
    let settings = run("settings|export");
    for (kind, name) in [("groups", "Büro"), ("copy_policies", "Nightly")] {
        let object = &settings[kind][0];
        let keep = &object["settings"]["keep"];
        assert_eq!(json!([object["name"], keep["daily"], keep["weekly"]]), json!([name, 7, 4]));
    }

    // A target is recognised by its address.
    let file = fabric.dir().join("settings.json");
    let renamed = cli(&fabric, &["settings", "export"]).stdout.replace("\"Nas\"", "\"NAS\"");
    std::fs::write(&file, renamed).expect("written");
    let applied = run(&format!("settings|apply|{}", text(&file)));
    let objects = applied["objects"].as_array().expect("objects");
    assert!(objects.iter().all(|object| object["action"] == "keep"), "{applied}");

    assert_eq!(run("Job|List|--State|Completed|--Kind|Backup")["jobs"][0]["vm_name"], "SQL01");
    refused(&fabric, &arguments("backup|run|--vm|sql*"), "not a pattern");
    assert!(cli(&fabric, &["report", "--html"]).stdout.contains("B&#252;ro"));

    let map = fabric.dir().join("vms.csv");
    let preview = format!("restore|--map|{}|--name|*-copy|--dry-run", text(&map));
    std::fs::write(&map, "\r\nName \r\n---- \r\nsql01\r\n\r\n").expect("written");
    run(&preview);
    std::fs::write(&map, "\r\nName  State\r\n----  -----\r\nsql01 Off\r\n").expect("written");
    assert!(cli(&fabric, &arguments(&preview)).stderr.contains("Export-Csv"));

    let export = "#TYPE Microsoft.HyperV.PowerShell.VirtualMachine\r\n\
                  \"VMName\",\"Name\",\"ComputerName\",\"host\"\r\n\
                  \"sql01\",\"sql01\",\"LOST\",\"BETA\"\r\n";
    std::fs::write(&map, export).expect("written");
    run(&format!("restore|--map|{}|--name|*-copy|--wait", text(&map)));
    assert_eq!(fabric.seen("SQL01-copy").await.host, "beta");

    for name in ["WEB", "web"] {
        assert_eq!(run(&format!("vm|show|{name}"))["vm"]["name"], name);
    }
    for line in ["vm|show|Web", "backup|run|--vm|Web", "point|list|--vm|Web", "vm|forget|Web"] {
        refused(&fabric, &arguments(line), r#""WEB" or "web""#);
    }

    run("group|create|büro|--vm|web");
    for line in ["group|show|BÜRO", "backup|run|--group|BÜRO"] {
        refused(&fabric, &arguments(line), r#""Büro" or "büro""#);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_and_zones_of_windows_are_stored_as_every_release_reads_them() {
    const ZONE: &str = "--zone|W. Europe Standard Time";
    let fabric = Fabric::start(Plan::default()).await;
    let run = |line: &str| done(&fabric, &arguments(line));
    let folder = fabric.dir().join("offsite");
    std::fs::create_dir(&folder).expect("a folder");

    run(&format!(
        "group|create|Büro 🗄|--match|Büro*|--schedule|daily at 10:00 PM|\
         --backup-window|8 PM - 6:00 AM|{ZONE}"
    ));
    run(&format!(
        "target|add|nas|{}|--allow-local|--bandwidth-limit|8 AM-6 PM=9MiB|{ZONE}",
        text(&folder)
    ));
    run("target|policy|add|weekly|--to|nas|--group|Büro 🗄|--schedule|sun at 12:30 AM");
    run(&format!(
        "notification|add-webhook|chat|--url|http://127.0.0.1:1/|--quiet-hours|10 PM-7 AM|\
         --report|daily at 8 AM|{ZONE}"
    ));
    for option in ["--backup-window|8:00-11:00 PM", "--schedule|daily at 6:00,10:00 PM"] {
        refused(&fabric, &arguments(&format!("group|edit|Büro 🗄|{option}")), "each with AM or PM");
    }

    for (option, spellings) in
        [("--every|30M", "30months or 30min"), ("--lock-for|6m", "6min or 6months")]
    {
        let result = cli(&fabric, &arguments(&format!("group|edit|Büro 🗄|{option}")));
        assert!(result.code == Some(2) && result.stderr.contains(spellings), "{result:?}");
    }

    // ASCII is the same in each code page through which Windows PowerShell may pass it.
    let export = cli(&fabric, &["settings", "export"]).stdout;
    assert!(export.is_ascii(), "{export}");
    assert!(cli(&fabric, &["group", "list", "--json"]).stdout.is_ascii());
    let settings: Value = serde_json::from_str(&export).expect("JSON");
    for (path, stored) in [
        ("/groups/0/name", "Büro 🗄"),
        ("/groups/0/settings/schedule/rules/0", "daily at 22:00"),
        ("/groups/0/settings/schedule/hours/0", "20:00-06:00"),
        ("/groups/0/settings/schedule/zone", "Europe/Berlin"),
        ("/targets/0/settings/bandwidth/0", "08:00-18:00=9MiB"),
        ("/targets/0/settings/zone", "Europe/Berlin"),
        ("/copy_policies/0/settings/schedule/0", "sun at 00:30"),
        ("/receivers/0/settings/delivery/quiet/0", "22:00-07:00"),
        ("/receivers/0/settings/delivery/report", "daily at 08:00"),
        ("/receivers/0/settings/delivery/zone", "Europe/Berlin"),
    ] {
        assert_eq!(settings.pointer(path), Some(&json!(stored)), "{path}: {export}");
    }

    let edited = export.replace("Europe/Berlin", "W. Europe Standard Time");
    let edited = edited.replace("daily at 22:00", "daily at 10 PM");
    let utf16 = format!("\u{feff}{edited}");
    let file = fabric.dir().join("settings.json");
    std::fs::write(&file, Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes)))
        .expect("written");
    let applied = run(&format!("settings|apply|{}", text(&file)));
    let objects = applied["objects"].as_array().expect("objects");
    assert!(objects.len() >= 4 && objects.iter().all(|one| one["action"] == "keep"), "{applied}");
}
