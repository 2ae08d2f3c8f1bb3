//! Copies files into guests. A simulated guest runs no file system, so they land in
//! `guests/GUID` of the first volume, without their drive letter.

use std::io;
use std::path::{Component, Path};
use std::sync::Arc;

use outrider_wmi::lab::wire::Refusal;
use outrider_wmi::{Object, Value};

use super::{Call, Outcome};
use crate::cluster::Cluster;
use crate::host_path::host_path;
use crate::wmi::jobs::JobError;

pub(super) fn copy(
    cluster: &Arc<Cluster>,
    call: &Call,
    service: &Object,
) -> Result<Outcome, Refusal> {
    let files = call.args.embedded_array("CopyFileToGuestSettings")?;
    let volume =
        cluster.config.csvs.first().ok_or_else(|| super::invalid(&call.method, "no volume"))?;
    let guest = volume
        .path
        .join("guests")
        .join(service.str("SystemName").unwrap_or_default().to_lowercase());
    let job = cluster.change(|s| s.begin_job(&call.host, None, &call.method, 0, None));
    Ok(Outcome::job(cluster.run_job(job, move |_| {
        let copied = files.iter().try_for_each(|file| copy_one(&guest, file));
        copied.map(|()| Vec::new()).map_err(|error| JobError::new(32768, error.to_string()))
    })))
}

fn copy_one(guest: &Path, settings: &Object) -> io::Result<()> {
    let is_set = |name| *settings.get(name) == Value::Bool(true);
    let from = host_path(settings.str("SourcePath").unwrap_or_default());
    let destination = settings.str("DestinationPath").unwrap_or_default();
    let mut to = guest.to_owned();
    to.extend(
        host_path(destination).components().filter(|part| matches!(part, Component::Normal(_))),
    );
    if destination.starts_with('/') || to.is_dir() {
        to.extend(from.file_name());
    }
    if let Some(folder) = to.parent().filter(|_| is_set("CreateFullPath")) {
        std::fs::create_dir_all(folder)?;
    }
    if to.exists() && !is_set("OverwriteExisting") {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    std::fs::copy(from, to).map(drop)
}
