//! Damage in folders: it outlives the cache, and repairs use every intact copy of a record.

use std::fs::File;
use std::path::Path;
use std::time::SystemTime;

use outrider_offsite::{Repository, TargetConfig};
use outrider_proto::ids::PointId;
use outrider_proto::time::HOUR;

use crate::fixture::{TestPoint, files, open};
use crate::folders::{flip_byte, folder};

async fn without_cache(config: &TargetConfig) -> Repository {
    open(&TargetConfig { cache_dir: None, ..config.clone() }).await
}

async fn verify(config: &TargetConfig) -> Vec<PointId> {
    without_cache(config).await.verify(100, 0, &drop).await.unwrap().survey.damaged_points
}

#[tokio::test]
async fn a_point_is_restored_and_repaired_from_the_packs_of_another() {
    let (dir, config) = folder().await;
    let (old, new) = (TestPoint::range(0..5), TestPoint::range(0..6));
    old.copy(&open(&config).await).await;
    let pack = files(dir.path(), "packs").remove(0);
    flip_byte(&pack, |len| len / 2);
    assert_eq!(verify(&config).await, [old.id()]);
    assert_eq!(without_cache(&config).await.repair(&[old.id()], &[], None).await.unwrap(), 0);

    // This cache has not seen the damage.
    new.copy(&open(&config).await).await;
    new.assert_restores(&config).await;
    old.assert_restores(&config).await;
    assert_eq!(without_cache(&config).await.repair(&[old.id()], &[], None).await.unwrap(), 1);
    assert_eq!(verify(&config).await, []);
    without_cache(&config).await.write_stream(&[old.id()], &mut Vec::new()).await.unwrap();

    // No machine remembers which root has replaced the damaged one.
    let repository = without_cache(&config).await;
    for expected in [1, 0] {
        assert_eq!(repository.repair(&[], &[], None).await.unwrap(), expected);
        repository.maintain(&[new.id()], None).await.unwrap();
    }
    assert!(!pack.exists() && files(dir.path(), "damage").is_empty());
    old.assert_restores(&config).await;
}

#[tokio::test]
async fn damage_outside_of_records_is_repaired_from_the_target_alone() {
    let damages: [fn(&Path); 3] = [
        |dir| flip_byte(&files(dir, "packs")[0], |len| len - 30),
        |dir| flip_byte(&files(dir, "points")[0], |len| len - 1),
        |dir| {
            let pack = File::options().write(true).open(&files(dir, "packs")[0]).unwrap();
            pack.set_len(pack.metadata().unwrap().len() - 30).unwrap();
        },
    ];
    for damage in damages {
        let ((dir, config), point) = (folder().await, TestPoint::range(0..25));
        point.copy(&open(&config).await).await;
        damage(dir.path());
        assert_eq!(verify(&config).await, [point.id()]);
        without_cache(&config).await.repair(&[point.id()], &[], None).await.unwrap();
        assert_eq!(verify(&config).await, []);
        point.assert_restores(&config).await;
    }
}

#[tokio::test]
async fn a_repair_combines_the_fabric_with_a_damaged_pack() {
    let ((dir, config), point) = (folder().await, TestPoint::range(0..5));
    point.copy(&open(&config).await).await;
    flip_byte(&files(dir.path(), "packs")[0], |len| len / 2);
    assert_eq!(verify(&config).await, [point.id()]);
    let home = TestPoint::range(1..4);
    open(&config).await.repair(&[point.id()], &[], Some(&home)).await.unwrap();
    point.assert_restores(&config).await;
}

#[tokio::test]
async fn a_cache_does_not_vouch_for_a_file_that_was_replaced() {
    for kind in ["packs", "points"] {
        let ((dir, config), point) = (folder().await, TestPoint::range(0..5));
        point.copy(&open(&config).await).await;
        let file = files(dir.path(), kind).remove(0);
        let replace = |content: &[u8], hours: u32| {
            std::fs::write(&file, content).unwrap();
            let opened = File::options().write(true).open(&file).unwrap();
            opened.set_modified(SystemTime::now() - HOUR * hours).unwrap();
        };
        let (repository, content) = (open(&config).await, std::fs::read(&file).unwrap());
        replace(&vec![7; content.len()], 1);
        point.copy(&repository).await;
        point.assert_restores(&config).await;
        assert_eq!(repository.survey().await.unwrap().damaged_objects.len(), 1);
        replace(&content, 2);
        assert_eq!(repository.survey().await.unwrap().damaged_objects.len(), 0);
    }
}
