//! Reads an off-site repository. If the first byte is odd, the rest is a stream. Otherwise it is a
//! root and, behind a zero byte, its one pack; both get the names that their content has.
#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use outrider_fuzz::{RUNTIME, Records, reseal_record, scratch, sealer, write_seeds};
use outrider_offsite::{PointSource, Repository, TargetConfig, initialize};
use outrider_proto::ids::{FabricId, PointId};
use outrider_proto::page::{Link, Links};
use outrider_proto::record::Kind;
use outrider_repository::ReadBackend;

const PACKS_DIGEST: &str = r#""packs_digest":""#;

fuzz_target!(init: write_seeds("offsite", RUNTIME.block_on(seeds())), |input: &[u8]| {
    let Some((first, rest)) = input.split_first() else { return };
    RUNTIME.block_on(async {
        let folder = scratch();
        let repository = create(folder.path()).await;
        if first & 1 == 1 {
            repository.read_stream(&mut &rest[..]).await.ok();
        } else {
            write_objects(folder.path(), rest);
        }
        read(&repository).await;
    });
});

fn fabric() -> FabricId {
    FabricId::from_bytes([1; 16])
}

fn point() -> PointId {
    PointId::from_bytes([2; 16])
}

async fn create(folder: &Path) -> Repository {
    let url = folder.to_str().expect("Unicode").parse().expect("a folder");
    let config = TargetConfig::new(url, fabric());
    initialize(&config).await.expect("created");
    Repository::open(config).await.expect("opened")
}

/// Whether the point can be read.
async fn read(repository: &Repository) -> bool {
    repository.verify(100, 0, &drop).await.ok();
    repository.write_stream(&[point()], &mut tokio::io::sink()).await.ok();
    let Some(stored) = repository.points().await.ok().and_then(|mut list| list.points.pop()) else {
        return false;
    };
    let Ok(reader) = repository.reader(&[point()]).await else { return false };
    reader.get(&[stored.source.manifest]).await.is_ok()
}

fn write_objects(folder: &Path, input: &[u8]) {
    let digest = |bytes: &[u8]| blake3::hash(bytes).as_bytes()[..16].to_vec();
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let mut header = parts.next().unwrap_or_default().to_vec();
    let mut pack = parts.next().unwrap_or_default().to_vec();
    reseal_record(&mut pack);
    let count =
        pack.last_chunk().map_or(0, |&[a, b, c, d, _, _, _, _]| u32::from_le_bytes([a, b, c, d]));
    let pack_name = digest(&pack[pack.len().saturating_sub(count as usize * 36 + 24)..]);
    let mut keys = header.windows(PACKS_DIGEST.len());
    if let Some(at) = keys.position(|key| key == PACKS_DIGEST.as_bytes()) {
        let value = header[at + PACKS_DIGEST.len()..].iter_mut();
        value.zip(hex::encode(digest(&pack_name)).bytes()).for_each(|(old, new)| *old = new);
    }
    let start = [b"ORP1", &(header.len() as u32).to_le_bytes()[..], &header].concat();
    let root_name = format!("points/{}.{}", point(), hex::encode(digest(&start)));
    let objects = [
        (format!("packs/{}", hex::encode(&pack_name)), pack),
        (root_name, [start, pack_name].concat()),
    ];
    for (name, content) in objects {
        let path = folder.join(fabric().to_string()).join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        std::fs::write(path, content).expect("written");
    }
}

async fn seeds() -> [Vec<u8>; 2] {
    let sealer = sealer();
    let chunk = sealer.seal(Kind::Data, sealer.chunk_id(b"data"), &[], b"data").expect("sealed");
    let clear = Links::Manifest(vec![Link { level: 0, id: chunk.id() }]).encode();
    let manifest = sealer.id_of(Kind::Page, &clear, &[]);
    let records =
        Records(vec![chunk, sealer.seal(Kind::Page, manifest, &clear, &[]).expect("sealed")]);
    let (description, wrapped_keys) = (vec![1], vec![2]);
    let source = PointSource { id: point(), manifest, taken_unix_ms: 1, description, wrapped_keys };
    let (folder, mut stream) = (scratch(), vec![1]);
    let repository = create(folder.path()).await;
    repository.copy_point(&source, &records, &|_| {}).await.expect("copied");
    repository.write_stream(&[point()], &mut stream).await.expect("written");
    let object = |kind| {
        let files = std::fs::read_dir(folder.path().join(fabric().to_string()).join(kind));
        let file = files.expect("a folder").flatten().next().expect("an object");
        std::fs::read(file.path()).expect("read")
    };
    let root = object("points");
    let header = &root[8..8 + usize::from(u16::from_le_bytes([root[4], root[5]]))];
    let objects = [&[0], header, &[0], &object("packs")].concat();
    let again = scratch();
    let repository = create(again.path()).await;
    write_objects(again.path(), &objects[1..]);
    assert!(read(&repository).await, "the names are computed as the product does");
    [stream, objects]
}
