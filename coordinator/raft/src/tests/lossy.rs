//! A disk that loses unsynced data when the power fails.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use outrider_process::io::disk::{Disk, DiskFile, SystemDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Handle to the disk. Clones share it.
#[derive(Clone)]
pub(super) struct LossyDisk(Arc<Mutex<DiskState>>);

struct DiskState {
    files: BTreeMap<PathBuf, FileState>,
    /// Number of syncs and renames that still succeed before the power fails.
    left: u32,
    dice: StdRng,
}

/// What a power cut leaves of a file at least.
struct FileState {
    content: Vec<u8>,
    /// Whether the folder was synced since the file was created.
    named: bool,
}

struct LossyFile {
    disk: LossyDisk,
    path: PathBuf,
    inner: Box<dyn DiskFile>,
}

impl LossyDisk {
    pub(super) fn until(left: u32, seed: u64) -> Self {
        let dice = StdRng::seed_from_u64(seed);
        Self(Arc::new(Mutex::new(DiskState { files: BTreeMap::new(), left, dice })))
    }

    pub(super) fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().expect("no panic")
    }

    /// Applies a power cut. Some bytes that were written after the last sync may have reached the
    /// disk. If the folder was not synced since, a created file may be gone, and a removed one may
    /// be back.
    pub(super) fn cut(&self) {
        let DiskState { files, dice, .. } = &mut *self.lock();
        for (path, FileState { content, named }) in files {
            match std::fs::read(path) {
                Ok(_) if !*named && dice.random() => {
                    std::fs::remove_file(path).expect("removed");
                }
                Ok(written) => {
                    let torn = written.get(content.len()..).unwrap_or_default();
                    let torn = &torn[..dice.random_range(0..=torn.len())];
                    std::fs::write(path, [content, torn].concat()).expect("written");
                }
                Err(_) if *named && path.parent().is_some_and(Path::exists) && dice.random() => {
                    std::fs::write(path, &*content).expect("written");
                }
                Err(_) => {}
            }
        }
    }
}

impl DiskState {
    fn power(&mut self) -> io::Result<()> {
        self.left =
            self.left.checked_sub(1).ok_or_else(|| io::Error::other("the power is gone"))?;
        Ok(())
    }
}

impl Disk for LossyDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        // Files that existed before this disk was used are durable.
        let before = std::fs::read(path).ok();
        let known = FileState { named: before.is_some(), content: before.unwrap_or_default() };
        let inner = SystemDisk.open(path)?;
        self.lock().files.entry(path.to_owned()).or_insert(known);
        Ok(Box::new(LossyFile { disk: self.clone(), path: path.to_owned(), inner }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let state = &mut *self.lock();
        let power = state.power();
        if power.is_ok() || state.dice.random() {
            SystemDisk.rename(from, to)?;
            // Includes everything in a folder.
            let moved: Vec<PathBuf> =
                state.files.keys().filter(|path| path.starts_with(from)).cloned().collect();
            for path in moved {
                let known = state.files.remove(&path).expect("listed");
                let rest = path.strip_prefix(from).expect("below it");
                let path = if rest == Path::new("") { to.to_owned() } else { to.join(rest) };
                state.files.insert(path, FileState { named: true, ..known });
            }
        }
        power
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let state = &mut *self.lock();
        state.power()?;
        // Files that were removed before the sync stay removed.
        state.files.retain(|path, _| path.parent() != Some(dir) || path.exists());
        for (_, known) in state.files.iter_mut().filter(|(path, _)| path.parent() == Some(dir)) {
            known.named = true;
        }
        Ok(())
    }

    fn free_space(&self, _dir: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

impl DiskFile for LossyFile {
    fn write_at(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.inner.write_at(offset, parts)
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.power()?;
        if let Some(known) = state.files.get_mut(&self.path) {
            known.content = std::fs::read(&self.path)?;
        }
        Ok(())
    }

    fn set_len(&mut self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }
}
