//! Keeps the settings of the whole fabric in the state, and this member's settings in step with
//! them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use outrider_control::settings::Settings;
use outrider_raft::{PeerView, ProposeError};
use outrider_state::Change;
use outrider_state::coordinators::settings::{SharedSettings, StatedSettings};
use parking_lot::Mutex;

use super::Leader;
use crate::config::shared;

/// The members are asked about once a second, and dispatch rounds are far more frequent.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The settings that apply on a member.
pub(crate) struct MemberSettings {
    /// As its own file has them.
    pub(super) own: Settings,
    stated: StatedSettings,
    /// What applies, and the settings of the fabric from which that follows.
    effective: Mutex<(Arc<Settings>, SharedSettings)>,
    /// The term and the time in which the members' files were last found recorded.
    last_check: Mutex<Option<(Option<u64>, Duration)>>,
}

impl MemberSettings {
    pub(crate) fn new(own: Settings, stated: StatedSettings) -> Self {
        let effective = Mutex::new((Arc::new(own.clone()), SharedSettings::default()));
        Self { own, stated, effective, last_check: Mutex::default() }
    }
}

impl Leader {
    /// This member's settings, with those of the whole fabric if it leads.
    pub fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.effective.lock().0)
    }

    /// The fabric-wide keys of this member's file.
    pub(crate) fn stated_settings(&self) -> &StatedSettings {
        &self.settings.stated
    }

    /// Those of all files, as this leader applies them.
    pub(crate) fn shared_settings(&self) -> SharedSettings {
        self.settings.effective.lock().1.clone()
    }

    /// Records what the members report of their files, unless that was done a moment ago.
    pub(super) async fn follow_members(&self) -> Result<(), ProposeError> {
        let (term, now) = (self.member.leads(), self.now());
        let last_check = *self.settings.last_check.lock();
        if last_check.is_some_and(|(of, at)| of == term && now.since(at) < CHECK_INTERVAL) {
            return Ok(());
        }

        let mut members = self.member.views();
        members.retain(|view| view.member);
        self.share_settings(&members).await?;
        self.record_addresses(&members).await?;

        *self.settings.last_check.lock() = Some((term, now.monotonic));
        Ok(())
    }

    /// Applies what the state and the members' files say, and records it if the state lacks it.
    async fn share_settings(&self, views: &[PeerView]) -> Result<(), ProposeError> {
        let recorded = self.member.replica().read(|state| state.members.settings.clone());
        let mut current = recorded.clone();
        let mut members = BTreeSet::from([self.settings.own.id]);
        for view in views {
            members.insert(view.id);
            let facts = view.facts.as_ref().filter(|facts| view.reachable && facts.id == view.id);
            if let Some(stated) = facts.and_then(|facts| facts.settings.clone()) {
                current.record(view.id, stated);
            }
        }
        current.record(self.settings.own.id, self.settings.stated.clone());
        current.retain_members(&members);

        self.apply_settings(&current);
        if current != recorded {
            self.member.propose(Change::RecordSettings(Box::new(current))).await?;
            self.request_state_backup();
        }
        Ok(())
    }

    fn apply_settings(&self, current: &SharedSettings) {
        if self.settings.effective.lock().1 == *current {
            return;
        }
        let before = self.settings();
        let after = Arc::new(shared::effective(&self.settings.own, current));
        // The controllers and the agents take these when a term begins.
        if before.lease != after.lease || before.absent_after != after.absent_after {
            self.step_down();
        }

        tracing::info!(retention = ?after.retention, limits = ?after.limits, "fabric settings");
        self.lock().backups.set_interval(after.state_backup_interval);
        *self.settings.effective.lock() = (after, current.clone());
    }
}
