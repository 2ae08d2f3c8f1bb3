//! Copies, retention, repair and streams, in folders.

use std::path::Path;

use outrider_offsite::{OffsiteError, Repository, TargetConfig, initialize};
use outrider_proto::record::{Header, Record};
use outrider_proto::rpc::CopyNote;
use outrider_proto::target::{TargetUrl, Usage};
use outrider_proto::time::DAY;
use tempfile::TempDir;

use crate::fixture::{SkewedClock, TestPoint, config, files, locked, open, point_ids};

pub(crate) async fn folder() -> (TempDir, TargetConfig) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path().to_str().unwrap());
    config.cache_dir = Some(dir.path().join("cache"));
    initialize(&config).await.unwrap();
    (dir, config)
}

pub(crate) fn flip_byte(file: &Path, position: impl FnOnce(usize) -> usize) {
    let mut content = std::fs::read(file).unwrap();
    let at = position(content.len());
    content[at] ^= 1;
    std::fs::write(file, content).unwrap();
}

#[tokio::test]
async fn only_a_fabric_that_began_after_this_one_is_its_successor() {
    let (_dir, config) = folder().await;
    crate::fixture::assert_finds_successor(TargetConfig { cache_dir: None, ..config }).await;
}

#[tokio::test]
async fn an_unreadable_fabric_is_reported_and_hides_no_successor() {
    let (dir, config) = folder().await;
    let config = TargetConfig { cache_dir: None, ..config };
    let (new_fabric, _) = crate::fixture::add_fabric(&config).await;
    let (broken_fabric, _) = crate::fixture::add_fabric(&config).await;

    let roots = dir.path().join(broken_fabric.to_string()).join("points");
    std::fs::remove_dir_all(&roots).unwrap();
    std::fs::write(&roots, "not a folder").unwrap();

    let found = open(&config).await.successors(0).await;
    assert_eq!(found.fabrics, [new_fabric]);
    assert!(found.error.is_some(), "{found:?}");
}

#[tokio::test]
async fn only_what_is_missing_is_sent_and_requests_follow_the_change() {
    let (dir, config) = folder().await;
    let (repository, first) = (open(&config).await, TestPoint::range(0..1000));
    let report = first.copy(&repository).await;
    assert_eq!(report.progress.sent_records, first.records.len() as u64);
    assert_eq!(report.point.packs, files(dir.path(), "packs").len() as u64);
    assert!(repository.usage().writes > 100);

    // Another process, with the same cache.
    let (repository, second) = (open(&config).await, TestPoint::new((0..990).chain(2000..2010)));
    assert_eq!(second.copy(&repository).await.progress.sent_records, 12);
    let (used, estimate) = (repository.usage(), Usage::estimate_copy(1));
    assert_eq!((used.reads, used.deletes), (0, estimate.deletes));
    assert!(used.writes <= estimate.writes + 1 && used.lists <= estimate.lists + 1, "{used:?}");

    assert_eq!(second.copy(&repository).await.progress.sent_bytes, 0);
    assert_eq!((files(dir.path(), "points").len(), files(dir.path(), "leases").len()), (2, 0));
    let listed = repository.points().await.unwrap().points;
    assert!(
        [&first, &second].iter().all(|point| listed.iter().any(|it| it.source == point.source))
    );
    first.assert_restores(&config).await;
    second.assert_restores(&config).await;
}

#[tokio::test]
async fn an_interrupted_copy_is_not_listed_and_keeps_its_packs_for_the_grace_period() {
    let (dir, mut config) = folder().await;
    let clock = SkewedClock::install(&mut config);
    config.tuning.parallel_uploads = 1;
    let (repository, point) = (open(&config).await, TestPoint::range(0..200));
    let (mut broken, head) = (point.clone(), TestPoint::range(0..100));
    broken.records.retain(|id, record| head.records.contains_key(id) || !record.clear().is_empty());
    assert!(matches!(broken.try_copy(&repository).await, Err(OffsiteError::Source(_))));
    assert_eq!(point_ids(&config).await, []);
    assert_eq!(repository.maintain(&[], None).await.unwrap().deleted_objects, 0);

    assert!(point.copy(&open(&config).await).await.progress.known_records >= 70);
    point.assert_restores(&config).await;

    let mut abandoned = TestPoint::range(300..500);
    let head = TestPoint::range(300..400);
    abandoned
        .records
        .retain(|id, record| head.records.contains_key(id) || !record.clear().is_empty());
    abandoned.try_copy(&repository).await.unwrap_err();
    let torn = format!("{}.tmp", files(dir.path(), "packs")[0].display());
    std::fs::write(&torn, "left by a crash").unwrap();
    assert_eq!(repository.maintain(&[], None).await.unwrap().deleted_objects, 0);
    clock.set_ahead(31 * 24);
    assert!(repository.maintain(&[], None).await.unwrap().deleted_objects >= 7);
    assert!(!Path::new(&torn).exists());
    point.assert_restores(&config).await;
}

