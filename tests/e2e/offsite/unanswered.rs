//! A command does not report success on the strength of something that it has not seen.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use outrider_api as api;
use outrider_tests::command::{cli, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::targets::{backed_up, next_point, target};

/// Copies all points to a new folder target `nas`, and returns the fabric's folder in it.
fn copy_to_share(fabric: &Fabric) -> PathBuf {
    let share = fabric.dir().join("nas");
    target(fabric, "add nas", &[text(&share)]);
    target(fabric, "policy add p --group nightly --to nas", &[]);
    target(fabric, "copy nas --wait --timeout 2m", &[]);
    share.read_dir().expect("made").flatten().next().expect("enrolled").path()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_root_refuses_the_latest_point_unless_it_is_older() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let kit = fabric.recovery_kit().await;
    let first = backed_up(&fabric, 4 * MIB).await;
    let folder = copy_to_share(&fabric);
    let last = next_point(&fabric, 1).await;
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    // Nothing repairs the target from here on.
    for node in &mut fabric.storage {
        node.kill();
    }

    let root_of = |point: &api::RecoveryPoint| {
        let roots = folder.join("points").read_dir().expect("listed").flatten();
        roots
            .map(|root| root.path())
            .find(|root| text(root).contains(&point.point_id))
            .expect("copied")
    };
    let export = |flag: &str, value: &str| {
        let share = fabric.dir().join("nas");
        let to = fabric.dir().join(format!("export{flag}"));
        cli(
            &fabric,
            &[
                "export",
                "--kit",
                text(&kit),
                "--from",
                text(&share),
                "--to",
                text(&to),
                flag,
                value,
            ],
        )
    };

    let intact_root = std::fs::read(root_of(&last)).expect("read");
    std::fs::write(root_of(&last), "").expect("emptied");
    let refused = export("--vm", &last.vm_name);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.stderr.contains(&format!("--point {}", first.point_id)), "{refused:?}");
    assert_eq!(export("--point", &first.point_id).code, Some(0));

    std::fs::write(root_of(&last), intact_root).expect("written");
    let yesterday = SystemTime::now() - Duration::from_secs(86_400);
    File::create(root_of(&first)).expect("emptied").set_modified(yesterday).expect("dated");
    let exported = export("--vm", &last.vm_name);
    assert_eq!(exported.code, Some(0), "{exported:?}");
    assert!(exported.stderr.contains(&format!("using recovery point {}", last.point_id)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_verification_does_not_erase_that_damage_was_found() {
    let fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 4 * MIB).await;
    std::fs::remove_dir_all(copy_to_share(&fabric).join("points")).expect("lost");
    let failed = cli(&fabric, &["target", "verify", "nas", "--wait", "--timeout", "2m"]);
    assert_eq!(failed.code, Some(1), "{failed:?}");

    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    target(&fabric, "verify nas --wait --timeout 2m", &[]);
    let reply = fabric.operator.call(api::target_calls::list(), &()).await.expect("listed");
    let repository = &reply.targets[0].repositories[0];
    assert!(!repository.found_damage && repository.damage_reports > 0, "{repository:?}");
}
