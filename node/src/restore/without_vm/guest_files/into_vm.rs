//! A running VM as the target of files. The hypervisor copies from the host, so each file is first
//! written to the scratch folder, one at a time.

use std::collections::HashSet;
use std::path::PathBuf;

use outrider_disk::guest::{Name, Stat};
use outrider_files::folder::{Folder, Options};
use outrider_files::names::NameRules;
use outrider_files::transfer::{Acl, FileOutcome, Target, TargetError};
use outrider_files::{Content, GuestFile, VolumeSelector, Volumes, permissions};
use outrider_hypervisor::{GuestFileCopy, Hypervisor, HypervisorError};
use outrider_proto::rpc::FilesWork;

use super::{FileRestore, staging};
use crate::job::{JobContext, JobError};
use crate::restore::remove_file;
use crate::restore::space::reserve;
use crate::restore::without_vm::private_folder::in_scratch;

/// After so many failed copies in a row, the cause is the VM and not the files.
const MAX_CONSECUTIVE_FAILURES: u32 = 5;

/// The hypervisor's way to copy files into guests.
pub(super) fn copier(context: &JobContext) -> Result<&dyn GuestFileCopy, JobError> {
    context.source.feature(Hypervisor::guest_file_copy).ok_or_else(|| {
        JobError::Files(
            "no file can be copied into the VM: its hypervisor does not support this; use `outrider files restore ... --tar - | ssh VM tar -xpC DIR`".into(),
        )
    })
}

/// Refuses files that more users could read in their new folder. The hypervisor does not show that
/// folder's permissions, so those that it had at the recovery point count. Blocks.
pub(super) fn check_permissions(
    volumes: &Volumes,
    places: &[GuestFile<'_>],
    work: &FilesWork,
) -> Result<(), JobError> {
    if work.no_acls {
        return Ok(());
    }

    let separators = work.folder.rmatch_indices(['/', '\\']);
    let mut parents = separators.map(|(at, _)| &work.folder.as_bytes()[..=at]);
    let folder =
        parents.find_map(|path| volumes.locate(&VolumeSelector::default(), path, true).ok());

    let why = "the hypervisor copies only names and contents. Choose a folder that is as private, \
               or install an agent in the VM";
    match permissions::loss(places, folder.as_ref(), why) {
        Some(risk) => Ok(risk.unless(false)?),
        None => Ok(()),
    }
}

pub(super) struct GuestTarget<'a> {
    attempt: &'a FileRestore,
    copier: &'a dyn GuestFileCopy,
    dir: PathBuf,
    folder: Folder,
    failures: u32,
    /// Paths so far that another one could have become by escaping.
    escaped: HashSet<Vec<u8>>,
}

impl<'a> GuestTarget<'a> {
    pub(super) fn new(attempt: &'a FileRestore) -> Result<Self, JobError> {
        let context = &attempt.context;
        let job = staging(&attempt.context);
        let copier = copier(context)?;
        let open = || {
            let job = in_scratch(&job)?;
            // The hypervisor may still be reading a file of an earlier attempt.
            let dir = job.join(context.lease.epoch().to_string());
            let folder = Folder::open(&dir, Options { overwrite: true, ..Options::default() })?;
            Ok(Self { attempt, copier, dir, folder, failures: 0, escaped: HashSet::new() })
        };
        open().map_err(JobError::file("create", &job))
    }
}

impl Target for GuestTarget<'_> {
    fn rules(&self) -> NameRules {
        NameRules::Windows
    }

    /// The guest creates folders together with their files.
    fn directory(&mut self, _: &[u8], _: &Stat, _: Option<Acl>) -> Result<(), TargetError> {
        Ok(())
    }

    fn file(
        &mut self,
        path: &[u8],
        stat: &Stat,
        _: Option<Acl>,
        content: &Content<'_>,
    ) -> Result<FileOutcome, TargetError> {
        let FileRestore { context, vm, work, runtime, .. } = self.attempt;
        if path.contains(&b'%') && !self.escaped.insert(path.to_vec()) {
            return Err(TargetError::This(
                "another file got the same name; restore this one separately".into(),
            ));
        }
        if let Err(shortage) = reserve::check(&self.dir, stat.size) {
            return Err(TargetError::This(format!(
                "{shortage}; free space there, or give host {} another `scratch_dir`",
                context.host
            )));
        }
        let path = format!("{}/{}", work.folder, String::from_utf8_lossy(path));
        let (folder, name) = path.rsplit_once('/').unwrap_or_default();
        self.folder.file(name.as_bytes(), &Stat { mode: None, ..stat.clone() }, None, content)?;
        let file = self.dir.join(name);
        let copied =
            runtime.block_on(self.copier.copy_into_guest(&context.lease, *vm, &file, folder));
        remove_file(&file);
        self.failures = match copied {
            Ok(()) => 0,
            Err(HypervisorError::GuestPath) => self.failures,
            Err(_) => self.failures + 1,
        };
        match copied {
            Ok(()) => Ok(FileOutcome::New),
            Err(error) if self.failures < MAX_CONSECUTIVE_FAILURES => {
                Err(TargetError::This(error.to_string()))
            }
            Err(error) => Err(TargetError::Ended(error.to_string())),
        }
    }

    fn hard_link(&mut self, _: &[u8], _: &[u8]) -> Result<bool, TargetError> {
        Ok(false)
    }

    fn symbolic_link(
        &mut self,
        _: &[u8],
        _: &Stat,
        _: &Name,
        _: bool,
    ) -> Result<FileOutcome, TargetError> {
        Err(TargetError::This(
            "links cannot be copied into a VM; create it there, or use --tar".into(),
        ))
    }

    fn finish(&mut self) -> Result<Vec<(Vec<u8>, String)>, TargetError> {
        Ok(Vec::new())
    }
}