#[tokio::test]
async fn only_named_points_are_removed_whatever_the_clock_says() {
    let (dir, mut config) = folder().await;
    let clock = SkewedClock::install(&mut config);
    let (repository, old, new) =
        (open(&config).await, TestPoint::range(0..100), TestPoint::range(50..150));
    old.copy(&repository).await;
    new.copy(&repository).await;
    clock.set_ahead(10 * 365 * 24);
    let forgetful = open(&TargetConfig { cache_dir: None, ..config.clone() }).await;
    let report = forgetful.maintain(&[], None).await.unwrap();
    assert_eq!((report.kept.len(), report.deleted_objects), (2, 0));
    old.assert_restores(&config).await;

    let report = repository.maintain(&[old.id()], None).await.unwrap();
    assert_eq!((report.removed, report.kept), (vec![old.id()], vec![new.id()]));
    assert!(report.deleted_objects >= 5);
    new.assert_restores(&config).await;
    let report = repository.maintain(&[new.id()], None).await.unwrap();
    assert_eq!((report.stored_bytes, files(dir.path(), "packs")), (0, vec![]));
}

#[tokio::test]
async fn sparse_packs_are_repacked_after_the_minimum_billed_age() {
    for from_home in [true, false] {
        let (_dir, mut config) = folder().await;
        let clock = SkewedClock::install(&mut config);
        config.min_billed_age = DAY * 90;
        let (old, new) = (TestPoint::range(0..200), TestPoint::new((0..200).step_by(10)));
        let repository = open(&config).await;
        old.copy(&repository).await;
        new.copy(&repository).await;
        let home = from_home.then_some(&new as _);
        let early = repository.maintain(&[old.id()], home).await.unwrap();
        assert_eq!((early.deleted_objects, early.repacked_bytes), (1, 0), "only the root");

        clock.set_ahead(91 * 24);
        let before = repository.usage();
        assert!(repository.maintain(&[], home).await.unwrap().repacked_bytes > 20_000);
        assert_eq!((repository.usage() - before).received_bytes == 0, from_home);
        new.assert_restores(&config).await;
        // A machine without the cache comes to the same end.
        let config = TargetConfig { cache_dir: config.cache_dir.filter(|_| from_home), ..config };
        let repository = open(&config).await;
        repository.maintain(&[], home).await.unwrap();
        let last = repository.maintain(&[], home).await.unwrap();
        assert!(last.stored_bytes < early.stored_bytes / 5, "{last:?}");
        assert_eq!((last.kept, last.incomplete), (vec![new.id()], vec![]));
        new.assert_restores(&config).await;
    }
}

#[tokio::test]
async fn verification_finds_damage_and_another_copy_repairs_it() {
    let damages: [fn(&Path); 5] = [
        |dir| flip_byte(&files(dir, "packs")[0], |_| 200),
        |dir| flip_byte(&files(dir, "packs")[0], |len| len - 30),
        |dir| std::fs::write(&files(dir, "packs")[0], "").unwrap(),
        |dir| std::fs::remove_file(&files(dir, "packs")[0]).unwrap(),
        |dir| flip_byte(&files(dir, "points")[0], |len| len - 1),
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        let (dir, config) = folder().await;
        let (repository, point) = (open(&config).await, TestPoint::range(0..95));
        let packs = point.copy(&repository).await.point.packs;
        assert_eq!(repository.verify(20, 1, &drop).await.unwrap().packs_read, packs.div_ceil(5));
        assert_eq!(repository.verify(100, 1, &drop).await.unwrap().survey.damaged_points, []);
        damage(dir.path());
        // A reader does without the index of a pack, and without the list of a root.
        assert_eq!(point.restore(&config).await.is_ok(), matches!(case, 1 | 4), "{case}");
        assert_eq!(
            repository.verify(100, 1, &drop).await.unwrap().survey.damaged_points,
            [point.id()],
            "{case}"
        );
        assert_eq!(
            repository.maintain(&[], None).await.unwrap().incomplete,
            [point.id()],
            "{case}"
        );
        let reader_sees_it_complete = async || {
            let reader = open(&TargetConfig { cache_dir: None, ..config.clone() }).await;
            let conditions = reader.conditions(&[&point.source]).await.unwrap();
            conditions.get(&point.id()).is_some_and(|condition| condition.is_complete)
        };
        assert!(!reader_sees_it_complete().await, "{case}");

        assert!(point.copy(&open(&config).await).await.progress.sent_records <= 11);
        assert!(reader_sees_it_complete().await, "{case}");
        point.assert_restores(&config).await;
        let repository = open(&config).await;
        assert_eq!(
            repository.verify(100, 1, &drop).await.unwrap().survey.damaged_points,
            [],
            "{case}"
        );
        assert_eq!(repository.maintain(&[], None).await.unwrap().incomplete, []);
        assert_eq!(files(dir.path(), "points").len(), 1);
        point.assert_restores(&config).await;
    }
}

