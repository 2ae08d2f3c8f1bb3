//! The screen of a test restore's VM at the end of its boot check.
//!
//! The host keeps the latest one of each original VM, beside a file with the id of its job. So a
//! test that took no screenshot is never shown with that of an earlier one.

use std::path::{Path, PathBuf};

use outrider_proto::ids::VmGuid;
use outrider_proto::rpc;

use crate::restore::VmRestore;
use crate::restore::without_vm::private_folder::in_scratch;

/// Folder in `scratch_dir`.
const FOLDER: &str = "screens";
const JOB_EXTENSION: &str = "job";
/// The formats that browsers and mail clients show.
const IMAGE_EXTENSIONS: [&str; 2] = ["png", "bmp"];
/// A larger image stays on the host.
const MAX_IMAGE_BYTES: u64 = 2 << 20;

impl VmRestore<'_> {
    /// Replaces the screenshot of the last test of the same original.
    pub(crate) async fn save_screenshot(&self, vm: VmGuid) -> Option<PathBuf> {
        let folder = self.context.scratch.join(FOLDER);
        let failed = |error: &std::io::Error| {
            tracing::warn!(folder = %folder.display(), %error, "cannot save a screenshot of the VM");
        };

        let stem =
            in_scratch(&folder).inspect_err(failed).ok()?.join(self.manifest.vm.guid.to_string());
        let job_file = stem.with_added_extension(JOB_EXTENSION);
        tokio::fs::write(&job_file, "").await.inspect_err(failed).ok()?;

        let image = self.context.hypervisor.boot_test()?.save_screenshot(vm, &stem).await?;
        let job = self.context.lease.job().to_string();
        tokio::fs::write(&job_file, job).await.inspect_err(failed).ok()?;
        Some(image)
    }
}

pub(crate) async fn answer(scratch: PathBuf, request: rpc::ScreenshotRequest) -> rpc::Screenshot {
    let image = read(&scratch, &request).await.unwrap_or_default();
    rpc::Screenshot { number: request.number, image }
}

async fn read(scratch: &Path, request: &rpc::ScreenshotRequest) -> Option<Vec<u8>> {
    let stem = scratch.join(FOLDER).join(request.vm_guid.parse::<VmGuid>().ok()?.to_string());
    let job = tokio::fs::read_to_string(stem.with_added_extension(JOB_EXTENSION)).await.ok()?;
    if job != request.job_id {
        return None;
    }

    for file in IMAGE_EXTENSIONS.map(|extension| stem.with_added_extension(extension)) {
        if tokio::fs::metadata(&file).await.is_ok_and(|file| file.len() <= MAX_IMAGE_BYTES) {
            return tokio::fs::read(file).await.ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_job_that_took_a_screenshot_gets_it() {
        const GUID: &str = "2a2282eb-0000-4000-8000-000000000001";
        let scratch = tempfile::tempdir().expect("a folder");
        let folder = scratch.path().join(FOLDER);
        std::fs::create_dir(&folder).expect("a folder");
        std::fs::write(folder.join(format!("{GUID}.bmp")), "BM").expect("written");
        std::fs::write(folder.join(format!("{GUID}.job")), "first").expect("written");
        let image = async |vm_guid: &str, job_id: &str| {
            let vm_guid = vm_guid.into();
            let job_id = job_id.into();
            read(scratch.path(), &rpc::ScreenshotRequest { number: 1, vm_guid, job_id }).await
        };
        assert_eq!(image(GUID, "first").await, Some(b"BM".to_vec()));
        assert_eq!(image(GUID, "second").await, None);
        assert_eq!(image(&format!("../{FOLDER}/{GUID}"), "first").await, None);
    }
}
