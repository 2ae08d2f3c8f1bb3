//! Settings go through a file and through an off-site target into another fabric.

mod random;

use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use super::targets::{backed_up, files_with, listed, minio, next_point, target};
use crate::monitoring::notifications::{http, message, server};

fn exported(fabric: &Fabric, more: &[&str]) -> Value {
    let outcome = cli(fabric, &[&["settings", "export"], more].concat());
    serde_json::from_str(&outcome.stdout).unwrap_or_default()
}

/// The settings of a fabric, once the target that `stored` names has them.
async fn saved(fabric: &Fabric, stored: &[&str]) -> Value {
    let settings = exported(fabric, &[]);
    eventually("the target has the settings", async || {
        let found = exported(fabric, stored);
        if found == settings { Ok(found) } else { Err(found.to_string()) }
    })
    .await
}

fn actions(applied: &Value) -> Vec<&str> {
    let objects = applied["objects"].as_array().expect("a list");
    objects.iter().map(|object| object["action"].as_str().expect("a word")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_fabric_takes_over_the_settings_on_a_target_and_resumes_protection() {
    let (hook, calls) = server(http);
    let mut old = Fabric::start(Plan::default()).await;
    let (kit, folder) = (old.recovery_kit().await, old.dir().join("nas"));
    backed_up(&old, 4 * MIB).await;
    target(&old, "add nas", &[text(&folder)]);
    for line in [
        "target policy add p --group nightly --to nas --keep-weekly 5",
        "group edit nightly --max-copy-age 2d --match erp-* --skip-page-files",
        "group edit nightly --only-for ledger --no-quiesce",
        "group retention set nightly --keep-daily 14",
        &format!("notification add-webhook chat --url http://{hook}/s3cret"),
    ] {
        done(&old, &line.split(' ').collect::<Vec<_>>());
    }
    let stored = ["--from", text(&folder), "--kit", text(&kit)];
    let settings = saved(&old, &stored).await;
    assert!(settings["groups"][0].is_object() && !settings.to_string().contains("s3cret"));
    assert_eq!(["s3cret", "erp-"].map(|secret| files_with(&folder, secret)), ["", ""]);
    old.coordinators[0].kill();
    old.storage[0].kill();

    let mut new = Fabric::start(Plan::default()).await;
    new.vm("ledger", "alpha", 4 * MIB).await;
    let wrong_kit = new.recovery_kit().await;
    let outcome =
        cli(&new, &["settings", "apply", "--from", text(&folder), "--kit", text(&wrong_kit)]);
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    let (before, apply) = (exported(&new, &[]), [&["settings", "apply"][..], &stored].concat());
    assert_eq!(actions(&done(&new, &[&apply[..], &["--dry-run"]].concat())), ["create"; 4]);
    assert_eq!(exported(&new, &[]), before);
    assert_eq!(actions(&done(&new, &apply)), ["create"; 4]);
    assert_eq!(actions(&done(&new, &apply)), ["keep"; 4]);
    assert_eq!(exported(&new, &[]), settings);

    done(&new, &["notification", "test", "chat"]);
    message(&calls, "/s3cret").await;
    next_point(&new, 2).await;
    target(&new, "copy nas --wait --timeout 2m", &[]);
    assert_eq!(listed(&new, "nas").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edited_file_is_previewed_with_the_points_that_it_would_expire() {
    let fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 4 * MIB).await;
    for seed in 2..5 {
        next_point(&fabric, seed).await;
    }
    let (mut settings, file) = (exported(&fabric, &[]), fabric.dir().join("settings.json"));
    settings["groups"][0]["settings"]["keep"]["last"] = 1.into();
    // As Windows PowerShell redirects it.
    let utf16: Vec<_> =
        format!("\u{feff}{settings}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&file, utf16).expect("written");

    let preview = done(&fabric, &["settings", "apply", text(&file), "--dry-run"]);
    assert_eq!(actions(&preview), ["change"]);
    assert!(preview["objects"][0]["warnings"].to_string().contains("expire"), "{preview}");
    refused(&fabric, &["settings", "apply", text(&file)], "--reduce-protection accepts this");
    assert_eq!(fabric.operator.points("ledger").await.len(), 4);
    done(&fabric, &["settings", "apply", text(&file), "--reduce-protection"]);
    assert_eq!(exported(&fabric, &[]), settings);

    std::fs::write(&file, r#"{"grops": []}"#).expect("written");
    refused(&fabric, &["settings", "apply", text(&file)], "unknown field `grops`");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_settings_in_a_locked_bucket_survive_an_intruder_with_its_key() {
    let Some(server) = minio() else { return };
    let mut old = Fabric::start(Plan::default()).await;
    let (kit, url, key) = (old.recovery_kit().await, server.url(), server.credentials_file());
    backed_up(&old, 4 * MIB).await;
    target(&old, "add cloud --immutable-for 2d --credentials", &[text(&key), &url]);
    target(&old, "policy add p --group nightly --to cloud --keep-weekly 5", &[]);
    let stored = ["--from", &url, "--kit", text(&kit), "--credentials", text(&key)];
    let settings = saved(&old, &stored).await;
    old.coordinators[0].kill();
    old.storage[0].kill();
    assert!(server.destroy_objects("").expect("the server answers") > 0);

    let new = Fabric::start(Plan::default()).await;
    new.vm("ledger", "alpha", 4 * MIB).await;
    new.seen("ledger").await;
    target(&new, "add cloud --credentials", &[text(&key), &url]);
    let apply = [&["settings", "apply"][..], &stored].concat();
    assert_eq!(actions(&done(&new, &apply)), ["create", "change", "create"]);
    assert_eq!(exported(&new, &[]), settings);
    next_point(&new, 2).await;
    target(&new, "copy cloud --wait --timeout 2m", &[]);
    assert_eq!(listed(&new, "cloud").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_keeps_its_storage_node_if_the_settings_name_an_unknown_one() {
    let fabric = Fabric::start(Plan::default()).await;
    target(&fabric, "add nas --node s1", &[text(&fabric.dir().join("nas"))]);
    let settings = exported(&fabric, &[]);
    let file = fabric.dir().join("settings.json");
    let of_lost_fabric = settings.to_string().replace(r#""s1""#, r#""backup1-1""#);
    std::fs::write(&file, of_lost_fabric).expect("written");

    let applied = done(&fabric, &["settings", "apply", text(&file)]);

    assert_eq!(actions(&applied), ["keep"]);
    assert!(applied["objects"][0]["warnings"].to_string().contains("backup1-1"), "{applied}");
    assert_eq!(exported(&fabric, &[]), settings);
}
