//! Names and reasons with line breaks or control characters forge no line in any output.

use outrider_api::BackupKind;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

const NAME: &str = "web\nFORGED\rFORGED\u{1b}[2K";
const REASON: &str = "case 7\nFORGED";
const ESCAPED: &str = r"\nFORGED";

/// The output of a command, if that shows no escaped line break, or has a forged line.
fn flaw(fabric: &Fabric, line: &str, code: i32) -> Option<String> {
    let words =
        Vec::from_iter(line.split(' ').map(|word| if word == "NAME" { NAME } else { word }));
    let outcome = cli(fabric, &words);
    let output = format!("{}\n{}", outcome.stdout, outcome.stderr);

    let is_forged = output.lines().any(|line| line.trim_start().starts_with("FORGED"))
        || output.contains(['\r', '\u{1b}']);
    let is_right = outcome.code == Some(code) && output.contains(ESCAPED) && !is_forged;
    (!is_right).then(|| format!("{line}: {outcome:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_with_line_breaks_stays_on_its_line_in_lists_plans_progress_and_errors() {
    let coordinator_settings = "retention = { second_approver = true }\n".to_owned();
    let fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.lab.rename_vm("web", NAME).await.expect("renamed");
    eventually("the new name is known", async || {
        fabric.operator.vm(NAME).await.map_err(|error| error.to_string())
    })
    .await;
    let mut flaws = Vec::from_iter(flaw(&fabric, "group create gold --vm NAME --dry-run", 0));

    fabric.operator.group("gold", &[NAME], PolicyChanges::default()).await;
    let point = fabric.operator.backed_up(NAME, BackupKind::Full).await.point_id;
    let job = fabric.operator.jobs(NAME).await[0].job_id.clone();
    flaws.extend(flaw(&fabric, "backup run --vm NAME --wait", 0));
    flaws.extend(flaw(&fabric, &format!("point delete {point}"), 3));
    done(&fabric, &["point", "hold", &point, "--why", REASON]);

    for (line, code) in [
        ("vm list", 0),
        ("vm show NAME", 0),
        ("group show gold", 0),
        ("group retention show --vm NAME", 0),
        ("point list", 0),
        (&format!("point show {point}"), 0),
        (&format!("point why {point}"), 0),
        ("job list", 0),
        (&format!("job show {job}"), 0),
        ("restore --vm NAME --name copy --dry-run", 0),
        ("restore --group gold --overwrite --dry-run", 0),
        ("restore --vm NAME --wait", 1),
        ("verify presence --all", 0),
        ("audit", 0),
        ("status", 0),
        ("alarm list", 0),
    ] {
        flaws.extend(flaw(&fabric, line, code));
    }
    assert!(flaws.is_empty(), "{flaws:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_image_takes_only_a_name_that_other_objects_may_have() {
    let fabric = Fabric::start(Plan::default()).await;
    let image = fabric.dir().join("disk.raw");
    std::fs::write(&image, vec![7; 1 << 20]).expect("written");
    let import = ["point", "import", "--image", text(&image), "--name"];

    for name in [NAME, &"x".repeat(101), " "] {
        refused(&fabric, &[&import[..], &[name]].concat(), "choose another one");
    }
    done(&fabric, &[&import[..], &[&"x".repeat(100)]].concat());
}
