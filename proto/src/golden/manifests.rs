//! What the golden manifests show at a checkpoint, and the variations of them that are refused.

use super::*;

#[test]
fn a_point_shows_itself_as_of_a_checkpoint() {
    let manifest = manifest_with_tree();
    let tree = &manifest.tree;
    assert_eq!(tree.parent_of(&tree.layers[0], 1), Some(0), "the branch follows the first");
    assert_eq!(tree.layer_at(&tree.former[0].layers, tree.current), None, "it has no such disk");
    let first = manifest.at("before the upgrade").expect("it is held");
    assert_eq!(first.disks.len(), 1);
    assert_eq!(first.disks[0].layers, [Layer { root_level: 2, root: ChunkId([12; 32]) }]);
    assert_eq!(first.config[0].name, "cp.vmcx");
    assert!(first.machine.saved_state && first.machine.security.is_some());
    let branch = manifest.at(&tree.checkpoints[1].id.to_string()).expect("by its GUID");
    let names: Vec<_> = branch.disks.iter().map(|d| d.file_name.as_str()).collect();
    assert_eq!(names, ["os.vhdx", "old.vhd"]);
    assert!(!branch.machine.saved_state && branch.machine.security.is_none());
    let unknown = manifest.at("nothing").expect_err("no such checkpoint").to_string();
    assert!(unknown.contains("before the upgrade") && unknown.contains("branch"), "{unknown}");
    let mut twins = manifest.clone();
    twins.tree.checkpoints[1].name = "before the upgrade".into();
    twins.at("before the upgrade").expect_err("which one?");
}

#[test]
fn trees_that_do_not_fit_their_disks_are_refused() {
    let sealer = sealer();
    type Spoil = fn(&mut Manifest);
    let odd: [(&str, Spoil); 5] = [
        ("two layers of one checkpoint", |m| {
            m.tree.layers[0][1].checkpoint = m.tree.layers[0][0].checkpoint;
        }),
        ("a former disk without its layer", |m| m.tree.former[0].layers.clear()),
        ("a former disk of no checkpoint", |m| {
            m.tree.former[0].layers[0].checkpoint = CheckpointId::from_bytes([99; 16]);
        }),
        ("a former disk's tree of another height", |m| {
            m.tree.former[0].disk.layers[0].root_level = 1;
        }),
        ("a child before its parent", |m| m.tree.checkpoints.swap(0, 1)),
    ];
    for (what, spoil) in odd {
        let mut manifest = manifest_with_tree();
        spoil(&mut manifest);
        let sealed = manifest.seal(&sealer).expect("seals");
        assert!(Manifest::open(&sealer, &sealed).is_err(), "{what}");
    }
}

#[test]
fn formats_that_are_unknown_or_of_too_many_disks_are_refused() {
    let sealer = sealer();
    let manifest = manifest();
    for formats in [vec![9_u8], vec![0, 0]] {
        let clear = manifest.links().encode();
        let mut body = 2u16.to_le_bytes().to_vec();
        body.extend(postcard::to_vec(&manifest).expect("encodes"));
        let section = postcard::to_vec(&formats).expect("encodes");
        body.extend(postcard::to_vec(&[(3_u16, section)].as_slice()).expect("encodes"));
        let id = sealer.id_of(Kind::Page, &clear, &body);
        let sealed = sealer.seal(Kind::Page, id, &clear, &body).expect("seals");
        Manifest::open(&sealer, &sealed).expect_err("formats that do not fit");
    }
}

#[test]
fn sections_of_a_later_release_are_skipped_and_a_tree_that_does_not_fit_is_refused() {
    let sealer = sealer();
    let seal = |manifest: &Manifest, sections: &[(u16, Vec<u8>)]| {
        let clear = manifest.links().encode();
        let mut body = 2u16.to_le_bytes().to_vec();
        body.extend(postcard::to_vec(manifest).expect("encodes"));
        body.extend(postcard::to_vec(sections).expect("encodes"));
        let id = sealer.id_of(Kind::Page, &clear, &body);
        sealer.seal(Kind::Page, id, &clear, &body).expect("seals")
    };
    let plain = manifest();
    let later = seal(&plain, &[(999, vec![1, 2, 3])]);
    assert_eq!(Manifest::open(&sealer, &later).expect("opens"), plain);
    let mut odd = manifest_with_sections();
    odd.tree.layers[0].clear();
    let tree = postcard::to_vec(&odd.tree).expect("encodes");
    Manifest::open(&sealer, &seal(&odd, &[(2, tree)])).expect_err("a layer too many");
}

#[test]
fn the_hardware_of_a_vm_has_a_section_of_its_own() {
    let mut manifest = manifest_with_sections();
    let hardware = Hardware { memory_bytes: 4 << 30, processors: 2, secure_boot: true };
    manifest.machine.hardware = hardware;
    let record = manifest.seal(&sealer()).expect("sealed");
    assert_eq!(Manifest::open(&sealer(), &record).expect("opens"), manifest);
    let section = [9, 7, 0x80, 0x80, 0x80, 0x80, 0x10, 2, 1];
    assert!(sealer().open(&record).expect("opens").ends_with(&section));
}

#[test]
fn the_tree_and_the_manifest_of_a_stream_stay_the_same() {
    let sealer = sealer();
    let mut builder = crate::manifest::StreamTreeBuilder::new(sealer.clone());
    (0..10_000u32)
        .try_for_each(|n| builder.push(sealer.chunk_id(&n.to_le_bytes())))
        .expect("sealed");
    let tree = builder.finish().expect("sealed").expect("a root");
    assert_eq!(tree.root_level, 3);
    let Manifest { point, job, vm, .. } = manifest_with_tree();
    let id = DiskId::from_bytes([7; 16]);
    let stream = crate::manifest::StreamManifest::new(id, "dump".into(), 40_000, tree);
    let manifest = Manifest {
        stream: Some(stream),
        ..Manifest::empty(point, job, vm, "dump".into(), 1 << 20)
    };
    let sealed = manifest.seal(&sealer).expect("seals");
    assert_eq!(Manifest::open(&sealer, &sealed).expect("opens"), manifest);
    compare(
        "streams-v4.txt",
        &[
            ("links".into(), sealed.clear().to_vec()),
            ("manifest".into(), sealer.open(&sealed).expect("opens")),
        ],
    );
}

#[test]
fn a_configuration_file_that_is_a_tree_stays_the_same() {
    let sealer = sealer();
    let root = ChunkId([21; 32]);
    let mut manifest = manifest_with_tree();
    manifest.config[0].size = 64 << 30;
    manifest.config[0].chunks = vec![root];

    let sealed = manifest.seal(&sealer).expect("seals");
    let body = sealer.open(&sealed).expect("opens");
    assert_eq!(body[..2], 6_u16.to_le_bytes(), "earlier releases would take the root for data");
    assert_eq!(Manifest::open(&sealer, &sealed).expect("opens"), manifest);

    let tree = manifest.config[0].tree(manifest.chunk_size).expect("it has many chunks");
    assert_eq!((tree.root, tree.root_level), (root, 3));
    compare(
        "config-trees-v6.txt",
        &[("links".into(), sealed.clear().to_vec()), ("manifest".into(), body)],
    );
}
