//! Streams, with bad spots.

use outrider_offsite::{OffsiteError, StreamReport, TargetConfig};
use outrider_proto::ids::PointId;
use outrider_repository::ReadBackend;

use crate::fixture::{TestPoint, config, files, open};
use crate::folders::{flip_byte, folder};

/// Two points without common records, and their stream.
async fn written(from: &TargetConfig) -> ([TestPoint; 2], Vec<u8>, StreamReport) {
    let points = [TestPoint::range(0..40), TestPoint::range(40..80)];
    let (repository, mut stream) = (open(from).await, Vec::new());
    for point in &points {
        point.copy(&repository).await;
    }
    let report = repository.write_stream(&points.each_ref().map(TestPoint::id), &mut stream).await;
    (points, stream, report.unwrap())
}

async fn read(mut stream: &[u8], to: &TargetConfig) -> StreamReport {
    open(to).await.read_stream(&mut stream).await.unwrap()
}

async fn lost_records(point: &TestPoint, target: &TargetConfig) -> usize {
    let uncached = TargetConfig { cache_dir: None, ..target.clone() };
    let (reader, mut lost) = (open(&uncached).await.reader(&[point.id()]).await.unwrap(), 0);
    for id in point.records.keys() {
        lost += usize::from(reader.get(&[*id]).await.is_err());
    }
    lost
}

fn position(stream: &[u8], part: &[u8]) -> usize {
    stream.windows(part.len()).position(|window| window == part).unwrap()
}

#[tokio::test]
async fn a_stream_carries_points_and_is_a_tar_archive() {
    let ((_from, from), (dir, to)) = (folder().await, folder().await);
    let (points, stream, report) = written(&from).await;
    open(&from).await.write_stream(&[PointId::random()], &mut Vec::new()).await.unwrap_err();
    for mut junk in [&b""[..], b"junk", &[b'x'; 1024], &[0; 4096]] {
        let error = open(&to).await.read_stream(&mut junk).await.unwrap_err();
        assert!(matches!(error, OffsiteError::InvalidStream { .. }), "{error}");
    }
    let short = read(&stream[..stream.len() * 3 / 4], &to).await;
    assert!(short.points == [points[0].id()] && !short.problems.is_empty(), "{short:?}");
    let padded = [&stream[..position(&stream, b"ORP1") + 512], &[0; 4096]].concat();
    assert_eq!(read(&padded, &to).await.damaged, [points[1].id()]);
    assert!(read(&stream.repeat(2), &to).await.problems.is_empty());
    assert_eq!(read(&[&stream[..], &[0; 9000], b"rest"].concat(), &to).await, report);
    assert_eq!(files(dir.path(), "points").len(), 2);

    let unpacked = tempfile::tempdir().unwrap();
    tar::Archive::new(&stream[..]).unpack(&unpacked).unwrap();
    for point in &points {
        point.assert_restores(&to).await;
        point.assert_restores(&config(unpacked.path().to_str().unwrap())).await;
    }
}

#[tokio::test]
async fn a_bad_spot_costs_only_its_own_records_and_a_sound_stream_repairs_it() {
    let (_from, from) = folder().await;
    let ([first, second], stream, sound) = written(&from).await;
    let chunk = first.records.values().find(|record| record.clear().is_empty()).unwrap();
    let (data, root) = (position(&stream, chunk.bytes()) + 200, position(&stream, b"ORP1"));
    for (spot, replacement, lost) in [
        (data..data + 100, &[7; 100][..], 1),
        (data..data + 333, &[], 1),
        (data..data, &[7; 77], 1),
        (0..512, &[0; 512], 0),
        (1024..1536, &[0; 512], 0),
        (root - 512..root + 512, &[0; 1024], 0),
    ] {
        let bad = [&stream[..spot.start], replacement, &stream[spot.end..]].concat();
        let (_dir, to) = folder().await;
        let report = read(&bad, &to).await;
        assert_eq!(
            (report.problems.len(), report.damaged),
            (1, vec![first.id(); lost]),
            "{spot:?}"
        );
        assert_eq!(lost_records(&first, &to).await, lost);
        second.assert_restores(&to).await;
        assert_eq!(read(&stream, &to).await, sound);
        first.assert_restores(&to).await;
    }
}

#[tokio::test]
async fn a_corrupt_pack_does_not_end_a_stream_and_is_replaced_from_one() {
    let ((dir, from), (_to, to)) = (folder().await, folder().await);
    let (points, stream, sound) = written(&from).await;
    flip_byte(&files(dir.path(), "packs")[0], |_| 150);
    open(&from).await.verify(100, 0, &drop).await.unwrap();
    let mut second = Vec::new();
    let report = open(&from).await.write_stream(&sound.points, &mut second).await.unwrap();
    assert_eq!((report.points.len(), report.damaged.len()), (1, 1));
    assert_eq!(read(&second, &to).await.damaged, report.damaged);
    assert_eq!(lost_records(&points[0], &to).await + lost_records(&points[1], &to).await, 1);

    assert_eq!(read(&stream, &from).await, sound);
    assert_eq!(open(&from).await.verify(100, 0, &drop).await.unwrap().survey.damaged_points, []);
}

#[tokio::test]
async fn a_pack_without_its_index_keeps_its_records() {
    let (dir, from) = folder().await;
    let (points, ..) = written(&from).await;
    files(dir.path(), "packs").iter().for_each(|pack| flip_byte(pack, |len| len - 30));
    points[0].assert_restores(&from).await;
}
