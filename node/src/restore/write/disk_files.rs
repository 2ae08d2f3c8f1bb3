//! Decides which disk files a restore writes, and which of them are children of others. Pure.
//!
//! Without checkpoints, each disk is one file. With them, each layer is a file: the first of a
//! chain is a full disk, and the others are differencing disks over the file of the layer that they
//! follow.

use std::path::Path;

use outrider_proto::ids::{CheckpointId, ChunkId};
use outrider_proto::manifest::{DiskManifest, FrozenLayer, ImageFormat, Layer, Manifest};

use crate::restore::safe_name;

/// A disk file to be written.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DiskFile {
    /// File name without folders.
    pub(crate) name: String,
    pub(crate) slot: String,
    /// The disk as the file shows it, with only this layer.
    pub(crate) disk: DiskManifest,
    /// Index of its parent file, which precedes it.
    pub(crate) over: Option<usize>,
    /// The checkpoint that the disk belongs to; `None` for the VM's own disk.
    pub(crate) checkpoint: Option<CheckpointId>,
}

/// How the files of disks are named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskNames {
    /// As in the recovery point.
    Own,
    /// Each disk but the first gets its number, as in `data-1.vhdx`.
    Numbered,
}

/// The files of the disks at the point, without checkpoints.
pub(crate) fn flat(
    manifest: &Manifest,
    names: DiskNames,
    extension: impl Fn(&DiskManifest) -> &'static str,
) -> Vec<DiskFile> {
    let mut files: Vec<DiskFile> = Vec::with_capacity(manifest.disks.len());
    for (index, disk) in manifest.disks.iter().enumerate() {
        files.push(DiskFile {
            name: unique_name(&files, format!("{}.{}", stem(disk, index, names), extension(disk))),
            slot: disk.slot.clone(),
            disk: with_only_layer(disk, disk.layers.last().copied()),
            over: None,
            checkpoint: None,
        });
    }
    files
}

/// The files of the disks with all checkpoints, parents before children.
pub(crate) fn with_checkpoints(
    manifest: &Manifest,
    names: DiskNames,
    extension: impl Fn(&DiskManifest) -> &'static str,
) -> Vec<DiskFile> {
    let tree = &manifest.tree;
    // A point without checkpoints has no lists of layers.
    if tree.layers.is_empty() && tree.former.is_empty() {
        return flat(manifest, names, extension);
    }

    let present_disks =
        manifest.disks.iter().zip(&tree.layers).map(|(disk, layers)| (disk, layers, true));
    let former_disks = tree.former.iter().map(|former| (&former.disk, &former.layers, false));

    let mut files: Vec<DiskFile> = Vec::new();
    for (index, (disk, layers, is_present)) in present_disks.chain(former_disks).enumerate() {
        let first_file = files.len();
        let stem = stem(disk, index, names);
        let name = |files: &[DiskFile], over: Option<usize>, id: String| {
            let wanted = match over {
                None if files.len() == first_file => format!("{stem}.{}", extension(disk)),
                None => format!("{stem}_{id}.{}", extension(disk)),
                Some(_) => format!("{stem}_{id}.{}", child_extension(disk)),
            };
            unique_name(files, wanted)
        };

        // Layers have the order of the checkpoints, parents first. The file of a layer therefore
        // has the layer's index.
        for (at, layer) in layers.iter().enumerate() {
            let over = tree.parent_of(layers, at).map(|parent| first_file + parent);
            files.push(DiskFile {
                name: name(&files, over, layer.checkpoint.to_string()),
                slot: disk.slot.clone(),
                disk: with_only_layer(disk, disk.layers.get(at).copied()),
                over,
                checkpoint: Some(layer.checkpoint),
            });
        }

        if is_present {
            let over = current_parent(manifest, layers).map(|parent| first_file + parent);
            files.push(DiskFile {
                name: name(&files, over, manifest.point.to_string()),
                slot: disk.slot.clone(),
                disk: with_only_layer(disk, disk.layers.last().copied()),
                over,
                checkpoint: None,
            });
        }
    }
    files
}

fn current_parent(manifest: &Manifest, layers: &[FrozenLayer]) -> Option<usize> {
    manifest.tree.layer_at(layers, manifest.tree.current)
}

fn with_only_layer(disk: &DiskManifest, layer: Option<Layer>) -> DiskManifest {
    DiskManifest { layers: layer.into_iter().collect(), ..disk.clone() }
}

/// The name, with a number added if an earlier file has the same one: disks of a VM may come from
/// several folders, and Windows ignores case in names.
fn unique_name(before: &[DiskFile], name: String) -> String {
    let taken: Vec<&str> = before.iter().map(|f| f.name.as_str()).collect();
    unlike(&taken, name)
}

/// Like [`unique_name`], for plain names.
pub(crate) fn unlike(taken: &[impl AsRef<str>], name: String) -> String {
    let is_free = |name: &str| {
        let name = name.to_lowercase();
        taken.iter().all(|taken| taken.as_ref().to_lowercase() != name)
    };
    if is_free(&name) {
        return name;
    }

    let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));
    let mut numbered = (2_u32..).map(|n| format!("{stem} ({n}).{extension}"));
    numbered.find(|name| is_free(name)).unwrap_or_default()
}

fn stem(disk: &DiskManifest, index: usize, names: DiskNames) -> String {
    let name = safe_name(&disk.file_name, "disk");
    let stem =
        Path::new(&name).file_stem().map(|s| s.to_string_lossy().into_owned()).unwrap_or_default();

    if names == DiskNames::Numbered && index > 0 { format!("{stem}-{index}") } else { stem }
}

