//! Free space for restored VMs, when the leader plans restores.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_process::io::fs::free_space;
use outrider_process::runtime::blocking;
use outrider_proto::rpc;

use super::Agent;
use crate::restore::PROGRESS_FILE;

/// Number of folders that one question may name.
const MAX_FOLDERS: usize = 1000;

pub(super) async fn answer(agent: Arc<Agent>, question: rpc::RoomQuestion) -> rpc::RoomAnswer {
    let volumes = match agent.source.cached().storage_roots().await {
        Ok(volumes) => volumes,
        Err(e) => {
            tracing::warn!(error = %e, "cannot list the volumes for restored VMs");
            Vec::new()
        }
    };
    let volume = |(path, free_bytes): &(PathBuf, u64)| rpc::Room {
        path: path.display().to_string(),
        free_bytes: *free_bytes,
        ..rpc::Room::default()
    };
    let listed = volumes.iter().map(volume).collect();
    let roots: Vec<PathBuf> = volumes.into_iter().map(|(root, _)| root).collect();
    let folders = question.folders.into_iter().take(MAX_FOLDERS);
    let look = move || folders.map(|folder| measure(folder, &roots)).collect();
    // On another thread, because a folder may be on a server that does not answer.
    let folders = blocking::spawn(look).await.unwrap_or_default();
    rpc::RoomAnswer { number: question.number, volumes: listed, folders, ..Default::default() }
}

/// The free space at a folder that may not exist yet, and whether it has content. Blocks.
fn measure(path: String, volumes: &[PathBuf]) -> rpc::Room {
    let folder = Path::new(&path);
    let there = folder.ancestors().find(|folder| folder.is_dir());
    let volume = volumes
        .iter()
        .map(PathBuf::as_path)
        .find(|volume| outrider_hypervisor::paths::is_within(folder, volume));
    let volume = volume.or(there).map(|volume| volume.display().to_string());
    let (free_bytes, error) = match there.map(free_space) {
        Some(Ok(free)) => (free, String::new()),
        Some(Err(e)) => (0, e.to_string()),
        None => (0, "no part of this path exists on the host".to_owned()),
    };
    let occupied = match std::fs::read_dir(folder) {
        // The restore's own check says whether it can use the disks that a failed one has kept.
        Ok(mut entries) => entries.next().is_some() && !folder.join(PROGRESS_FILE).is_file(),
        // A file in its place is in the way, too.
        Err(_) => folder.is_file(),
    };
    rpc::Room {
        volume: volume.unwrap_or_default(),
        path,
        free_bytes,
        occupied,
        error,
        capacity_bytes: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_may_be_missing_empty_or_in_use() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| measure(dir.path().join(name).display().to_string(), &[]);
        let missing = at("new/web");
        assert!(missing.free_bytes > 0 && !missing.occupied && missing.error.is_empty());
        std::fs::create_dir(dir.path().join("empty")).expect("made");
        assert!(!at("empty").occupied);
        std::fs::write(dir.path().join("file"), b"").expect("written");
        assert!(at("file").occupied && at("").occupied);
        assert_eq!(missing.volume, dir.path().display().to_string(), "the nearest one that exists");
        let volumes = [dir.path().join("new")];
        let listed = measure(dir.path().join("new/web").display().to_string(), &volumes);
        assert_eq!(listed.volume, volumes[0].display().to_string());
        assert!(!measure("nowhere".into(), &[]).error.is_empty());
    }
}
