//! Rules as operators have them: in folders, as lists, with errors, and made to do harm.

use outrider_proto::role::Role;
use outrider_tests::Fabric;
use outrider_tests::command::{done, refused, text};
use outrider_tests::https::Client;
use serde_json::json;

use super::scene::{STAND_IN, back_up_days, found, one_host, scan, write, yara_rule};
use crate::backup::page_files::{have_tools, noise};
use crate::console::http::{console, logged_in, user};

fn hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folders_lists_and_large_sets_work_as_people_save_them() {
    if !have_tools() || !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    back_up_days(&fabric, "web", &[true]).await;

    let folder = fabric.dir().join("set");
    let comment = format!("// {}\n", "padding ".repeat(2000));
    let mut files = Vec::new();
    for number in 0..400 {
        let name = format!("family/{number}.yara");
        let wanted = if number == 7 { STAND_IN.to_owned() } else { format!("absent {number}") };
        let rule = comment.clone() + &yara_rule(&format!("rule_{number}"), &wanted);
        write(&folder, &name, &rule);
        files.push(json!({ "name": name, "text": rule }));
    }
    write(&folder, "README.md", "These are not rules.");

    let hash = hex(ring::digest::digest(&ring::digest::SHA256, STAND_IN.as_bytes()).as_ref());
    let hashes = write(fabric.dir(), "hashes.txt", format!("\u{feff}{hash}  update.bin\r\n"));
    let utf16 = "\u{feff}UPDATE.*\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    let names = write(fabric.dir(), "names.txt", Vec::from_iter(utf16));

    let lists = ["--hashes", text(&hashes), "--names", text(&names)];
    let report = scan(&fabric, &[&["--vm", "web", "--rules", text(&folder)], &lists[..]].concat());
    let rules = Vec::from_iter(found(&report).into_iter().map(|[_, rule, ..]| rule));
    assert_eq!(rules.len(), 3, "{rules:?}");
    for expected in ["rule_7", "UPDATE.*", &hash] {
        assert!(rules.iter().any(|rule| rule.contains(expected)), "{expected}: {rules:?}");
    }

    let stranger =
        Client::new(console(&mut fabric, 0).await, &fabric.identity(Role::Operator, "op"));
    let admin = logged_in(&stranger, "root", &user(&fabric, "root", "admin").await);
    let body = write(fabric.dir(), "body.json", json!({ "files": files }).to_string());
    let upload = ["--data-binary", &format!("@{}", text(&body))];
    let sent = admin.start("POST", "/api/v1/scan-rules/set", &upload).wait_with_output();
    let stored = done(&fabric, &["scan", "rules", "list"]);
    assert_eq!(stored["rules"][0]["yara_rules"], 400, "{sent:?}");
    assert_eq!(found(&scan(&fabric, &["--vm", "web"]))[0][1], "rule_7");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_and_hostile_rules_are_refused_before_a_job_exists() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(one_host()).await;
    back_up_days(&fabric, "web", &[true]).await;
    let other_file = write(fabric.dir(), "notes.txt", yara_rule("of_notes", STAND_IN));

    let nested =
        format!("rule x {{ condition: {}true{} }}", "(".repeat(50_000), ")".repeat(50_000));
    let random_hashes = noise(1, 5 << 20).chunks(32).map(|hash| hex(hash) + "\n").collect();
    let cases: [(&str, String, &str); 7] = [
        ("--rules", "rule x {\n condition:\n  $missing\n}".to_owned(), "bad.yar, line 3"),
        ("--rules", format!("\ninclude {:?}\n", text(&other_file)), "bad.yar, line 2"),
        ("--rules", "include \"bad.yar\"\n".to_owned(), "bad.yar, line 1"),
        ("--rules", nested, "bad.yar, line 1"),
        ("--rules", "// nothing\n".to_owned(), "no rule"),
        ("--hashes", format!("{0}\n{0}\nupdate.bin\n", "ab".repeat(16)), "bad.yar, line 3"),
        ("--hashes", random_hashes, "4 MiB after compression"),
    ];
    for (option, content, message) in cases {
        let file = write(fabric.dir(), "bad.yar", content);
        refused(&fabric, &["scan", "run", "--vm", "web", option, text(&file)], message);
        refused(&fabric, &["scan", "rules", "add", "bad", option, text(&file)], message);
    }
    refused(&fabric, &["scan", "run", "--vm", "web"], "a scan needs rules");
    refused(&fabric, &["scan", "run", "--vm", "web", "--stored", "bad"], "no rules named");

    assert_eq!(done(&fabric, &["scan", "list"])["jobs"], json!([]));
    assert_eq!(done(&fabric, &["scan", "rules", "list"])["rules"], json!([]));
    assert_eq!(found(&scan(&fabric, &["--vm", "web", "--rules", text(&other_file)])).len(), 1);
}
