//! Freezes a guest's file systems through libvirt's channel to its guest agent.
//!
//! A guest that stays frozen is an outage. The intent is therefore written to a file first, and a
//! task of its own thaws the guest, whatever becomes of the job. An agent that finds such a file
//! thaws the guest, too. A guest that another program froze is left alone.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::BackendError;
use outrider_proto::ids::VmGuid;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::Host;
use crate::domain::Domain;
use crate::error::LibvirtError;

const THAW_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A frozen guest. It is thawed by [`Self::thaw`], on drop, and after the configured time.
pub(super) struct FrozenGuest {
    name: String,
    timeout: Duration,
    done: oneshot::Sender<()>,
    /// Whether the guest was frozen until `done`.
    thawed: oneshot::Receiver<bool>,
}

impl FrozenGuest {
    /// Fails unless the guest was frozen the whole time.
    pub(super) async fn thaw(self) -> Result<(), LibvirtError> {
        let _ = self.done.send(());
        let reason = match timeout(self.timeout, self.thawed).await {
            Ok(Ok(true)) => return Ok(()),
            Ok(_) => "they were thawed before the checkpoint was made, or none is mounted",
            Err(_) => "it does not confirm the thaw, which is repeated until it does",
        };
        Err(LibvirtError::Freeze { name: self.name, reason: reason.into() })
    }
}

impl Host {
    pub(super) async fn freeze(
        self: &Arc<Self>,
        domain: &Domain,
    ) -> Result<FrozenGuest, LibvirtError> {
        let failed = |reason: String| LibvirtError::Freeze { name: domain.name.clone(), reason };
        let (vm, run_id, limit) = (domain.vm, domain.run_id, self.config.freeze);
        if !self.thawing.lock().insert(vm) {
            return Err(failed("it has not confirmed the previous thaw yet".into()));
        }
        let record = self.freeze_record(vm);
        if let Err(error) =
            outrider_process::io::fs::write_atomic(&record, format!("{run_id:?}").as_bytes())
        {
            self.thawing.lock().remove(&vm);
            return Err(failed(format!("cannot write {}: {error}", record.display())));
        }
        let (report_frozen, frozen) = oneshot::channel();
        let (done, is_done) = oneshot::channel();
        let (report_thawed, thawed) = oneshot::channel();
        let host = self.clone();
        self.tasks.spawn(&format!("freeze {vm}"), async move {
            let result = host.client.freeze(vm).await.map_err(|error| error.to_string());
            // The guest agent disables most commands while it is frozen.
            if result
                .as_ref()
                .is_err_and(|reason| reason.contains("disabled") || reason.contains("frozen"))
            {
                host.forget_freeze(vm);
                let _ = report_frozen.send(Err(
                    "another program froze them, or the guest forbids it; see `virsh domfsthaw`"
                        .into(),
                ));
                return;
            }
            // After an error, some file systems may be frozen nevertheless.
            let succeeded = result.is_ok();
            let _ = report_frozen.send(result);
            let in_time = succeeded && timeout(limit, is_done).await.is_ok();
            let count = host.thaw_until_confirmed(vm, run_id).await;
            let _ = report_thawed.send(in_time && count > 0);
        });
        match timeout(limit, frozen).await {
            Ok(Ok(Ok(()))) => Ok(FrozenGuest {
                name: domain.name.clone(),
                timeout: 2 * self.config.guest_agent,
                done,
                thawed,
            }),
            Ok(Ok(Err(reason))) => Err(failed(reason)),
            _ => Err(failed(format!("no answer within {limit:?}"))),
        }
    }

    /// Thaws a guest that an earlier agent froze.
    pub(super) fn thaw_if_recorded(self: &Arc<Self>, domain: &Domain) {
        let (vm, run_id) = (domain.vm, domain.run_id);
        let Ok(recorded) = std::fs::read_to_string(self.freeze_record(vm)) else { return };
        if !self.thawing.lock().insert(vm) {
            return;
        }
        if recorded != format!("{run_id:?}") {
            return self.forget_freeze(vm);
        }
        tracing::warn!(%vm, "thawing a guest that an earlier agent froze");
        let host = self.clone();
        self.tasks.spawn(&format!("thaw {vm}"), async move {
            host.thaw_until_confirmed(vm, run_id).await;
        });
    }

    /// Returns the number of file systems that were thawed.
    async fn thaw_until_confirmed(&self, vm: VmGuid, run_id: Option<u32>) -> u32 {
        let mut reported = false;
        let count = loop {
            let error = match self.client.thaw(vm).await {
                Ok(count) => break count,
                Err(error) => error,
            };
            match self.read_domain(vm).await {
                Ok(domain) if domain.run_id != run_id => break 0,
                Err(error) if error.is_absent() => break 0,
                // The record stays for the next agent.
                _ if self.tasks.token().is_cancelled() => return 0,
                _ if !std::mem::replace(&mut reported, true) => {
                    tracing::error!(%vm, %error, "the guest may be frozen; thawing is repeated");
                }
                _ => {}
            }
            tokio::time::sleep(THAW_RETRY_INTERVAL).await;
        };
        self.forget_freeze(vm);
        count
    }

    fn forget_freeze(&self, vm: VmGuid) {
        // A record that stays costs one needless thaw.
        let _ = std::fs::remove_file(self.freeze_record(vm));
        self.thawing.lock().remove(&vm);
    }

    fn freeze_record(&self, vm: VmGuid) -> PathBuf {
        self.domain_dir(vm).join("frozen")
    }
}
