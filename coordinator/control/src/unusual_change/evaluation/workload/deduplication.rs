//! A guest with Data Deduplication. Its stubs are real ones, and its chunk store is noise.

use super::{COMPRESSED, Workload, fill_with_noise};

const CHUNK_STORE: &str = "System Volume Information";

impl Workload {
    pub(crate) fn deduplicate(&mut self) {
        self.volume.create_folder(CHUNK_STORE);
        let mut stored_bytes = 0;
        for file in &self.files {
            self.volume.make_stub(&file.name, file.content.len(), &[]);
            stored_bytes += file.content.len() * file.kind / COMPRESSED;
        }
        self.store_chunks(stored_bytes);
    }

    /// Rehydrates some files. The others lose what was written to them.
    pub(crate) fn optimise(&mut self) {
        self.remove_reparse_points();
        let rehydrated = self.choose(100..=300);
        for (at, file) in self.files.iter().enumerate() {
            if rehydrated.contains(&at) {
                self.volume.create(&file.name, &file.content);
            } else {
                self.volume.make_stub(&file.name, file.content.len(), &[]);
            }
        }
        self.store_chunks(super::DATA_BYTES / 1000 * self.daily_permille);

        for (at, file) in self.files.iter_mut().enumerate() {
            file.is_rehydrated = rehydrated.contains(&at);
        }
    }

    pub(crate) fn replace_stubs(&mut self) {
        self.remove_reparse_points();
        for file in self.files.clone() {
            let noise = self.unmarked_content(COMPRESSED, file.content.len() + 512);
            self.volume.remove(&file.name);
            self.volume.create(&format!("{}.locked", file.name), &noise);
        }
    }

    pub(crate) fn encrypt_rehydrated(&mut self, is_chosen: fn(usize) -> bool) {
        self.remove_reparse_points();
        self.encrypt(1000..=1000, is_chosen);
    }

    pub(crate) fn encrypt_stubs(&mut self, is_chosen: fn(usize) -> bool) {
        self.remove_reparse_points();
        for file in &self.files {
            let mut noise = vec![0; file.content.len()];
            fill_with_noise(&mut self.rng, &mut noise);
            let blocks = noise.chunks(4096).enumerate().filter(|(number, _)| is_chosen(*number));
            self.volume.make_stub(&file.name, noise.len(), &Vec::from_iter(blocks));
        }
    }

    fn remove_reparse_points(&mut self) {
        let stubs = self.files.iter().filter(|file| !file.is_rehydrated);
        self.volume.remove_reparse_points(stubs.map(|file| &*file.name));
    }

    fn store_chunks(&mut self, bytes: usize) {
        let container = self.unmarked_content(COMPRESSED, bytes);
        self.volume.create(&format!("{CHUNK_STORE}/{}.ccc", self.today), &container);
    }
}
