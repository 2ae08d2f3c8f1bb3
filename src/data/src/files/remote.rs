//! `outrider files restore --into-vm | --to-host`: a host restores the files, as a job.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use outrider_api as api;
use outrider_terminal::{CommandError, CommandResult};

use super::source::Source;
use crate::job;
use crate::warnings::announce;

#[derive(Debug, clap::Args)]
#[group(multiple = false, conflicts_with_all = ["zip", "tar", "overwrite", "owners", "offline"])]
pub(super) struct Remote {
    /// DIR is in the running VM or machine, which has an agent or runs on Hyper-V. The files go
    /// into a new folder below it
    #[arg(long)]
    into_vm: bool,
    /// DIR is on this host, or a share that it reaches; the files go into a new folder below it
    #[arg(
        long,
        value_name = "HOST",
        value_parser = clap::builder::NonEmptyStringValueParser::new()
    )]
    to_host: Option<String>,
}

impl Remote {
    pub(super) fn is_wanted(&self) -> bool {
        self.into_vm || self.to_host.is_some()
    }

    pub(super) async fn restore(
        self,
        mut source: Source,
        paths: &[OsString],
        dir: &Path,
        in_place: bool,
        no_acls: bool,
        json: bool,
    ) -> CommandResult {
        Box::pin(source.select_point()).await?;
        let disk = Box::pin(source.disk_number()).await?;

        let request = api::FileRestoreRequest {
            point: source.which.point.unwrap_or_default(),
            vm: source.which.vm.unwrap_or_default(),
            last_clean: source.which.last_clean,
            paths: paths.iter().map(|path| text(path)).collect::<Result<_, _>>()?,
            disk: disk.unwrap_or(0).try_into()?,
            volume: source.volume.unwrap_or_default(),
            folder: text(dir.as_os_str())?,
            no_acls,
        };
        let call = match &self.to_host {
            Some(host) => api::file_calls::restore_onto_host().of(host),
            None if in_place => api::file_calls::restore_in_place(),
            None => api::file_calls::restore_into_vm(),
        };

        let operator = source.connection.open()?;
        let job = operator.call(call, &request).await?.job;
        announce(operator.point(&job.point_id).await.ok().as_ref());
        if !json {
            println!("job {} restores {}", job.job_id, job.why);
        }
        job::wait(&operator, api::JobList::new(vec![job]), None, json).await
    }
}

fn text(path: &OsStr) -> Result<String, CommandError> {
    path.to_str().map(str::to_owned).ok_or_else(|| {
        CommandError::usage(format!("{} is not valid Unicode", path.display()))
            .hint("Name the folder above it.")
    })
}
