//! What guests do with their files: ordinary work, maintenance, and encryption.

mod deduplication;
mod folders;

use std::ops::RangeInclusive;
use std::sync::Arc;

use chacha20::ChaCha12Rng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

pub(super) use self::folders::SHARES;
use super::volume::Volume;

/// Size of a guest's files together.
const DATA_BYTES: usize = 48 << 20;
/// Kinds of content, as the random bytes in each 256: about the size after compression.
const DATABASE: usize = 48;
const TEXT: usize = 72;
const PROGRAM: usize = 120;
const DOCUMENT: usize = 216;
pub(super) const COMPRESSED: usize = 256;
/// The files of a file server, an application server, a database server and a media server, by tenths.
const ROLES: [&[(usize, usize)]; 4] = [
    &[(DOCUMENT, 4), (TEXT, 3), (COMPRESSED, 2), (DATABASE, 1)],
    &[(PROGRAM, 6), (TEXT, 3), (DOCUMENT, 1)],
    &[(DATABASE, 7), (PROGRAM, 2), (TEXT, 1)],
    &[(COMPRESSED, 8), (PROGRAM, 1), (TEXT, 1)],
];

#[derive(Clone)]
struct GuestFile {
    name: String,
    kind: usize,
    content: Arc<Vec<u8>>,
    is_encrypted: bool,
    is_rehydrated: bool,
}

/// A guest. Its seed decides its role, its file system and its habits.
pub(super) struct Workload {
    pub(super) volume: Volume,
    rng: ChaCha12Rng,
    files: Vec<GuestFile>,
    /// The paths of further files, which nobody uses.
    leftovers: Vec<String>,
    /// The share of its data that it changes on a typical day, in thousandths.
    daily_permille: usize,
    /// The size of its weekly archive in the same unit; 0: it makes none.
    archive_permille: usize,
    today: usize,
}

impl Workload {
    pub(super) fn install(seed: u64) -> Self {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let daily_permille = rng.random_range(4..=25);
        let archive_permille = if rng.random_bool(0.4) { rng.random_range(10..=40) } else { 0 };
        let volume = Volume::format(Self::has_ntfs(seed));
        let mut guest = Self {
            volume,
            rng,
            files: Vec::new(),
            leftovers: Vec::new(),
            daily_permille,
            archive_permille,
            today: 0,
        };
        let role = ROLES[usize::try_from(seed / 2 % 4).expect("small")];
        for _ in 0..10 {
            for (kind, tenths) in role {
                guest.add(*kind, tenths * 10..=tenths * 10);
            }
        }
        guest
    }

    pub(super) fn has_ntfs(seed: u64) -> bool {
        seed.is_multiple_of(2)
    }

    pub(super) fn fork(&mut self) -> Self {
        let (volume, rng) = (self.volume.fork(), ChaCha12Rng::from_rng(&mut self.rng));
        Self { volume, rng, files: self.files.clone(), leftovers: self.leftovers.clone(), ..*self }
    }

    pub(super) fn back_up(&mut self) -> (u64, u64) {
        self.volume.back_up()
    }

    /// A day's work, then `act`, then a backup.
    pub(super) fn day(&mut self, act: fn(&mut Self)) -> (u64, u64) {
        self.today += 1;
        let usual = if self.today % 7 < 2 { self.daily_permille / 4 } else { self.daily_permille };
        for at in self.choose(usual / 3..=usual * 2) {
            let file = self.files[at].clone();
            self.overwrite(at, |guest| guest.content(file.kind, file.content.len()));
        }
        if self.archive_permille > 0 && self.today.is_multiple_of(7) {
            if self.today > 7 {
                self.volume.delete("weekly");
            }
            let archive = self.content(COMPRESSED, DATA_BYTES / 1000 * self.archive_permille);
            self.volume.create("weekly", &archive);
        }
        act(self);
        self.back_up()
    }

    pub(super) fn update(&mut self) {
        let permille = self.rng.random_range(30..=100);
        self.add(COMPRESSED, permille * 2 / 5..=permille * 2 / 5);
        self.add(PROGRAM, permille..=permille);
    }

