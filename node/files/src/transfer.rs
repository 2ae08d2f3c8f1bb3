//! Copies a guest's files and folders to a target: a local folder or an archive.
//!
//! A file that fails does not stop the others: the [`TransferReport`] lists it with the reason. Symbolic
//! links are created last, so that nothing is ever written through a link of the guest.

use std::collections::{HashMap, HashSet};

use outrider_disk::guest::xattr::ExtendedAttributes;
use outrider_disk::guest::{FileId, FileKind, FileSystem, Name, SecurityDescriptor, Stat};

use crate::content::Content;
use crate::error::{ContentError, FilesError};
use crate::names::NameRules;
use crate::volumes::{GuestFile, Volume, path_of};
use crate::walk::{WalkStep, walk};

/// Maximum number of problems that are listed; further ones are only counted.
const MAX_LISTED_PROBLEMS: usize = 1000;

/// A destination for files. Paths consist of names from [`NameRules::apply`], joined by `/`, without a
/// leading `/`.
pub trait Target {
    /// The naming rules of the target.
    fn rules(&self) -> NameRules;

    /// Whether the target can hold the access control lists of NTFS. Only then does it get them.
    fn keeps_acls(&self) -> bool {
        false
    }

    /// Likewise for POSIX ACLs and extended attributes.
    fn keeps_attributes(&self) -> bool {
        false
    }

    /// Creates a directory, or uses an existing one.
    ///
    /// # Errors
    /// [`TargetError`].
    fn directory(&mut self, path: &[u8], stat: &Stat, acl: Option<Acl>) -> Result<(), TargetError>;

    /// Creates a complete file, or none at all.
    ///
    /// # Errors
    /// [`TargetError`].
    fn file(
        &mut self,
        path: &[u8],
        stat: &Stat,
        acl: Option<Acl>,
        content: &Content<'_>,
    ) -> Result<FileOutcome, TargetError>;

    /// Creates a hard link to a file that was created earlier. Returns `false` if the target cannot
    /// do this and needs a copy.
    ///
    /// # Errors
    /// [`TargetError`].
    fn hard_link(&mut self, path: &[u8], first: &[u8]) -> Result<bool, TargetError>;

    /// How many replaced files have other names, which keep the replaced content.
    fn split_links(&self) -> u64 {
        0
    }

    /// Creates a symbolic link. `directory` states whether its target is a directory, which Windows
    /// requires.
    ///
    /// # Errors
    /// [`TargetError`].
    fn symbolic_link(
        &mut self,
        path: &[u8],
        stat: &Stat,
        to: &Name,
        directory: bool,
    ) -> Result<FileOutcome, TargetError>;

    /// Called once before [`Target::finish`], with the result so far. An archive can list in it what
    /// is missing.
    ///
    /// # Errors
    /// [`TargetError`].
    fn conclude(&mut self, _report: &TransferReport) -> Result<(), TargetError> {
        Ok(())
    }

    /// Ends the transfer and makes it durable. Returns the files that differ from the guest's, by
    /// path and reason.
    ///
    /// # Errors
    /// [`TargetError`].
    fn finish(&mut self) -> Result<Vec<(Vec<u8>, String)>, TargetError>;
}

/// Who may use a file, beyond its mode.
pub enum Acl {
    /// Of NTFS.
    Ntfs(SecurityDescriptor),
    /// POSIX ACLs, with the other extended attributes.
    Posix(ExtendedAttributes),
}

/// The outcome for a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileOutcome {
    /// The file was created.
    New,
    /// The file already existed with this content.
    Same,
}

/// Why a target rejected a file.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// This file failed; others may succeed.
    #[error("{0}")]
    This(String),
    /// The guest's file could not be read. The target is unchanged.
    #[error(transparent)]
    Content(ContentError),
    /// The target cannot accept any more files.
    #[error("{0}")]
    Ended(String),
}

/// Why a transfer ended early.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// Two paths would get the same place in the target.
    #[error(
        "{path} would be mixed with another of the paths: take them one at a time, each into its own folder"
    )]
    MixedPaths {
        /// One of them.
        path: String,
    },
    /// The target accepts no more files.
    #[error("{path}: {why}")]
    Ended {
        /// The file that it refused.
        path: String,
        /// The target's reason.
        why: String,
    },
    /// The target could not be completed.
    #[error(transparent)]
    Finish(#[from] TargetError),
}