#[tokio::test]
async fn forged_packs_and_roots_displace_nothing_when_a_point_is_repacked() {
    let (dir, config) = folder().await;
    let (old, new) = (TestPoint::range(0..100), TestPoint::new((0..100).step_by(10)));
    let repository = open(&config).await;
    old.copy(&repository).await;
    new.copy(&repository).await;

    // The same ids with valid checksums, but other content.
    let (elsewhere, intruder) = folder().await;
    let mut forged = new.clone();
    forged.source.wrapped_keys = b"junk".to_vec();
    for record in forged.records.values_mut() {
        let header = Header { nonce: [0; 12], ..record.header().clone() };
        *record = Record::decode([&header.encode(), record.payload()].concat().into()).unwrap();
    }
    forged.copy(&open(&intruder).await).await;
    for kind in ["packs", "points"] {
        let into = files(dir.path(), kind).remove(0);
        for file in files(elsewhere.path(), kind) {
            std::fs::rename(&file, into.with_file_name(file.file_name().unwrap())).unwrap();
        }
    }

    assert!(repository.maintain(&[old.id()], Some(&new)).await.unwrap().repacked_bytes > 0);
    assert!(repository.maintain(&[], Some(&new)).await.unwrap().deleted_objects > 0);
    new.assert_restores(&config).await;
    let list = repository.points().await.unwrap();
    assert!(list.points[0].source == new.source || list.alternatives.contains(&new.source));
}

#[tokio::test]
async fn no_pack_is_deleted_while_a_root_is_unreadable() {
    let (dir, mut config) = folder().await;
    (config.cache_dir, config.tuning.orphan_grace) = (None, std::time::Duration::ZERO);
    let (repository, point) = (open(&config).await, TestPoint::range(0..30));
    point.copy(&repository).await;
    let root = &files(dir.path(), "points")[0];
    flip_byte(root, |_| 20);
    let unreadable = repository.points().await.unwrap().unreadable;
    assert_eq!(Vec::from_iter(unreadable.into_keys()), [point.id()]);
    assert_eq!(repository.maintain(&[], None).await.unwrap().deleted_objects, 0);
    flip_byte(root, |_| 20);
    point.assert_restores(&config).await;
}

#[tokio::test]
async fn rotated_disks_are_known_by_identity_wherever_they_are_mounted() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let mut set = config(&format!("disks:{}", path("media").display()));
    for name in ["a", "b", "foreign"] {
        let enrolled = initialize(&config(path(name).to_str().unwrap())).await.unwrap().identity;
        set.identities.extend(enrolled.filter(|_| name != "foreign"));
    }
    let mount = |from: &str, to: &str| std::fs::rename(path(from), path(to)).unwrap();
    std::fs::create_dir(path("media")).unwrap();
    mount("foreign", "media/0");
    assert!(matches!(Repository::open(set.clone()).await, Err(OffsiteError::NotConnected { .. })));

    let point = TestPoint::range(0..30);
    mount("a", "media/usb");
    let first = open(&set).await;
    assert_eq!(first.identity(), Some(set.identities[0]));
    point.copy(&first).await;
    mount("media/usb", "a");
    assert!(point.try_copy(&first).await.unwrap_err().is_transient());
    assert!(!path("media/usb").exists(), "nothing is written to an empty mount point");
    mount("b", "media/usb");
    assert!(first.maintain(&[], None).await.unwrap_err().is_transient());
    assert_eq!(point.copy(&open(&set).await).await.progress.known_records, 0);

    mount("media/usb", "b");
    mount("a", "media/elsewhere");
    point.assert_restores(&set).await;
    let folder = TargetConfig { url: TargetUrl::Folder(path("new").display().to_string()), ..set };
    assert!(matches!(initialize(&folder).await, Err(OffsiteError::NotConnected { .. })));
    assert!(matches!(initialize(&locked(folder, DAY)).await, Err(OffsiteError::Settings { .. })));
}

