//! Listings that omit objects without an error.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use outrider_offsite::{DeletionObstacle, KnownCopies, OffsiteError, Repository, TargetConfig};
use outrider_proto::rpc::CopyNote;
use outrider_proto::time::DAY;

use crate::buckets::Case;
use crate::fixture::{FABRIC, SkewedClock, TestPoint, files, locked, open};
use crate::folders::{flip_byte, folder};
use crate::proxy::{Reply, Request};

/// A file or folder that the target does not show until this is dropped.
struct HiddenPath {
    path: PathBuf,
    shelter: PathBuf,
}

impl HiddenPath {
    fn new(path: PathBuf) -> Self {
        let shelter = path.with_extension("hidden");
        std::fs::rename(&path, &shelter).unwrap();
        Self { path, shelter }
    }

    fn root_of(target: &Path, point: &TestPoint) -> Self {
        let id = point.id().to_string();
        let mut roots = files(target, "points").into_iter();
        Self::new(roots.find(|root| root.to_str().unwrap().contains(&id)).unwrap())
    }
}

impl Drop for HiddenPath {
    fn drop(&mut self) {
        std::fs::rename(&self.shelter, &self.path).unwrap();
    }
}

fn keeping(points: &[&TestPoint]) -> KnownCopies {
    KnownCopies { kept: points.iter().map(|point| point.id()).collect(), is_complete: true }
}

async fn without_cache(config: &TargetConfig) -> Repository {
    open(&TargetConfig { cache_dir: None, ..config.clone() }).await
}

#[tokio::test]
async fn no_pack_or_note_is_deleted_while_the_root_of_a_kept_copy_is_not_listed() {
    let (dir, mut config) = folder().await;
    let clock = SkewedClock::install(&mut config);
    let expired = TestPoint::new((0..30).chain(100..130));
    let kept = TestPoint::range(0..40);
    expired.copy(&open(&config).await).await;
    kept.copy(&open(&config).await).await;
    let note = CopyNote { point_id: kept.id().to_string(), revision: 7, ..Default::default() };
    open(&config).await.save_notes(&[note]).await.unwrap();
    let packs = files(dir.path(), "packs");

    let repository = without_cache(&config).await;
    let known = keeping(&[&kept]);
    let hidden = HiddenPath::root_of(dir.path(), &kept);
    for days in [40, 80, 120] {
        clock.set_ahead(days * 24);
        let report = repository.maintain_keeping(&known, &[expired.id()], None).await.unwrap();
        assert_eq!(report.obstacle, Some(DeletionObstacle::MissingRoots(known.kept.clone())));
        assert_eq!(files(dir.path(), "packs"), packs);
    }

    drop(hidden);
    let report = repository.maintain_keeping(&known, &[], None).await.unwrap();
    assert!(report.obstacle.is_none() && report.deleted_objects > 0, "{report:?}");
    assert_eq!(files(dir.path(), "notes").len(), 1);
    kept.assert_restores(&config).await;
}

#[tokio::test]
async fn a_copy_that_is_really_gone_stops_deletions_until_it_is_given_up() {
    let (dir, config) = folder().await;
    let repository = open(&config).await;
    let lost = TestPoint::range(0..10);
    let expired = TestPoint::range(20..30);
    lost.copy(&repository).await;
    std::fs::remove_file(&files(dir.path(), "points")[0]).unwrap();
    let lost_packs = files(dir.path(), "packs");
    expired.copy(&repository).await;

    let report = repository.maintain_keeping(&keeping(&[&lost]), &[expired.id()], None).await;
    assert!(report.unwrap().obstacle.is_some());
    let report = repository.maintain_keeping(&keeping(&[]), &[lost.id()], None).await;
    assert_eq!(report.unwrap().obstacle, None);
    assert_eq!(files(dir.path(), "packs"), lost_packs, "these have their grace period");
}

#[tokio::test]
async fn a_machine_remembers_the_copies_that_its_caller_has_forgotten() {
    let (dir, config) = folder().await;
    let expired = TestPoint::range(0..30);
    let kept = TestPoint::range(0..40);
    expired.copy(&open(&config).await).await;
    kept.copy(&open(&config).await).await;

    // The second caller has taken the short listing for a complete one.
    let hidden = HiddenPath::root_of(dir.path(), &kept);
    for known in [KnownCopies::default(), keeping(&[])] {
        let report = open(&config).await.maintain_keeping(&known, &[expired.id()], None).await;
        let vanished = DeletionObstacle::VanishedRoots([kept.id()].into());
        assert_eq!(report.unwrap().obstacle, Some(vanished));
    }
    drop(hidden);
    kept.assert_restores(&config).await;
}

