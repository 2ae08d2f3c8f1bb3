//! Images that are resized, swapped or shared, and bitmaps that cannot be removed.

use super::Operation::*;
use super::site::Site;
use super::site::Step::*;
use crate::libvirt::fixture::LibvirtFabric;
use crate::libvirt::tracked_vm::TrackedVm;
use outrider_api::BackupKind;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shrinking_discarding_and_regrowing_hide_no_change() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut site = Site::new(TrackedVm::install(&fabric, "web", 8, 8).await);
    site.back_up().await;
    for steps in [
        &[ShrinkAndGrow][..],
        &[Admin(ExternalSnapshot), ShrinkAndGrow, Discard],
        &[Admin(TogglePower), ShrinkAndGrow],
        // A raw image.
        &[SwapImage, Admin(TogglePower)],
        &[Discard, ShrinkAndGrow],
        // Large clusters.
        &[SwapImage],
        &[ShrinkAndGrow],
    ] {
        for step in steps {
            site.take(*step).await;
        }
        let is_incremental = site.back_up().await.kind == "incremental";
        assert_eq!(is_incremental, steps[0] != SwapImage, "{steps:?}");
    }
    site.take(Admin(ExternalSnapshot)).await;
    site.take(ShrinkAndGrow).await;
    fabric.operator().backed_up("web", BackupKind::ConsistencyCheck).await;
    let points = fabric.operator().points("web").await;
    assert!(points.iter().all(|point| point.suspicion.is_empty()), "{points:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_is_never_written_to_and_a_stuck_bitmap_stops_no_backup() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut site = Site::new(TrackedVm::install(&fabric, "web", 8, 9).await);
    // The image has a bitmap from before it became a template.
    site.back_up().await;
    site.take(LinkedClone).await;
    site.back_up().await;

    // Even root cannot write through a read-only mount.
    let (top, daemon, operator) = (site.top(), site.vm.daemon(), fabric.operator());
    daemon.run(&["mount", "--bind", "--read-only", &top, &top]);
    for _ in 0..2 {
        let job = operator.backup("web", BackupKind::Incremental).await;
        let job = operator.done(&job.job_id).await;
        assert!(job.warnings.iter().any(|w| w.contains(&format!("stays in {top}"))), "{job:?}");
        assert!(site.vm.disk_of(&job.point_id) == site.vm.content);
    }
    daemon.run(&["umount", &top]);
    site.back_up().await;
    assert_eq!(daemon.run(&["qemu-img", "info", &top]).matches("name: outrider-").count(), 1);

    // This protects a template whose clones are on other hosts.
    daemon.run(&["chmod", "a-w", &top]);
    site.shared.push(top);
    site.back_up().await;
}