#[tokio::test]
async fn notes_stay_for_as_long_as_their_point() {
    let (dir, config) = folder().await;
    let (repository, point) = (open(&config).await, TestPoint::range(0..10));
    point.copy(&repository).await;
    let notes = [CopyNote { point_id: point.id().to_string(), revision: 7, ..Default::default() }];
    repository.save_notes(&notes).await.unwrap();
    repository.maintain(&[], None).await.unwrap();
    std::fs::remove_file(&files(dir.path(), "points")[0]).unwrap();
    repository.maintain(&[], None).await.unwrap();
    assert_eq!(repository.notes(Some(point.id())).await.unwrap(), notes);
    repository.maintain(&[point.id()], None).await.unwrap();
    assert_eq!(repository.notes(None).await.unwrap(), []);
}

#[tokio::test]
async fn a_lookup_goes_a_day_after_it_was_written_if_its_point_is_gone() {
    let (_dir, mut config) = folder().await;
    let clock = SkewedClock::install(&mut config);
    let (repository, kept) = (open(&config).await, TestPoint::range(0..1));
    kept.copy(&repository).await;
    repository.add_lookup("ab", kept.id()).await;
    repository.add_lookup("ab", TestPoint::range(1..2).id()).await;
    repository.maintain(&[], None).await.unwrap();
    assert_eq!(repository.look_up("ab").await.unwrap().len(), 2);
    clock.set_ahead(25);
    repository.maintain(&[], None).await.unwrap();
    assert_eq!(repository.look_up("ab").await.unwrap(), [kept.id()]);
}

#[tokio::test]
async fn a_folder_that_lacks_its_newest_root_or_note_needs_a_survey() {
    for lost in ["points", "notes"] {
        let (dir, config) = folder().await;
        let (repository, point) = (open(&config).await, TestPoint::range(0..10));
        point.copy(&repository).await;
        let note = CopyNote { point_id: point.id().to_string(), revision: 7, ..Default::default() };
        repository.save_notes(std::slice::from_ref(&note)).await.unwrap();
        repository.check_newest(Some(point.id()), Some(note.clone())).await.unwrap();
        assert!(!repository.needs_survey());
        std::fs::remove_file(&files(dir.path(), lost)[0]).unwrap();
        repository.check_newest(Some(point.id()), Some(note)).await.unwrap();
        assert!(repository.needs_survey(), "{lost}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn a_hung_disk_does_not_stop_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = config(&format!("disks:{}", dir.path().display()));
    let sound = config(dir.path().join("b").to_str().unwrap());
    set.identities.extend(initialize(&sound).await.unwrap().identity);
    // Opening a pipe blocks until it has a writer.
    let hung = dir.path().join(format!("a/{}/identity", set.fabric));
    std::fs::create_dir_all(hung.parent().unwrap()).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&hung).status().unwrap().success());

    let point = TestPoint::range(0..30);
    point.copy(&open(&set).await).await;
    point.assert_restores(&sound).await;
    std::fs::write(hung, "").unwrap();
}

#[tokio::test]
async fn no_pack_is_deleted_while_the_lease_of_a_copy_is_unreadable() {
    let (dir, config) = folder().await;
    let (repository, point) = (open(&config).await, TestPoint::range(0..10));
    point.copy(&repository).await;
    let packs = files(dir.path(), "packs");

    let leases = packs[0].parent().unwrap().with_file_name("leases");
    let lease = leases.join(format!("copy.{}", "ab".repeat(16)));
    std::fs::create_dir_all(leases).unwrap();
    std::fs::write(&lease, [0; 32]).unwrap();
    let error = repository.maintain(&[point.id()], None).await.unwrap_err();
    assert!(error.to_string().contains("leases/copy."), "{error}");
    assert_eq!(files(dir.path(), "packs"), packs);

    std::fs::remove_file(lease).unwrap();
    repository.maintain(&[point.id()], None).await.unwrap();
    assert!(files(dir.path(), "packs").is_empty());
}

#[tokio::test]
async fn a_verification_reports_its_progress_after_each_pack() {
    let (_dir, config) = folder().await;
    let repository = open(&config).await;
    let packs = TestPoint::range(0..95).copy(&repository).await.point.packs;

    let (sender, receiver) = std::sync::mpsc::sync_channel(1000);
    let record = move |progress| sender.try_send(progress).unwrap();
    let bytes_read = repository.verify(100, 0, &record).await.unwrap().bytes_read;

    let steps: Vec<_> = receiver.try_iter().collect();
    assert_eq!(steps.len() as u64, packs + 1);
    assert!(steps.iter().all(|step| step.total_bytes == bytes_read), "{steps:?}");
    assert!(steps.is_sorted_by_key(|step| step.done_bytes), "{steps:?}");
    assert_eq!(steps.last().unwrap().done_bytes, bytes_read);
}