/// The result of a transfer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransferReport {
    /// Files created.
    pub files: u64,
    /// Total size of the new files in bytes.
    pub bytes: u64,
    /// Files that already existed.
    pub same: u64,
    /// Directories created or reused.
    pub directories: u64,
    /// Symbolic links created.
    pub links: u64,
    /// The subset of these links that lead outside the transferred folder.
    pub links_out: u64,
    /// Replaced files whose other hard links were not restored.
    pub split_links: u64,
    /// Devices, pipes and sockets, which are not created.
    pub special: u64,
    /// Alternate data streams, which are not created.
    pub streams: u64,
    /// Files and directories whose POSIX ACLs or extended attributes the target does not keep.
    pub without_attributes: u64,
    /// The first changed names: the guest's path and the new name.
    pub renamed: Vec<(String, String)>,
    /// The first remarks on mount points, as sentences.
    pub mounts: Vec<String>,
    /// The first files that could not be transferred: the guest's path and the reason.
    pub problems: Vec<(String, String)>,
    /// Number of problems, including those that are not listed.
    pub problem_count: u64,
}

impl TransferReport {
    /// The intended differences from the guest's files, with at most `named` changed names.
    #[must_use]
    pub fn notes(&self, named: usize) -> Vec<String> {
        let renamed = self.renamed.iter().take(named);
        let renamed = renamed.map(|(path, name)| format!("{path} is called {name:?} here"));
        let counts = [
            (self.renamed.len().saturating_sub(named) as u64, "more names were changed"),
            (self.links_out, "symbolic links lead out of what was restored"),
            (self.split_links, "replaced files had other hard links, which were not changed"),
            (self.special, "devices, pipes and sockets were left out"),
            (self.without_attributes, "files lack their POSIX ACLs or extended attributes"),
            (
                self.streams,
                "alternate streams were left out; `outrider files get FILE:STREAM` reads one",
            ),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let counts = counts.map(|(count, text)| format!("{count} {text}"));
        self.mounts.iter().cloned().chain(renamed).chain(counts).collect()
    }

    fn problem(&mut self, names: &[Name], why: String) {
        self.problem_count += 1;
        if self.problems.len() < MAX_LISTED_PROBLEMS {
            self.problems.push((path_of(names), why));
        }
    }
}

/// Copies files and folders, with everything below them, to a target. Each is stored under its last
/// name; for the root of a volume, its entries are stored. `progress` is called after every file.
///
/// # Errors
/// The error that ended the transfer. The report lists all other errors.
pub fn transfer(
    places: &[GuestFile<'_>],
    target: &mut dyn Target,
    progress: &mut dyn FnMut(&TransferReport),
) -> Result<TransferReport, TransferError> {
    let mut transfer = Transfer {
        target,
        progress,
        report: TransferReport::default(),
        firsts: HashMap::new(),
        links: Vec::new(),
        failed_folders: HashSet::new(),
    };
    let mut roots = HashSet::new();
    for place in places {
        let root = place.names().last().map(|name| transfer.target.rules().apply(name).0);
        let alone = places.len() == 1;
        if !alone && (root.is_none() || !roots.insert(root)) {
            return Err(TransferError::MixedPaths { path: place.path() });
        }
    }
    for place in places {
        transfer.place(place)?;
    }
    transfer.finish()
}

struct Transfer<'t> {
    target: &'t mut dyn Target,
    progress: &'t mut dyn FnMut(&TransferReport),
    report: TransferReport,
    /// The first path of each file with several hard links, by disk, volume and file id.
    firsts: HashMap<(usize, String, FileId), Vec<u8>>,
    links: Vec<Link>,
    /// The guest's paths of the folders that the target has refused.
    failed_folders: HashSet<String>,
}

/// A symbolic link to be created at the end.
struct Link {
    names: Vec<Name>,
    path: Vec<u8>,
    stat: Stat,
    to: Name,
    directory: bool,
}

/// A guest's file and its path in the target.
struct Item<'a> {
    volume: &'a Volume,
    fs: &'a dyn FileSystem,
    /// The names of its path in the guest.
    names: &'a [Name],
    path: Vec<u8>,
    id: FileId,
}

