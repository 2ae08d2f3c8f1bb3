//! Decides whether an image holds all data of its recovery point, and completes images that no VM has
//! open.
//!
//! A header without a backing file proves nothing ([`super::stream`]). An image is complete when, after
//! a sync, the point has only zeros wherever the tables in the file allocate nothing.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_export::hydration::HydrationSource;
use outrider_hypervisor::HypervisorError;
use outrider_process::runtime::blocking;
use outrider_proto::seal::is_zero;
use serde::Deserialize;

use super::overlay::{EncryptionOptions, ImageOptions, is_export, output_of, qemu_img};
use super::source::{ImageSource, Passphrase, tool_command};
use crate::error::QemuError;
use crate::monitor::replies::ImageInfo;

/// Bytes of the point that are checked for zeros at a time.
const READ_BYTES: u64 = 1 << 20;

/// The images of an instant recovery.
#[derive(Clone)]
pub struct ExportedImages(pub(super) Vec<ExportedImage>);

#[derive(Clone)]
pub(super) struct ExportedImage {
    pub(super) path: PathBuf,
    /// The block options with which QEMU opens the export.
    pub(super) backing: ImageOptions,
    pub(super) passphrase: Option<Passphrase>,
    pub(super) source: Arc<dyn HydrationSource>,
}

/// An entry of `qemu-img map`.
#[derive(Deserialize)]
struct MapExtent {
    start: u64,
    length: u64,
    /// 0: the image itself allocates it.
    depth: u32,
}

impl ExportedImages {
    /// Gives the export back to images that lost it before they were complete. Their VM must be off.
    ///
    /// # Errors
    /// An image cannot be read or written.
    pub async fn reattach(&self) -> Result<(), QemuError> {
        for image in &self.0 {
            if !image.is_attached().await? && !image.is_complete().await? {
                tracing::warn!(image = %image.path.display(), "reattaching an incomplete image to its recovery point");
                image.rebase(&["-u", "-F", "raw", "-b", &image.backing.file_name()]).await?;
            }
        }
        Ok(())
    }

    /// Completes the images of a VM that is off, durably.
    ///
    /// # Errors
    /// An image cannot be written, also because the VM was started meanwhile.
    pub async fn hydrate_offline(&self) -> Result<(), QemuError> {
        self.reattach().await?;
        for image in &self.0 {
            if image.is_attached().await? {
                image.fill().await?;
            }
        }
        Ok(())
    }

    /// Makes an image durable that QEMU has filled and flushed, before it is detached from the export.
    /// It may be an overlay that an administrator's snapshot has added, which is only synced.
    ///
    /// # Errors
    /// The flush has not reached the file.
    pub async fn confirm_flushed(&self, path: &Path) -> Result<(), QemuError> {
        match self.0.iter().find(|image| image.path == path) {
            None => sync(path).await,
            Some(image) if image.is_complete().await? => Ok(()),
            Some(_) => Err(QemuError::HydrationFailed {
                disk: path.display().to_string(),
                reason: "QEMU could not flush it; check the free space of its volume".into(),
            }),
        }
    }

    /// Makes the images durable when their running VM no longer reads from the export.
    ///
    /// # Errors
    /// [`HypervisorError::IncompleteDisk`] is final; the others are not.
    pub async fn confirm_complete(&self) -> Result<(), HypervisorError> {
        for image in &self.0 {
            // An administrator may have moved the disk to another image, or detached it.
            if matches!(tokio::fs::try_exists(&image.path).await, Ok(false)) {
                continue;
            }
            if image.is_attached().await? {
                image.fill().await?;
            } else if !image.is_complete().await? {
                return Err(HypervisorError::IncompleteDisk { image: image.path.clone() });
            }
        }
        Ok(())
    }

    /// Whether all images exist, and none names the export.
    pub async fn are_detached(&self) -> bool {
        for image in &self.0 {
            if image.is_attached().await.unwrap_or(true) {
                return false;
            }
        }
        true
    }
}

impl ExportedImage {
    async fn is_attached(&self) -> Result<bool, QemuError> {
        let read = async {
            let info = ["info", "-U", "-f", "qcow2", "--output=json"].map(OsStr::new);
            let info = qemu_img(info.into_iter().chain([self.path.as_os_str()])).await?;
            Ok(serde_json::from_slice(&info)?)
        };
        let info: ImageInfo = read.await.map_err(failed("read", &self.path))?;
        Ok(is_export(&info.backing_filename))
    }

    /// Whether the file durably holds all data, whatever its header says.
    async fn is_complete(&self) -> Result<bool, QemuError> {
        let source = self.source.clone();
        let chain = ImageOptions::Qcow2 {
            file: ImageOptions::File { filename: self.path.display().to_string() }.into(),
            backing: self.backing.clone().into(),
            encrypt: self
                .passphrase
                .as_ref()
                .map(|_| EncryptionOptions::Luks { key_secret: "key" }),
        };
        let check = async {
            let options = ["map", "-U", "--output=json"];
            let mut command = tool_command("qemu-img", &options, self.passphrase.as_ref())?;
            command.arg(chain.file_name());
            let map = output_of(command).await?;
            let map: Vec<MapExtent> = serde_json::from_slice(&map)?;
            blocking::spawn(move || gaps_are_zero(&map, &*source)).await?
        };
        let is_complete = check.await.map_err(failed("check", &self.path))?;
        sync(&self.path).await?;
        Ok(is_complete)
    }

    /// Written through, so the header changes only after the data is durable.
    async fn fill(&self) -> Result<(), QemuError> {
        self.rebase(&["-t", "writethrough", "-b", ""]).await
    }

    async fn rebase(&self, options: &[&str]) -> Result<(), QemuError> {
        let image = ImageSource {
            path: self.path.clone(),
            format: "qcow2".into(),
            passphrase: self.passphrase.clone(),
        };
        let options = [&["rebase", "-q"], options].concat();

        let rebase = async { output_of(image.command("qemu-img", &options, "")?).await };
        rebase.await.map_err(failed("complete", &self.path))?;
        sync(&self.path).await
    }
}

/// Whether the point has only zeros where the image allocates nothing. Blocks.
fn gaps_are_zero(map: &[MapExtent], source: &dyn HydrationSource) -> io::Result<bool> {
    let mut buffer = vec![0; READ_BYTES as usize];
    for gap in map.iter().filter(|extent| extent.depth > 0) {
        let end = gap.start.saturating_add(gap.length).min(source.info().size);
        for start in (gap.start..end).step_by(READ_BYTES as usize) {
            let length = READ_BYTES.min(end - start);
            if source.is_hole(start..start + length) {
                continue;
            }
            let bytes = &mut buffer[..length as usize];
            source.read_at(start, bytes).map_err(io::Error::other)?;
            if !is_zero(bytes) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// QEMU does not sync a disk whose cache mode is `unsafe`.
async fn sync(image: &Path) -> Result<(), QemuError> {
    let synced = async { tokio::fs::File::open(image).await?.sync_all().await };
    synced.await.map_err(failed("sync", image))
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> QemuError {
    move |error| QemuError::File { doing, path: path.to_owned(), reason: error.to_string() }
}
