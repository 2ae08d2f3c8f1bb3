//! Checks whether the restored VM boots. If it does not, the VM that it replaces is kept.

use std::time::Duration;

use outrider_hypervisor::{BootCheck, BootTest, Hypervisor};
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::RestoreWork;

use crate::job::JobError;
use crate::restore::VmRestore;
use crate::restore::progress::file::REPLACED_FOLDER;

/// The default and the maximum timeout of the check.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The boot check that the restore requests.
pub(crate) fn requested(work: &RestoreWork) -> Option<BootCheck> {
    let check = work.boot_check.as_ref()?;
    let timeout = match check.patience_ms {
        0 => DEFAULT_TIMEOUT,
        ms => Duration::from_millis(ms).min(MAX_TIMEOUT),
    };
    let text = Some(check.text.trim().to_owned()).filter(|t| !t.is_empty());
    Some(BootCheck { timeout, text, screen: check.screen, port: check.port.parse().ok() })
}

/// Rejects a check that this hypervisor does not support, before anything is written.
pub(crate) fn check_supported(
    hypervisor: &dyn Hypervisor,
    work: &RestoreWork,
) -> Result<(), JobError> {
    let Some(check) = requested(work) else { return Ok(()) };
    boot_test(hypervisor)?.boot_obstacle(&check).map_or(Ok(()), |why| Err(unsupported(why)))
}

pub(crate) fn boot_test(hypervisor: &dyn Hypervisor) -> Result<&dyn BootTest, JobError> {
    hypervisor
        .boot_test()
        .ok_or_else(|| unsupported("its hypervisor does not report whether a VM boots"))
}

fn unsupported(why: &str) -> JobError {
    JobError::HostUnsuitable(format!("the boot check cannot be made on this host: {why}"))
}

impl VmRestore<'_> {
    /// Starts the VM and watches it.
    pub(crate) async fn boot(&mut self, vm: VmGuid, check: &BootCheck) -> Result<(), JobError> {
        self.context.phase("waiting for the VM to boot");
        let test = boot_test(&*self.context.hypervisor)?;
        let mut booting = test.boot_vm(&self.context.lease, vm, check).await?;
        if self.work.discard {
            // A picture beside the VM would be removed with it.
            booting.screenshot = self.save_screenshot(vm).await;
        }
        let sentence = booting.sentence(&self.target.name);
        if booting.evidence.is_some() {
            tracing::info!(%vm, sentence, "boot check");
            self.summary = match booting.screenshot {
                Some(file) => format!("{sentence}; its screen is in {}", file.display()),
                None => sentence,
            };
            return Ok(());
        }
        if let Some(replaced) = &self.progress.replaced {
            let copy = self.target.folder.join(REPLACED_FOLDER);
            self.notes.push(format!(
                "the files of VM {:?}, which was replaced, are kept, since the restored one was not seen to boot: {}; its \
                 definition is in {}",
                replaced.name,
                crate::restore::register::replace::listed(&replaced.disks),
                copy.display()
            ));
        }
        Err(JobError::NotBooted(sentence))
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc;

    use super::*;

    #[test]
    fn a_check_has_a_bound_and_an_empty_text_is_none() {
        let work = |check| RestoreWork { boot_check: check, ..RestoreWork::default() };
        assert_eq!(requested(&work(None)), None);
        let check =
            rpc::BootCheck { patience_ms: 0, text: " ".into(), screen: true, port: "22".into() };
        let check = requested(&work(Some(check))).expect("asked");
        assert_eq!(
            check,
            BootCheck {
                timeout: DEFAULT_TIMEOUT,
                text: None,
                screen: true,
                port: "22".parse().ok()
            }
        );
        let check =
            rpc::BootCheck { patience_ms: u64::MAX, text: "up".into(), ..Default::default() };
        let check = requested(&work(Some(check))).expect("asked");
        assert_eq!((check.timeout, check.text.as_deref()), (MAX_TIMEOUT, Some("up")));
    }
}
