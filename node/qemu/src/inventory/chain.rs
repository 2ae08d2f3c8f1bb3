//! The backing chains of a VM's disks, and the identities of their files.

use std::fs::Metadata;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrider_hypervisor::history::ImageFile;
use outrider_process::runtime::blocking;

use crate::definition::options::{address_of_json, file_of_json};
use crate::inventory::machine::Machine;
use crate::monitor::blocks::{self, BlockDisk, DirtyBitmap};
use crate::monitor::commands;
use crate::monitor::qmp::QmpError;
use crate::monitor::replies::{BlockGraphInfo, BlockNode};

/// Timeout for reading a file's attributes. Its volume may not answer.
const STAT_TIMEOUT: Duration = Duration::from_secs(5);
/// More nodes than any backing chain has; bounds the walk if QEMU's answer has a cycle.
const MAX_DEPTH: usize = 1024;

/// An image of a backing chain, as QEMU reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChainLink {
    pub(crate) node: String,
    /// As QEMU opened it: possibly relative, or not a file at all.
    pub(crate) file: String,
    pub(crate) bitmaps: Vec<DirtyBitmap>,
}

/// The block nodes of a QEMU and their links, at one moment.
pub(crate) struct BlockGraph {
    nodes: Vec<BlockNode>,
    links: BlockGraphInfo,
}

impl BlockGraph {
    /// The images of a disk, top first.
    pub(crate) fn chain(&self, disk: &BlockDisk) -> Vec<ChainLink> {
        walk(&disk.base, &self.nodes, &self.links)
    }
}

impl Machine {
    pub(crate) async fn block_graph(&self) -> Result<BlockGraph, QmpError> {
        let links = self.qmp.execute(commands::query_block_graph()).await?;
        Ok(BlockGraph { nodes: self.nodes().await?, links })
    }

    /// The identity of an image. It is read once per node, because the path may name another file
    /// later, while QEMU keeps the one that it opened.
    pub(crate) async fn identify(&self, link: &ChainLink) -> ImageFile {
        let key = (link.node.clone(), link.file.clone());
        let mut known = self.identities.lock().await;
        if let Some(image) = known.get(&key) {
            return image.clone();
        }
        let (pid, file) = (self.qmp.peer(), PathBuf::from(&link.file));
        let found = blocking(move || identify_image(&resolve(pid, file)));
        let by_name = || ImageFile { path: link.file.clone(), ..ImageFile::default() };
        known.entry(key).or_insert(found.await.unwrap_or_else(by_name)).clone()
    }
}

/// The identity of an image file. Blocks.
pub fn identify_image(path: &Path) -> ImageFile {
    ImageFile::read(path)
}

/// The modification time of a regular file, Unix nanoseconds; 0: unknown. Blocks.
pub fn modified_ns(path: &Path) -> u64 {
    let metadata = std::fs::metadata(path).ok().filter(Metadata::is_file);
    metadata.map_or(0, |metadata| nanos(metadata.modified()))
}

/// Runs a call that touches a volume. `None` if it takes too long.
pub(crate) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    tokio::time::timeout(STAT_TIMEOUT, blocking::spawn(call)).await.ok()?.ok()
}

fn nanos(time: std::io::Result<SystemTime>) -> u64 {
    let since = time.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since.and_then(|since| u64::try_from(since.as_nanos()).ok()).unwrap_or(0)
}

/// The absolute path of a file that a process has open. Its working directory does not help,
/// because `-daemonize` changes it.
fn resolve(pid: Option<i32>, file: PathBuf) -> PathBuf {
    let Some(pid) = pid.filter(|_| file.is_relative()) else { return file };
    let tail: PathBuf = file.components().filter(|c| matches!(c, Component::Normal(_))).collect();
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let open = open.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    open.filter(|path| path.ends_with(&tail))
        .min_by_key(|path| path.as_os_str().len())
        .unwrap_or(file)
}

/// Follows the backing links from a node, and skips filters. Pure.
fn walk(top: &str, nodes: &[BlockNode], graph: &BlockGraphInfo) -> Vec<ChainLink> {
    let (backing, files) = (graph.pairs("backing"), graph.pairs("file"));
    let child = |edges: &[(String, String)], parent: &str| {
        edges.iter().find(|(from, _)| from == parent).map(|(_, to)| to.clone())
    };
    let mut links = Vec::new();
    let mut next = Some(top.to_owned());
    for _ in 0..MAX_DEPTH {
        let Some(name) = next else { break };
        let Some(node) = nodes.iter().find(|node| node.node_name == name) else { break };
        next = child(&backing, &name);
        if blocks::is_filter(&node.drv) {
            next = next.or_else(|| child(&files, &name));
        } else {
            links.push(ChainLink { node: name, file: file_of(node), bitmaps: node.bitmaps() });
        }
    }
    links
}

/// The file of a node. For a network disk without a file name, the options that address it.
fn file_of(node: &BlockNode) -> String {
    let Some(json) = node.file.strip_prefix("json:") else { return node.file.clone() };
    file_of_json(json).map_or_else(|| address_of_json(json), |path| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_chain_skips_filters_and_names_network_disks_by_their_address() {
        let nodes = json!([
            { "node-name": "job", "drv": "mirror_top", "file": "/a" },
            { "node-name": "top", "drv": "qcow2", "file": r#"json:{"file":{"filename":"/a"}}"# },
            { "node-name": "base", "drv": "raw", "file": r#"json:{"file":{"image":"vm"}}"# },
        ]);
        let graph = json!({
            "nodes": [{ "id": 1, "name": "job" }, { "id": 2, "name": "top" }, { "id": 3, "name": "base" }],
            "edges": [
                { "name": "backing", "parent": 1, "child": 2 },
                { "name": "backing", "parent": 2, "child": 3 },
            ],
        });
        let nodes: Vec<BlockNode> = serde_json::from_value(nodes).expect("nodes");
        let graph = serde_json::from_value(graph).expect("a graph");
        let files: Vec<String> = walk("job", &nodes, &graph).into_iter().map(|l| l.file).collect();
        assert_eq!(files, ["/a", r#"{"image":"vm"}"#]);
    }

    #[test]
    fn a_relative_path_is_found_among_the_open_files_of_the_process() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let relative = PathBuf::from(".").join(file.path().file_name().expect("a name"));
        let found = resolve(i32::try_from(std::process::id()).ok(), relative);
        assert_eq!(found, file.path().canonicalize().expect("it exists"));
    }
}