fn child_extension(disk: &DiskManifest) -> &'static str {
    match disk.format {
        ImageFormat::Vhd => "avhd",
        ImageFormat::Vhdx | ImageFormat::Raw => "avhdx",
    }
}

/// The root of the tree of a file's parent.
pub(crate) fn parent_root(files: &[DiskFile], file: &DiskFile) -> Option<ChunkId> {
    let parent = files.get(file.over?)?;
    parent.disk.layers.last().map(|layer| layer.root)
}

#[cfg(test)]
pub(crate) mod tests {
    use outrider_proto::ids::{ChunkId, DiskId};
    use outrider_proto::manifest::{CheckpointFacts, CheckpointTree, FormerDisk, SavedCheckpoint};

    use super::*;

    fn id(n: u8) -> CheckpointId {
        CheckpointId::from_bytes([n; 16])
    }

    pub(crate) fn disk(name: &str, layers: &[u8]) -> DiskManifest {
        let layer = |n: &u8| Layer { root_level: 1, root: ChunkId([*n; 32]) };
        DiskManifest {
            disk_id: DiskId::random(),
            slot: name.into(),
            file_name: format!("{name}.vhdx"),
            size: 1 << 20,
            logical_sector: 512,
            physical_sector: 4096,
            block_size: 1 << 20,
            fixed: false,
            layers: layers.iter().map(layer).collect(),
            excluded: vec![],
            format: ImageFormat::Vhdx,
        }
    }

    fn frozen(checkpoints: &[u8]) -> Vec<FrozenLayer> {
        let layer =
            |n: &u8| FrozenLayer { checkpoint: id(*n), file_name: String::new(), written: vec![] };
        checkpoints.iter().map(layer).collect()
    }

    /// Checkpoint 1 has two children, 2 and 3, and the VM follows 3. The second disk was added
    /// after 1; the third exists only at 2.
    fn manifest() -> Manifest {
        let mut manifest = crate::restore::check::location::tests::manifest();
        manifest.disks = vec![disk("os", &[1, 2, 3, 9]), disk("data", &[2, 9])];
        let saved = |n: u8, parent: Option<u8>| SavedCheckpoint {
            id: id(n),
            parent: parent.map(id),
            name: format!("cp{n}"),
            config: vec![],
            facts: CheckpointFacts::default(),
        };
        manifest.tree.checkpoints = vec![saved(1, None), saved(2, Some(1)), saved(3, Some(1))];
        manifest.tree.current = Some(id(3));
        manifest.tree.layers = vec![frozen(&[1, 2, 3]), frozen(&[2])];
        manifest.tree.former = vec![FormerDisk { disk: disk("old", &[2]), layers: frozen(&[2]) }];
        manifest
    }

    #[test]
    fn each_layer_is_a_file_over_the_one_that_it_follows() {
        let files = with_checkpoints(&manifest(), DiskNames::Own, |_| "vhdx");
        let shape: Vec<_> = files
            .iter()
            .map(|f| (f.slot.as_str(), f.checkpoint.map(|c| c.to_bytes()[0]), f.over))
            .collect();
        assert_eq!(
            shape,
            [
                ("os", Some(1), None),
                ("os", Some(2), Some(0)),
                ("os", Some(3), Some(0)),
                ("os", None, Some(2)),
                // Its parent, checkpoint 3, lacks this disk: a full disk.
                ("data", Some(2), None),
                ("data", None, None),
                ("old", Some(2), None),
            ]
        );
        let mut names: Vec<_> = files.iter().map(|f| f.name.clone()).collect();
        assert_eq!((names[0].as_str(), names[4].as_str()), ("os.vhdx", "data.vhdx"));
        assert!(names[1].ends_with(".avhdx") && names[5].ends_with(".vhdx"), "{names:?}");
        names.sort();
        names.dedup();
        assert_eq!(names.len(), files.len(), "no two files of one name");
    }

    #[test]
    fn no_two_disks_become_one_file_whatever_they_were_called() {
        let mut manifest = manifest();
        manifest.disks = vec![disk("data-1", &[1]), disk("data", &[2]), disk("DATA-1", &[3])];
        manifest.disks[2].file_name = "Data.VHDX".into();
        manifest.tree = CheckpointTree::default();
        manifest.tree.layers = vec![vec![]; 3];
        let named = |names| {
            Vec::from_iter(flat(&manifest, names, |_| "vhdx").into_iter().map(|file| file.name))
        };
        assert_eq!(named(DiskNames::Own), ["data-1.vhdx", "data.vhdx", "Data (2).vhdx"]);
        assert_eq!(named(DiskNames::Numbered), ["data-1.vhdx", "data-1 (2).vhdx", "Data-2.vhdx"]);
        manifest.disks[1].file_name = "DATA.vhdx".into();
        let files = with_checkpoints(&manifest, DiskNames::Own, |_| "vhdx");
        let mut names: Vec<_> = files.iter().map(|file| file.name.to_lowercase()).collect();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 3, "{files:?}");
    }

    #[test]
    fn flat_each_disk_is_its_last_layer() {
        let files = flat(&manifest(), DiskNames::Own, |_| "vhdx");
        let roots: Vec<_> = files.iter().map(|f| f.disk.layers[0].root.0[0]).collect();
        assert_eq!(roots, [9, 9]);
        assert!(files.iter().all(|f| f.over.is_none() && f.checkpoint.is_none()));
    }
}
