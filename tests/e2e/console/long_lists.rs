//! A list that reaches its limit says so.

use outrider_api::BackupKind;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_and_audit_entries_report_that_more_follow() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group("sales", &["web"], PolicyChanges::default()).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let newest_point = fabric.operator.backed_up("web", BackupKind::Full).await;

    let backups = |limit| done(&fabric, &["job", "list", "--kind", "backup", "--limit", limit]);
    let first_page = backups("1");
    assert_eq!(first_page["jobs"][0]["job_id"], newest_point.job_id);
    assert_eq!(first_page["has_more"], true);
    assert_eq!(backups("2")["has_more"], false);
    assert!(cli(&fabric, &["job", "list", "--limit", "1"]).stderr.contains("--limit"));

    assert_eq!(done(&fabric, &["audit", "--limit", "1"])["has_more"], true);
    assert_eq!(done(&fabric, &["audit", "--limit", "1000"])["has_more"], false);
    assert!(cli(&fabric, &["audit", "--limit", "1"]).stderr.contains("--before-entry"));
}
