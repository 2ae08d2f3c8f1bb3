use proptest::prelude::*;

use super::*;
use crate::golden::sealer;
use crate::page::{Links, Patch};
use crate::tree;

const BLOCKS: usize = 16;

fn base() -> (Vec<u8>, Record) {
    let mut plain = vec![0; BLOCKS * BLOCK_LEN];
    blake3::Hasher::new().finalize_xof().fill(&mut plain);
    let record = sealer().seal_base(sealer().chunk_id(&plain), &plain).unwrap();
    (plain, record)
}

fn patched(base: &Record, fingerprints: &[u8], plain: &[u8]) -> Option<(ChunkRef, [Record; 2])> {
    let blocks = sealer().diff(base.id(), fingerprints, plain)?;
    let blocks = sealer().seal_base(sealer().chunk_id(&blocks), &blocks).unwrap();
    let patch = Some(Patch { base: base.id(), blocks: blocks.id() });
    Some((ChunkRef { id: sealer().chunk_id(plain), patch }, [base.clone(), blocks]))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_patch_holds_the_changed_blocks_and_those_with_damaged_fingerprints(
        flipped in prop::collection::btree_set(0..BLOCKS * BLOCK_LEN, 1..14),
        damaged in prop::collection::btree_set(0..BLOCKS * FINGERPRINT_LEN, 0..3),
    ) {
        let (mut plain, base) = base();
        let (mut fingerprints, mut blocks) = (base.clear().to_vec(), std::collections::BTreeSet::new());
        for (bytes, places, unit) in [(&mut plain, flipped, BLOCK_LEN), (&mut fingerprints, damaged, FINGERPRINT_LEN)] {
            for at in places {
                bytes[at] ^= 1;
                blocks.insert(at / unit);
            }
        }
        let patch = patched(&base, &fingerprints, &plain);
        prop_assert_eq!(patch.is_some(), blocks.len() <= BLOCKS / 2);
        if let Some((chunk, records)) = patch {
            prop_assert_eq!(records[1].header().plain_len as usize, 2 + blocks.len() * BLOCK_LEN);
            prop_assert!(records[1].clear().is_empty(), "a patch cannot be a base");
            prop_assert!(sealer().open_chunk(chunk, &mut &records[..]).unwrap() == plain);
        }
    }
}

#[test]
fn fingerprints_of_another_chunk_or_position_match_nothing() {
    let (mut plain, base) = base();
    plain[0] ^= 1;
    let similar = sealer().seal_base(sealer().chunk_id(&plain), &plain).unwrap();
    plain[BLOCK_LEN] ^= 1;
    assert_eq!(sealer().diff(base.id(), similar.clear(), &plain), None);
    let mut shifted = base.clear().to_vec();
    shifted.rotate_left(FINGERPRINT_LEN);
    plain.rotate_left(BLOCK_LEN);
    assert_eq!(sealer().diff(base.id(), &shifted, &plain), None);
}

#[test]
fn a_patch_that_gives_other_content_than_its_page_names_is_refused() {
    let (mut plain, base) = base();
    plain[0] ^= 1;
    let (chunk, records) = patched(&base, base.clear(), &plain).unwrap();
    let id = ChunkId([1; 32]);
    assert_eq!(
        sealer().open_chunk(ChunkRef { id, ..chunk }, &mut &records[..]),
        Err(SealError::WrongContent { id })
    );
    assert!(sealer().open_chunk(chunk, &mut &records[..1]).is_err());
}

#[test]
fn golden_patches_never_change() {
    let (mut plain, base) = base();
    plain[9 * BLOCK_LEN] ^= 1;
    let (chunk, records) = patched(&base, base.clear(), &plain).unwrap();
    let slots = vec![ChunkRef::HOLE, chunk];
    let page = sealer().seal_links(&Links::Leaf(slots.clone())).unwrap();
    assert_eq!(tree::open_page(&sealer(), &page, page.id(), 1).unwrap(), slots);
    assert_eq!(tree::TreeWalk::new([]).visit(&page).unwrap(), records.map(|it| it.id()));
    let samples = [("fingerprints", base.clear()), ("leaf", page.clear())];
    crate::golden::compare(
        "patches-v1.txt",
        &samples.map(|(name, it)| (name.to_owned(), it.to_vec())),
    );
}
