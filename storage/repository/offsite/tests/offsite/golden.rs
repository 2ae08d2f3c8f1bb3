//! A stream that release 0.2.0 wrote: a root, its pack, and their names.

use outrider_offsite::initialize;
use outrider_proto::target::open_description;

use crate::fixture::{TestPoint, config, open, sealer};

const GOLDEN: &[u8] = include_bytes!("../../../../../tests/golden/0.2.0/offsite-stream.tar");

#[tokio::test]
async fn the_golden_stream_restores() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path().to_str().unwrap());
    initialize(&config).await.unwrap();
    let (repository, mut point) = (open(&config).await, TestPoint::range(0..2));
    point.source.id = repository.read_stream(&mut &*GOLDEN).await.unwrap().points[0];
    point.assert_restores(&config).await;

    let stored = repository.points().await.unwrap().points.remove(0).source;
    assert_eq!((stored.manifest, stored.taken_unix_ms), (point.source.manifest, 1_700_000_000_000));
    assert_eq!(stored.wrapped_keys, b"keys");
    assert_eq!(open_description(&stored.description, &sealer()).unwrap().vm_name, "golden");
}
