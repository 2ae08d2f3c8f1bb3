//! Sends the input to an NBD server that exports an empty disk of a recovery point.
#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use outrider_export::nbd::server::{NbdExport, serve};
use outrider_files::PointDisk;
use outrider_fuzz::{RUNTIME, Records, converse, golden, scratch, sealer, write_seeds};
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::Manifest;

static DISK: LazyLock<Arc<PointDisk>> = LazyLock::new(|| {
    let sample = golden("manifests").remove(0);
    let (mut manifest, _) =
        postcard::take_from_bytes::<Manifest>(&sample[2..]).expect("a manifest");
    manifest.links_mut().for_each(|(_, id)| *id = ChunkId::HOLE);
    manifest.disks[0].size = 1 << 20;
    Arc::new(
        outrider_files::disks(Arc::new(Records(Vec::new())), sealer(), &manifest, 1 << 20)
            .remove(0),
    )
});

fuzz_target!(init: write_seeds("nbd", seeds()), |input: &[u8]| {
    RUNTIME.block_on(async {
        let folder = scratch();
        let socket = folder.path().join("socket");
        let export = NbdExport { name: "d".into(), disk: Arc::clone(&DISK), last: 0.into() };
        let _server = serve(&socket, vec![export]).expect("it listens");
        converse(tokio::net::UnixStream::connect(socket).await.expect("connected"), input).await;
    });
});

/// A negotiation, a request of each type, and the end.
fn seeds() -> Vec<Vec<u8>> {
    let option = |code: u32, data: &[u8]| {
        [&b"IHAVEOPT"[..], &code.to_be_bytes(), &(data.len() as u32).to_be_bytes(), data].concat()
    };
    let request = |code: u8| {
        [&[0x25, 0x60, 0x95, 0x13, 0, 0, 0, code][..], &[0; 16], &8_u32.to_be_bytes()].concat()
    };
    let go = option(7, &[0, 0, 0, 1, b'd', 0, 1, 0, 3]);
    let start = [vec![0, 0, 0, 3], option(8, &[]), option(10, b"base:allocation"), go].concat();
    (0..8).map(|code| [start.clone(), request(code), request(2)].concat()).collect()
}
