//! What `qemu-img` says about an image that a VM may have open. Blocks.

use std::io;
use std::path::PathBuf;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::soundness::killed;
use super::source::ImageSource;
use super::writer::missing;

/// The parts of `qemu-img info` that decide about soundness and growth.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct ImageDescription {
    pub(super) virtual_size: u64,
    pub(super) cluster_size: Option<u64>,
    /// The image is open for writing, or was not closed.
    pub(super) dirty_flag: bool,
    pub(super) format_specific: FormatSpecific,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct FormatSpecific {
    pub(super) data: FormatDetails,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct FormatDetails {
    pub(super) corrupt: bool,
    pub(super) lazy_refcounts: bool,
    pub(super) extended_l2: bool,
    pub(super) refcount_bits: u64,
    pub(super) data_file: Option<PathBuf>,
    pub(super) bitmaps: Vec<Bitmap>,
    /// Where the guest's bytes begin in a LUKS container.
    pub(super) payload_offset: u64,
    /// The files of a VMDK.
    pub(super) extents: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
pub(super) struct Bitmap {
    pub(super) granularity: u64,
}

impl ImageSource {
    /// The inner error is QEMU's reason for not opening the image.
    pub(super) fn describe(&self) -> io::Result<Result<ImageDescription, String>> {
        self.ask("info")
    }

    /// Runs a command of `qemu-img` without taking the image's lock.
    pub(super) fn ask<T: DeserializeOwned>(&self, action: &str) -> io::Result<Result<T, String>> {
        let mut command =
            self.command("qemu-img", &[action, "--output=json"], ",force-share=on")?;
        let output = command.env("LC_ALL", "C").output();
        let output = output.map_err(|error| missing("qemu-img", error))?;

        match output.status.code() {
            Some(0) => Ok(Ok(serde_json::from_slice(&output.stdout)?)),
            Some(_) => Ok(Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
            None => Err(killed(output.status)),
        }
    }
}
