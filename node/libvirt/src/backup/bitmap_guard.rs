//! Removes the dirty bitmaps that would be in the administrator's way.
//!
//! QEMU cannot revert an image with a bitmap to an internal snapshot, so an image with such snapshots
//! has none of Outrider's. Nor can it resize an image with a bitmap that a crash left inconsistent, so
//! those are removed when the domain starts. Both apply to the bitmaps of every fabric, because the one
//! that made them may be gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::HypervisorError;
use outrider_proto::ids::VmGuid;
use outrider_qemu::DirtyBitmap;
use tokio::time::Instant;

use super::chain::Layer;
use crate::client::DomainState;
use crate::image::ImageHeader;
use crate::{Host, blocking};

/// Interval of the search for new internal snapshots, for which libvirt has no event.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(200);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before an image that must not be written to is examined again.
const PROTECTED_RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The facts about a domain whose change can turn its bitmaps into obstacles.
#[derive(PartialEq)]
struct GuardedState {
    run_id: Option<u32>,
    images_with_snapshots: Vec<String>,
}

impl Host {
    /// Removes the bitmaps that would make a revert or a resize fail.
    pub(crate) async fn guard_bitmaps(self: Arc<Self>) {
        // By domain: its state when such bitmaps were last removed.
        let mut released: BTreeMap<VmGuid, GuardedState> = BTreeMap::new();
        let mut postponed: BTreeMap<VmGuid, Instant> = BTreeMap::new();
        self.until_stopped(async {
            loop {
                let host = self.clone();
                let found = blocking(move || host.guarded_states()).await;
                released.retain(|vm, state| found.get(vm) == Some(state));
                postponed.retain(|_, since| since.elapsed() < PROTECTED_RETRY_INTERVAL);
                for (vm, state) in found {
                    if released.contains_key(&vm) || postponed.contains_key(&vm) {
                        continue;
                    }
                    match self.remove_obstacles(vm, &state).await {
                        Ok(true) => drop(released.insert(vm, state)),
                        Ok(false) => {}
                        Err(HypervisorError::BitmapKept { is_protected: true, .. }) => {
                            postponed.insert(vm, Instant::now());
                        }
                        Err(error) => tracing::debug!(%vm, %error, "cannot remove bitmaps yet"),
                    }
                }
                let _ = tokio::time::timeout(SNAPSHOT_POLL_INTERVAL, self.domains.event.notified())
                    .await;
            }
        })
        .await;
    }

    /// Removes the bitmaps as soon as a running domain's snapshot is written. The query waits in libvirt
    /// until then, so that it comes before a revert that follows at once.
    pub(crate) async fn await_snapshot(self: Arc<Self>, vm: VmGuid) {
        self.until_stopped(async {
            let _lock = self.checkpoints.lock_of(vm).lock_owned().await;
            let Ok(domain) = self.read_domain(vm).await else { return };
            loop {
                let state = self.client.state(vm).await;
                let Ok(chains) = self.chains(&domain).await else { return };
                // After an error, `guard_bitmaps` tries again.
                let removed =
                    self.remove_from(vm, chains, |top, _| top.has_internal_snapshots()).await;
                if removed.is_err() || !matches!(state, Ok(DomainState::Saving)) {
                    return;
                }
                tokio::time::sleep(SAVE_POLL_INTERVAL).await;
            }
        })
        .await;
    }

    /// The tracked domains that run or have internal snapshots. Blocks.
    fn guarded_states(&self) -> BTreeMap<VmGuid, GuardedState> {
        let mut found = BTreeMap::new();
        for status in self.domains.all().into_iter().filter(|status| self.may_be_tracked(status)) {
            let images_with_snapshots: Vec<String> = status
                .domain
                .captured_disks()
                .filter(|disk| disk.top.format == "qcow2")
                .filter(|disk| ImageHeader::read(&disk.top).has_internal_snapshots)
                .map(|disk| disk.top.path.clone())
                .collect();
            let run_id = status.domain.run_id;
            if run_id.is_some() || !images_with_snapshots.is_empty() {
                found.insert(status.domain.vm, GuardedState { run_id, images_with_snapshots });
            }
        }
        found
    }

    /// Returns false if the domain is busy.
    async fn remove_obstacles(
        &self,
        vm: VmGuid,
        state: &GuardedState,
    ) -> Result<bool, HypervisorError> {
        let Ok(_lock) = self.checkpoints.lock_of(vm).try_lock_owned() else { return Ok(false) };
        if !self.may_change_images(vm).await? {
            return Ok(false);
        }
        // Only QEMU can tell: in a file, a bitmap that another host is using looks the same.
        let is_inconsistent =
            |top: &Layer, bitmap: &DirtyBitmap| top.node.is_some() && bitmap.inconsistent;
        self.remove_bitmaps(vm, |top, bitmap| {
            top.has_internal_snapshots() || is_inconsistent(top, bitmap)
        })
        .await?;
        if !state.images_with_snapshots.is_empty() {
            tracing::info!(%vm, "change tracking is off while the VM has internal snapshots");
        }
        Ok(true)
    }
}