impl Transfer<'_> {
    fn place(&mut self, place: &GuestFile<'_>) -> Result<(), TransferError> {
        let (GuestFile { volume, fs, found, .. }, names) = (place, place.names());
        // The parent directories of the place are not created.
        let above = names.len().saturating_sub(1);
        if !names.is_empty() {
            let path = self.path(names, above);
            self.item(Item { volume, fs: *fs, names, path, id: found.id })?;
        }
        if found.kind != FileKind::Directory {
            return Ok(());
        }
        walk(place, &mut |names, step| {
            match step {
                WalkStep::Entry { volume, fs, entry, .. } => {
                    let path = self.path(names, above);
                    self.item(Item { volume, fs, names, path, id: entry.id })?;
                }
                WalkStep::Trouble(why) => self.report.problem(names, why),
                WalkStep::Note(note) if self.report.mounts.len() < MAX_LISTED_PROBLEMS => {
                    self.report.mounts.push(note);
                }
                WalkStep::Note(_) => {}
            }
            Ok(())
        })
    }

    /// The path in the target, without the first `above` names.
    fn path(&mut self, names: &[Name], above: usize) -> Vec<u8> {
        let rules = self.target.rules();
        let mut path = Vec::new();
        for (at, name) in names.iter().enumerate().skip(above) {
            let (bytes, changed) = rules.apply(name);
            if changed && at + 1 == names.len() && self.report.renamed.len() < MAX_LISTED_PROBLEMS {
                let given = Name::from_bytes(bytes.clone()).to_string();
                self.report.renamed.push((path_of(names), given));
            }
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend(bytes);
        }
        path
    }

    fn item(&mut self, item: Item<'_>) -> Result<(), TransferError> {
        let mut stat = match item.fs.stat(item.id) {
            Ok(stat) => stat,
            Err(error) => {
                self.report.problem(item.names, error.to_string());
                return Ok(());
            }
        };
        self.report.streams += stat.streams.len() as u64;
        let acl = self.acl(&item, &mut stat);
        match stat.kind {
            FileKind::Directory => {
                let made = self.target.directory(&item.path, &stat, acl);
                if self.took(item.names, made)?.is_some() {
                    self.report.directories += 1;
                } else {
                    self.failed_folders.insert(path_of(item.names));
                }
                if let Some(why) = &stat.unreadable {
                    self.report.problem(
                        item.names,
                        format!("entries of this folder may be missing: {why}"),
                    );
                }
            }
            FileKind::File => self.file(&item, &stat, acl)?,
            FileKind::Symlink => match stat.target.clone() {
                Some(to) if is_volume(to.as_bytes()) => {
                    let why = format!(
                        "the guest mounts another volume here ({to}); restore its files with --disk and --volume"
                    );
                    self.report.problem(item.names, why);
                }
                Some(to) => self.links.push(Link {
                    names: item.names.to_vec(),
                    path: item.path,
                    directory: stat.attributes.is_some_and(|a| a & 0x10 != 0),
                    stat,
                    to,
                }),
                None => {
                    self.report.problem(item.names, "where this link leads is not readable".into());
                }
            },
            FileKind::Other => self.report.special += 1,
        }
        (self.progress)(&self.report);
        Ok(())
    }

    /// A file whose access control list cannot be read is restored without it, and reported.
    fn acl(&mut self, item: &Item<'_>, stat: &mut Stat) -> Option<Acl> {
        match (stat.kind, &mut stat.mode) {
            (FileKind::Symlink | FileKind::Other, _) => None,
            (_, Some(mode)) => self.attributes(item, mode).map(Acl::Posix),
            (_, None) => self.descriptor(item).map(Acl::Ntfs),
        }
    }

    /// Narrows `mode`, so that no group gains access where the ACL is not set.
    fn attributes(&mut self, item: &Item<'_>, mode: &mut u16) -> Option<ExtendedAttributes> {
        let all = item.fs.extended_attributes(item.id).unwrap_or_else(|error| {
            self.report.problem(item.names, format!("only its owner has access: {error}"));
            *mode &= 0o700;
            ExtendedAttributes::default()
        });
        *mode = all.mode_without_acl(*mode);
        let is_kept = self.target.keeps_attributes();
        self.report.without_attributes += u64::from(!is_kept && !all.entries.is_empty());
        is_kept.then_some(all)
    }

    fn descriptor(&mut self, item: &Item<'_>) -> Option<SecurityDescriptor> {
        if !self.target.keeps_acls() {
            return None;
        }
        item.fs.security_descriptor(item.id).unwrap_or_else(|error| {
            self.report.problem(
                item.names,
                format!(
                    "it has the permissions of its folder, because its own cannot be read: {error}"
                ),
            );
            None
        })
    }

    fn file(
        &mut self,
        item: &Item<'_>,
        stat: &Stat,
        acl: Option<Acl>,
    ) -> Result<(), TransferError> {
        let key = (item.volume.disk, item.volume.name.clone(), item.id);
        if stat.links > 1
            && let Some(first) = self.firsts.get(&key)
        {
            let linked = self.target.hard_link(&item.path, first);
            match self.took(item.names, linked)? {
                Some(true) => {
                    self.report.files += 1;
                    return Ok(());
                }
                Some(false) => {}
                None => return Ok(()),
            }
        }
        let content = match Content::of(item.volume, item.fs, item.id, item.names, stat) {
            Ok(content) => content,
            Err(FilesError::Volume { source, .. }) => {
                self.report.problem(item.names, source.to_string());
                return Ok(());
            }
            Err(error) => {
                self.report.problem(item.names, error.to_string());
                return Ok(());
            }
        };
        let made = self.target.file(&item.path, stat, acl, &content);
        match self.took(item.names, made)? {
            Some(FileOutcome::New) => {
                self.report.files += 1;
                self.report.bytes += stat.size;
            }
            Some(FileOutcome::Same) => self.report.same += 1,
            None => return Ok(()),
        }
        if stat.links > 1 {
            self.firsts.insert(key, item.path.clone());
        }
        Ok(())
    }

    fn finish(mut self) -> Result<TransferReport, TransferError> {
        for link in std::mem::take(&mut self.links) {
            let made = self.target.symbolic_link(&link.path, &link.stat, &link.to, link.directory);
            if self.took(&link.names, made)?.is_some() {
                self.report.links += 1;
                self.report.links_out += u64::from(leads_out(&link.path, link.to.as_bytes()));
            }
        }
        self.report.split_links = self.target.split_links();
        self.target.conclude(&self.report)?;
        for (path, why) in self.target.finish()? {
            self.report.problem(&[Name::from_bytes(path)], why);
        }
        Ok(self.report)
    }

    /// Records the reason if the target rejected a file. Fails only if the target accepts no more
    /// files.
    fn took<T>(
        &mut self,
        names: &[Name],
        result: Result<T, TargetError>,
    ) -> Result<Option<T>, TransferError> {
        match result {
            Ok(done) => Ok(Some(done)),
            Err(TargetError::Ended(why)) => Err(TransferError::Ended { path: path_of(names), why }),
            // The content of one folder would otherwise push all other files off the list.
            Err(_) if self.is_in_failed_folder(names) => {
                self.report.problem_count += 1;
                Ok(None)
            }
            Err(error) => {
                self.report.problem(names, error.to_string());
                Ok(None)
            }
        }
    }

    fn is_in_failed_folder(&self, names: &[Name]) -> bool {
        names.split_last().is_some_and(|(_, parent)| self.failed_folders.contains(&path_of(parent)))
    }
}

