//! After a backup server was replaced, its target has two folders, and the operator has two kits.

use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::targets::{VM, backed_up, next_point, target};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wrong_kit_and_the_wrong_folder_are_named() {
    let mut old = Fabric::start(Plan::default()).await;
    let mut new = Fabric::start(Plan::default()).await;
    let old_kit = old.recovery_kit().await;
    let new_kit = new.recovery_kit().await;
    let nas = old.dir().join("nas");
    let copy_group = |fabric: &Fabric| {
        target(fabric, "add nas", &[text(&nas)]);
        target(fabric, "policy add p --group nightly --to nas", &[]);
        target(fabric, "copy nas --wait --timeout 2m", &[]);
    };

    backed_up(&old, MIB).await;
    copy_group(&old);
    next_point(&old, 2).await;
    target(&old, "copy nas --wait --timeout 2m", &[]);

    for command in [["point", "import"], ["settings", "apply"]] {
        let with_new_kit =
            [&command[..], &["--from", text(&nas), "--kit", text(&new_kit)]].concat();
        refused(&new, &with_new_kit, "only those of others");
    }

    let inner_folder = nas.join(old.ca.fabric());
    let list_inner = ["point", "list", "--from", text(&inner_folder), "--kit", text(&old_kit)];
    let listed = cli(&new, &list_inner);
    assert_eq!(listed.code, Some(2), "{listed:?}");
    assert!(listed.stderr.contains("the folder above it"), "{listed:?}");

    let imported = cli(&new, &["point", "import", "--from", text(&nas), "--kit", text(&old_kit)]);
    assert!(imported.code == Some(0) && !imported.stderr.contains("later copies"), "{imported:?}");
    backed_up(&new, MIB).await;
    copy_group(&new);

    let exported = new.dir().join("exported");
    let export = ["export", "--vm", VM, "--to", text(&exported)];
    let stale =
        cli(&new, &[&export[..], &["--from", text(&nas), "--kit", text(&old_kit)]].concat());
    let warning = format!("has later copies by fabric {}", new.ca.fabric());
    assert!(stale.code == Some(3) && stale.stderr.contains(&warning), "{stale:?}");
    assert!(stale.stderr.contains("--point") && !exported.exists(), "{stale:?}");

    let list = ["point", "list", "--from", text(&nas), "--kit", text(&new_kit)];
    assert!(!cli(&new, &list).stderr.contains("later copies"));
    assert_ne!(done(&new, &list)["points"], serde_json::json!([]));
}
