//! The `--json` output of `disk ls` and `disk cat`.

use std::path::PathBuf;

use outrider_api::FileProperties;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct VolumesOutput {
    pub(super) table: &'static str,
    pub(super) doubts: Vec<String>,
    pub(super) volumes: Vec<VolumeOutput>,
}

#[derive(Serialize)]
pub(super) struct VolumeOutput {
    pub(super) volume: u32,
    pub(super) offset_bytes: u64,
    pub(super) size_bytes: u64,
    pub(super) r#type: Option<String>,
    pub(super) name: String,
    pub(super) content: String,
    pub(super) file_system: Option<FileSystemOutput>,
}

#[derive(Serialize)]
pub(super) struct FileSystemOutput {
    pub(super) kind: String,
    pub(super) label: String,
    pub(super) size_bytes: u64,
    pub(super) cluster_bytes: u32,
    pub(super) id: String,
    pub(super) doubt: Option<String>,
}

/// The entries follow as a list.
#[derive(Serialize)]
pub(super) struct DirectoryOutput {
    pub(super) ok: bool,
    pub(super) volume: u32,
    pub(super) path: String,
}

#[derive(Serialize)]
pub(super) struct FileOutput {
    #[serde(flatten)]
    pub(super) properties: FileProperties,
    pub(super) volume: u32,
    pub(super) path: String,
    /// Offset in the file, offset on the disk, and length.
    pub(super) extents: Option<Vec<[u64; 3]>>,
}

#[derive(Serialize)]
pub(super) struct CatOutput {
    pub(super) out: PathBuf,
    pub(super) size_bytes: u64,
}