/// Whether the target of a junction is a whole volume of Windows: `\??\Volume{GUID}\`.
fn is_volume(to: &[u8]) -> bool {
    let name = to.strip_prefix(br"\??\").or_else(|| to.strip_prefix(br"\\?\"));
    name.is_some_and(|name| {
        name.starts_with(b"Volume{") && (name.ends_with(br"}\") || name.ends_with(b"}"))
    })
}

/// Whether a link at `path` leads out of the folder where `path` begins, judging by the text of the
/// paths alone.
fn leads_out(path: &[u8], to: &[u8]) -> bool {
    let windows = to.contains(&b'\\') || matches!(to, [_, b':', ..]);
    if to.starts_with(b"/") || (windows && (to.starts_with(b"\\") || to.get(1) == Some(&b':'))) {
        return true;
    }
    // Number of directories that contain the link.
    let mut depth = path.iter().filter(|b| **b == b'/').count();
    for part in to.split(|b| *b == b'/' || (windows && *b == b'\\')) {
        match part {
            b"" | b"." => {}
            b".." if depth == 0 => return true,
            b".." => depth -= 1,
            _ => depth += 1,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::leads_out;

    #[test]
    fn links_out_of_the_folder_are_known() {
        for (path, to, out) in [
            ("a/b", "../c", false),
            ("a/b", "../../c", true),
            ("a/b", "x/../../../c", true),
            ("b", "/etc", true),
            ("b", r"C:\Users", true),
            ("b", r"..\x", true),
            ("a/b", "c/d:e", false),
        ] {
            assert_eq!(leads_out(path.as_bytes(), to.as_bytes()), out, "{path} -> {to}");
        }
    }
}