#[tokio::test]
async fn a_point_that_another_machine_has_removed_is_not_awaited() {
    let (_dir, config) = folder().await;
    let point = TestPoint::range(0..10);
    point.copy(&open(&config).await).await;
    without_cache(&config).await.maintain(&[point.id()], None).await.unwrap();

    let report = open(&config).await.maintain_keeping(&keeping(&[]), &[], None).await.unwrap();
    assert_eq!(report.obstacle, None);
}

#[tokio::test]
async fn a_missing_folder_of_roots_is_not_an_empty_one() {
    let (dir, mut config) = folder().await;
    config.tuning.orphan_grace = Duration::ZERO;
    assert_eq!(open(&config).await.maintain(&[], None).await.unwrap().obstacle, None);
    let point = TestPoint::range(0..30);
    point.copy(&open(&config).await).await;

    let hidden = HiddenPath::new(dir.path().join(FABRIC.to_string()).join("points"));
    let report = without_cache(&config).await.maintain(&[], None).await.unwrap();
    assert_eq!(report.obstacle, Some(DeletionObstacle::MissingFolder));
    drop(hidden);
    point.assert_restores(&config).await;
}

#[tokio::test]
async fn the_grace_period_begins_when_a_pack_is_first_seen_unreferenced() {
    let (dir, mut config) = folder().await;
    let clock = SkewedClock::install(&mut config);
    let point = TestPoint::range(0..30);
    point.copy(&without_cache(&config).await).await;
    // Each run is a new process, whose caller claims that there are no copies.
    let deleted_on_day = async |day: i64| {
        clock.set_ahead(day * 24);
        let report = open(&config).await.maintain_keeping(&keeping(&[]), &[], None).await;
        report.unwrap().deleted_objects
    };

    let hidden = HiddenPath::root_of(dir.path(), &point);
    assert_eq!([deleted_on_day(100).await, deleted_on_day(129).await], [0, 0]);
    drop(hidden);
    assert_eq!(deleted_on_day(130).await, 0);

    let _hidden = HiddenPath::root_of(dir.path(), &point);
    assert_eq!([deleted_on_day(131).await, deleted_on_day(160).await], [0, 0], "it starts over");
    std::fs::remove_dir_all(config.cache_dir.as_ref().unwrap()).unwrap();
    assert_eq!([deleted_on_day(162).await, deleted_on_day(191).await], [0, 0], "it is forgotten");
    assert!(deleted_on_day(193).await > 0);
    assert!(files(dir.path(), "packs").is_empty());
}

#[tokio::test]
async fn a_pack_that_has_failed_a_read_keeps_its_grace_period() {
    let (dir, config) = folder().await;
    let point = TestPoint::range(0..30);
    point.copy(&without_cache(&config).await).await;
    let pack = files(dir.path(), "packs").remove(0);
    let content = std::fs::read(&pack).unwrap();
    flip_byte(&pack, |_| 150);
    without_cache(&config).await.verify(100, 0, &drop).await.unwrap();
    std::fs::write(&pack, content).unwrap();

    let hidden = HiddenPath::root_of(dir.path(), &point);
    let report = open(&config).await.maintain_keeping(&keeping(&[]), &[], None).await.unwrap();
    assert_eq!(report.deleted_objects, 0);
    drop(hidden);
    point.assert_restores(&config).await;
}

#[tokio::test]
async fn a_pack_that_a_removed_root_has_shared_keeps_its_grace_period() {
    let (dir, config) = folder().await;
    let repository = open(&config).await;
    let expired = TestPoint::range(0..30);
    let kept = TestPoint::range(0..40);
    expired.copy(&repository).await;
    kept.copy(&repository).await;
    repository.maintain_keeping(&keeping(&[&kept]), &[expired.id()], None).await.unwrap();

    let _hidden = HiddenPath::root_of(dir.path(), &kept);
    let report = repository.maintain_keeping(&keeping(&[]), &[], None).await.unwrap();
    assert_eq!(report.deleted_objects, 0);
}

