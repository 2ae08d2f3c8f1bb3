//! A guest that moves and deletes files.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::{GuestFile, TEXT, Workload};

pub(crate) const SHARES: [&str; 4] = ["finance", "legal", "sales", "staff"];
/// Number of small files in a folder: a large part of the guest's files.
const SMALL_FILES: usize = 60;

impl Workload {
    pub(crate) fn sort_into_shares(&mut self) {
        for share in SHARES {
            self.volume.create_folder(share);
        }
        for (file, share) in self.files.iter_mut().zip(SHARES.iter().cycle()) {
            let name = format!("{share}/{}", file.name);
            self.volume.rename(&file.name, &name);
            file.name = name;
        }
    }

    /// Deletes this share of the files whose paths begin with `prefix`.
    pub(crate) fn delete_files(&mut self, prefix: &str, percent: RangeInclusive<usize>) {
        let mut files = self.take_files(prefix);
        files.shuffle(&mut self.rng);
        let count = files.len() * self.rng.random_range(percent) / 100;
        for file in files.drain(..count) {
            self.volume.remove(&file.name);
        }
        self.files.append(&mut files);
    }

    pub(crate) fn rename_share(&mut self, name: &str) {
        self.volume.rename(SHARES[0], name);
        self.take_files(SHARES[0]);
    }

    pub(crate) fn move_share(&mut self) {
        // Nobody works on it meanwhile.
        let files = self.take_files(SHARES[0]);
        if !files.is_empty() {
            self.volume.create_folder("moved");
        }
        for file in files {
            self.volume.create(&file.name.replace(SHARES[0], "moved"), &file.content);
            self.leftovers.push(file.name);
        }
        if self.today > super::super::HISTORY_DAYS + 2 || self.rng.random_bool(0.5) {
            self.clean();
        }
    }

    pub(crate) fn litter(&mut self) {
        for (folder, extension) in [("Temp", "dat"), ("reports", "log.gz"), ("database", "bak")] {
            let files = self.fill_folder(folder, extension);
            self.leftovers.extend(files.into_iter().map(|file| file.name));
        }
    }

    pub(crate) fn clean(&mut self) {
        for name in std::mem::take(&mut self.leftovers) {
            self.volume.remove(&name);
        }
    }

    pub(crate) fn rotate(&mut self) {
        let files = self.fill_folder(&format!("export-2027-01-{}", self.today), "csv");
        self.clean();
        self.leftovers.extend(files.into_iter().map(|file| file.name));
    }

    pub(crate) fn install_program(&mut self) {
        let files = self.fill_folder("opt", "xml");
        self.files.extend(files);
    }

    fn fill_folder(&mut self, folder: &str, extension: &str) -> Vec<GuestFile> {
        self.volume.create_folder(folder);
        let mut files = Vec::new();
        for number in 0..SMALL_FILES {
            let name = format!("{folder}/{number}.{extension}");
            let content = Arc::new(self.content(TEXT, 4096));
            self.volume.create(&name, &content);
            files.push(GuestFile {
                name,
                kind: TEXT,
                content,
                is_encrypted: false,
                is_rehydrated: false,
            });
        }
        files
    }

    fn take_files(&mut self, prefix: &str) -> Vec<GuestFile> {
        self.files.extract_if(.., |file| file.name.starts_with(prefix)).collect()
    }
}
