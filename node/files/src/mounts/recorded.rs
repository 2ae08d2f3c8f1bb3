//! The directory tree of a machine whose agent has recorded its mounts.

use std::collections::BTreeMap;

use outrider_proto::manifest::{MountedData, RecordedMount};

use super::{Mount, MountSource, Mounts, reversed_parts};
use crate::volumes::Volume;

impl Mounts {
    pub(crate) fn recorded(volumes: &[Volume], recorded: &[RecordedMount]) -> Self {
        let mut mounts = Self { root: 0, base: None, points: BTreeMap::new(), unreadable: None };

        for RecordedMount { point, device, data } in recorded {
            let mut names = reversed_parts(point.as_bytes());
            names.reverse();

            let source = source_of(volumes, data);
            if !names.is_empty() {
                let mount = Mount { device: device.clone(), source, is_inferred: false };
                mounts.points.insert(names, mount);
            } else if let MountSource::Volume((root, base)) = source {
                mounts.root = root;
                mounts.base = Some(base);
            }
        }
        mounts
    }
}

fn source_of(volumes: &[Volume], data: &MountedData) -> MountSource {
    let missing =
        || MountSource::Unknown("no readable volume of the recovery point is that device".into());
    let (slot, folder) = match data {
        MountedData::Volume { slot, folder } => (slot, folder),
        MountedData::OtherDevice => return missing(),
        MountedData::NotOnDisk { kind } => return MountSource::not_on_disk(kind),
    };

    let Some(index) = volumes.iter().position(|volume| volume.slot.as_ref() == Some(slot)) else {
        return missing();
    };
    match volumes[index].locate(folder.as_bytes(), false) {
        Ok(file) => MountSource::Volume((index, file.found)),
        Err(error) => MountSource::Unknown(error.to_string()),
    }
}
