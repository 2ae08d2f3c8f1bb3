//! Ends the freezes and LVM snapshots that no attempt can use any more. That needs no coordinator,
//! because only the attempt that has taken a snapshot reads it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use outrider_process::runtime::blocking;

use super::{Machine, VolumeSet};
use crate::platform;

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

impl Machine {
    /// Removes orphans from now on, and all snapshots when its tasks stop. Only the agent may call
    /// this: another process would take the agent's snapshots for orphans.
    pub fn start_removing_orphans(&self) {
        let sets = self.sets.clone();
        let stop = self.tasks.token();

        self.tasks.spawn("orphans", async move {
            loop {
                let is_stopping = stop.is_cancelled();
                let sets = sets.clone();
                let sweep = blocking::spawn(move || {
                    // `outrider node doctor` may have been killed.
                    platform::thaw_abandoned_volumes();
                    for set in sets {
                        set.remove_orphans(is_stopping);
                    }
                });
                if sweep.await.is_err() || is_stopping {
                    return;
                }
                let _ = tokio::time::timeout(SWEEP_INTERVAL, stop.cancelled()).await;
            }
        });
    }
}

impl VolumeSet {
    /// Blocks.
    fn remove_orphans(&self, is_stopping: bool) {
        let Some(mut open) = self.open.try_lock_for(SWEEP_INTERVAL) else { return };
        open.take_if(|open| is_stopping || open.is_abandoned());

        if open.is_none()
            && self.may_have_snapshots.load(Ordering::Relaxed)
            && self.is_here()
            && let Err(error) = self.remove_snapshots()
        {
            tracing::warn!(%error, "cannot remove the snapshots of an ended backup; will retry");
        }
    }
}