    /// Adds files of 32 to 512 KiB.
    pub(super) fn add(&mut self, kind: usize, permille: RangeInclusive<usize>) {
        let mut left = DATA_BYTES / 1000 * self.rng.random_range(permille);
        while left >= 4096 {
            let lower = 32 << 10 << self.rng.random_range(0..4);
            let length = left.min(self.rng.random_range(lower..lower * 2));
            let (name, content) = (format!("f{}", self.files.len()), self.content(kind, length));
            self.volume.create(&name, &content);
            self.files.push(GuestFile {
                name,
                kind,
                content: Arc::new(content),
                is_encrypted: false,
                is_rehydrated: false,
            });
            left -= length;
        }
    }

    /// Writes files anew and deletes the old ones, with unmarked content of this kind or with their own.
    pub(super) fn rewrite(&mut self, permille: RangeInclusive<usize>, kind: Option<usize>) {
        for at in self.choose(permille) {
            let old = self.files[at].clone();
            let new = kind.map(|kind| Arc::new(self.unmarked_content(kind, old.content.len())));
            let file = &mut self.files[at];
            (file.name, file.content) = (format!("{}.new", old.name), new.unwrap_or(old.content));
            self.volume.create(&file.name, &file.content);
            self.volume.delete(&old.name);
        }
    }

    /// Writes files anew under their own names.
    pub(super) fn relocate(&mut self, permille: RangeInclusive<usize>) {
        for at in self.choose(permille) {
            let GuestFile { name, content, .. } = &self.files[at];
            self.volume.create("moving", content);
            self.volume.remove(name);
            self.volume.rename("moving", name);
        }
    }

    /// Replaces the chosen blocks of files with random bytes, which is what a cipher's output looks like.
    pub(super) fn encrypt(
        &mut self,
        permille: RangeInclusive<usize>,
        is_chosen: fn(usize) -> bool,
    ) {
        for at in self.choose(permille) {
            self.files[at].is_encrypted = true;
            self.overwrite(at, |guest| {
                let mut content = guest.files[at].content.to_vec();
                let blocks = content.chunks_mut(4096).enumerate().filter(|(n, _)| is_chosen(*n));
                blocks.for_each(|(_, block)| fill_with_noise(&mut guest.rng, block));
                content
            });
        }
    }

    fn overwrite(&mut self, at: usize, make: impl FnOnce(&mut Self) -> Vec<u8>) {
        self.files[at].content = Arc::new(make(self));
        self.volume.overwrite(&self.files[at].name, &self.files[at].content);
    }

    /// Unencrypted files that make up about this share of the data.
    fn choose(&mut self, permille: RangeInclusive<usize>) -> Vec<usize> {
        let mut left = (DATA_BYTES / 1000 + 1) * self.rng.random_range(permille);
        let mut all: Vec<usize> = (0..self.files.len()).collect();
        all.shuffle(&mut self.rng);
        all.retain(|at| {
            let file = &self.files[*at];
            let rest = left.checked_sub(file.content.len()).filter(|_| !file.is_encrypted);
            left = rest.unwrap_or(left);
            rest.is_some()
        });
        all
    }

    /// A compressed file begins with the signature of its format.
    fn content(&mut self, kind: usize, length: usize) -> Vec<u8> {
        let mut content = self.unmarked_content(kind, length);
        if kind == COMPRESSED {
            content[..4].copy_from_slice(b"PK\x03\x04");
        }
        content
    }

    fn unmarked_content(&mut self, kind: usize, length: usize) -> Vec<u8> {
        let mut content = vec![0; length];
        fill_with_noise(&mut self.rng, &mut content);
        for part in content.chunks_mut(256) {
            let start = kind.min(part.len());
            let regular = &mut part[start..];
            regular.copy_from_slice(&[b' '; 256][..regular.len()]);
        }
        content
    }
}

/// The generator is slow in a debug build, so it skips as many bytes, and a hash of its state stands in.
fn fill_with_noise(rng: &mut ChaCha12Rng, bytes: &mut [u8]) {
    let position = rng.get_word_pos();
    let mut hasher = blake3::Hasher::new_keyed(&rng.get_seed());
    hasher.update(&position.to_le_bytes()).finalize_xof().fill(bytes);
    rng.set_word_pos(position + bytes.len().div_ceil(4) as u128);
}