#[tokio::test]
async fn a_damaged_root_does_not_stand_in_for_the_repaired_one() {
    let (dir, mut config) = folder().await;
    config.tuning.orphan_grace = Duration::ZERO;
    let repository = open(&config).await;
    let point = TestPoint::range(0..30);
    point.copy(&repository).await;
    let damaged_root = files(dir.path(), "points").remove(0);
    std::fs::remove_file(&files(dir.path(), "packs")[0]).unwrap();
    point.copy(&repository).await;

    let repaired_root = files(dir.path(), "points").into_iter().find(|root| *root != damaged_root);
    let hidden = HiddenPath::new(repaired_root.unwrap());
    let report = repository.maintain_keeping(&keeping(&[&point]), &[], None).await.unwrap();
    assert!(report.obstacle.is_some());
    drop(hidden);
    point.assert_restores(&config).await;
}

#[tokio::test]
async fn a_pack_that_is_not_listed_costs_no_other() {
    let (dir, mut config) = folder().await;
    config.tuning.orphan_grace = Duration::ZERO;
    let repository = open(&config).await;
    let point = TestPoint::range(0..30);
    point.copy(&repository).await;

    let hidden = HiddenPath::new(files(dir.path(), "packs").remove(0));
    for _ in 0..2 {
        let report = repository.maintain_keeping(&keeping(&[&point]), &[], None).await.unwrap();
        assert_eq!((report.incomplete, report.deleted_objects), (vec![point.id()], 0));
    }
    drop(hidden);
    assert_eq!(repository.survey().await.unwrap().damaged_points, []);
}

fn empty_listing(request: &Request) -> Reply {
    if request.parameter("comp").is_some() {
        return Reply::new(200, "<EnumerationResults><Blobs/><NextMarker/></EnumerationResults>");
    }
    Reply::new(200, "<ListVersionsResult><IsTruncated>false</IsTruncated></ListVersionsResult>")
}

fn hide_roots(case: &Case) {
    case.proxy.intercept(|request| request.is("GET", "points%2F").then(|| empty_listing(request)));
}

pub(crate) async fn an_empty_listing_of_roots_deletes_nothing(case: Case) {
    let mut config = case.config();
    (config.tuning.orphan_grace, config.tuning.list_page_len) = (Duration::ZERO, 1000);
    let repository = open(&config).await;
    let expired = TestPoint::range(50..60);
    let kept = TestPoint::range(0..30);
    expired.copy(&repository).await;
    kept.copy(&repository).await;
    let known = keeping(&[&kept]);

    // Only the second listing of the run is short.
    let listings = AtomicUsize::new(0);
    case.proxy.intercept(move |request| {
        let is_short =
            request.is("GET", "points%2F") && listings.fetch_add(1, Ordering::Relaxed) == 1;
        is_short.then(|| empty_listing(request))
    });
    let report = repository.maintain_keeping(&known, &[expired.id()], None).await.unwrap();
    assert!(report.obstacle.is_some() && report.deleted_objects == 1, "{report:?}");

    hide_roots(&case);
    for _ in 0..2 {
        let report = open(&config).await.maintain_keeping(&known, &[], None).await.unwrap();
        assert!(report.obstacle.is_some() && report.deleted_objects == 0, "{report:?}");
    }

    for folder in ["packs%2F", "points%2F"] {
        let is_first = AtomicBool::new(true);
        case.proxy.intercept(move |request| {
            let is_short = request.is("GET", folder) && is_first.swap(false, Ordering::Relaxed);
            is_short.then(|| empty_listing(request))
        });
        let verified = repository.verify(100, 0, &drop).await;
        assert!(matches!(verified, Err(OffsiteError::ShortListing { .. })), "{verified:?}");
    }
    case.proxy.behave();
    kept.assert_restores(&config).await;
}

pub(crate) async fn packs_stay_locked_while_their_root_is_not_listed(case: Case) {
    let point = TestPoint::range(0..30);
    let packs = point.copy(&open(&locked(case.config(), DAY)).await).await.point.packs;

    hide_roots(&case);
    let longer = open(&locked(case.config(), DAY * 30)).await;
    let report = longer.maintain_keeping(&keeping(&[&point]), &[], None).await.unwrap();
    assert_eq!((report.renewed_objects, report.deleted_objects), (packs, 0));
}
