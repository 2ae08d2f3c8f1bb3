//! restore-to: writes the first and the last point of every VM as VHDX files into the user's
//! folder.

use std::path::{Path, PathBuf};

use super::StepFigures;
use crate::fabric::LabDemo;
use crate::setup::same_disk;
use outrider_terminal::CommandError;

/// The target folder.
#[derive(Debug, Clone)]
pub(crate) struct RestoreTo(pub(crate) PathBuf);

impl RestoreTo {
    fn file(&self, disk: &str, which: &str) -> PathBuf {
        self.0.join(format!("{disk}-{which}.vhdx"))
    }
}

/// Creates the folder before the first step, and fails if a file would be overwritten.
pub(crate) fn check_target<'a>(
    to: &RestoreTo,
    disks: impl Iterator<Item = &'a str>,
) -> Result<(), CommandError> {
    std::fs::create_dir_all(&to.0)
        .map_err(|e| CommandError::from(e).during(format!("cannot make {}", to.0.display())))?;
    for disk in disks {
        for file in ["first", "last"].map(|which| to.file(disk, which)) {
            if file.exists() {
                return Err(CommandError::refused(format!(
                    "{} exists and is not overwritten",
                    file.display()
                ))
                .hint("Move it away, or give another folder to --restore-to."));
            }
        }
    }
    Ok(())
}

pub(crate) async fn run(demo: &mut LabDemo, to: &RestoreTo) -> Result<StepFigures, CommandError> {
    let mut files = Vec::new();
    for vm in 0..demo.vms.len() {
        let points = &demo.vms[vm].points;
        let (Some(first), Some(last)) = (points.first().cloned(), points.last().cloned()) else {
            return Err(CommandError::new(format!(
                "{:?} has no recovery point",
                demo.vms[vm].name
            )));
        };
        // A folder next to the target, so that a finished file only has to be renamed.
        let scratch = to.0.join(format!(".outrider-{}", demo.vms[vm].guid));
        for (which, point_id) in [("first", first), ("last", last)] {
            let folder = scratch.join(which);
            let disks = demo.export(vm, &point_id, &folder).await?;
            if which == "last" {
                let point = demo.point(vm, &point_id).await?;
                demo.compare(vm, &point, &disks).await?;
            }
            for (place, file) in disks.iter().enumerate() {
                let disk = demo.vms[vm].disks[place].clone();
                if which == "first" {
                    same_disk(disk.source.clone(), file.clone()).await?;
                }
                let target = to.file(&disk.name, which);
                rename(file, &target)?;
                files.push(target);
            }
        }
        std::fs::remove_dir_all(&scratch)?;
        demo.progress.note(format!(
            "{}: the first point is the given disk, the last one its last checkpoint, byte for byte",
            demo.vms[vm].name
        ));
    }
    Ok(StepFigures::RestoreTo { files })
}

fn rename(from: &Path, to: &Path) -> Result<(), CommandError> {
    std::fs::rename(from, to).map_err(|e| {
        CommandError::from(e).during(format!("cannot put {} in its place", to.display()))
    })
}
