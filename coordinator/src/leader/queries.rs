//! The questions that several services ask, and the waits for a condition of the controllers.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_api as api;
use outrider_control::progress::{JobProgress, StorageJobProgress, Timeline};
use outrider_control::scans::ScanActivity;
use outrider_control::schedule::LeaderFacts;
use outrider_control::settings::JobLimits;
use outrider_control::{Controllers, LOCK_READ_BACK_TIMEOUT, gc};
use outrider_process::runtime::blocking;
use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_proto::layout::Layout;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::jobs::Transfer;
use tokio::sync::watch;

use super::Leader;

/// How long a command waits for a new leader's first comparison of clocks.
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an import waits until its keys are on the storage nodes.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command waits for the state backup that contains its change.
const DURABILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// A new leader first commits a few entries, and then starts its controllers.
const TERM_START_TIMEOUT: Duration = Duration::from_secs(2);

/// What the leader adds to the state when operators look at jobs.
#[derive(Debug)]
pub struct JobOutlook {
    pub live: LeaderFacts,
    pub progress: BTreeMap<JobId, JobProgress>,
    pub storage_progress: BTreeMap<JobId, StorageJobProgress>,
    pub transfers: BTreeMap<(JobId, LeaseEpoch), Transfer>,
    pub scans: BTreeMap<JobId, ScanActivity>,
    pub limits: JobLimits,
    pub delete_delay_ms: u64,
    pub now_ms: u64,
}

/// Why no state backup holds the latest changes yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotBackedUp {
    #[error("state backups are switched off by `[state_backups] every`")]
    Disabled,
    #[error("the state backup is still being written")]
    InProgress,
    #[error("{0}")]
    Failed(String),
}

impl Leader {
    /// Whether this member is confirmed as the leader, or follows another one.
    pub fn has_leader(&self) -> bool {
        let leader = self.member.metrics().borrow().current_leader;
        leader.is_some_and(|leader| leader != self.settings.own.id || self.has_term())
            || self.member.other_leader().is_some()
    }

    pub(crate) fn has_term(&self) -> bool {
        self.lock().term.is_some()
    }

    /// The attached agents, and what else the scheduler needs beside the state.
    pub fn live(&self) -> LeaderFacts {
        self.ask(Controllers::live)
    }

    /// What only the leader knows of jobs. Like all of these, it must not be called while the state is
    /// being read.
    pub fn outlook(&self) -> JobOutlook {
        let (live, progress, storage_progress, transfers) = self.ask(|c, cx| {
            (c.live(cx), c.progress().clone(), c.storage_progress(), c.transfers().clone())
        });
        JobOutlook {
            live,
            progress,
            storage_progress,
            transfers,
            scans: self.ask(|controllers, _| controllers.scans.activities()),
            limits: self.settings().limits,
            delete_delay_ms: outrider_control::time::millis(self.settings().retention.delete_delay),
            now_ms: self.now().unix_ms,
        }
    }

    /// The steps of a job, and the transfers that it has reported to this leader.
    pub fn timeline(&self, job: JobId) -> Timeline {
        self.ask(|c, cx| c.timeline(job, cx))
    }

    /// Notifies when the progress of any job changes.
    pub fn progresses(&self) -> watch::Receiver<u64> {
        self.signals.progress.subscribe()
    }

    /// The layout, with the online state of each storage node.
    pub fn layout(&self) -> Layout {
        let layout = self.ask(|controllers, cx| Some(controllers.layout(cx)));
        layout.unwrap_or_else(|| self.member.replica().read(|state| state.storage.layout()))
    }

    /// The last status reports of the attached storage nodes, by name.
    pub fn storage_statuses(&self) -> BTreeMap<String, Option<rpc::StorageStatus>> {
        self.ask(|controllers, _| controllers.sessions.storage_statuses())
    }

    /// The certificate that expires first, among those known here: its alarm object and its expiry,
    /// Unix milliseconds.
    pub(crate) fn next_certificate_expiry(&self) -> Option<(String, u64)> {
        let members = self.member.views().into_iter().filter_map(|view| {
            Some((format!("coordinator/{}", view.id), view.facts?.certificate_ends_ms))
        });
        let attached = self.ask(|controllers, _| controllers.sessions.next_certificate_expiry());
        attached.into_iter().chain(members).min_by_key(|(_, expiry)| *expiry)
    }

    pub(crate) fn gc_status(&self) -> api::GarbageCollection {
        let status = self.ask(|controllers, cx| Some(controllers.gc_status(cx)));

        status.unwrap_or_else(|| self.member.replica().read(gc::point_counts))
    }

    /// How each protection group fills storage.
    pub(crate) async fn group_space(&self) -> Vec<api::GroupSpace> {
        let state = self.member.replica().read(State::clone);
        let now_ms = self.now().unix_ms;
        let own_bytes = self.ask(|controllers, _| controllers.own_bytes_by_group());

        let groups = blocking::spawn(move || gc::group_space(&state, &own_bytes, now_ms));
        groups.await.unwrap_or_default()
    }

    /// Whether the controllers run. Waits a moment for those of a leader that was just elected.
    pub(crate) async fn await_term(&self) -> bool {
        self.wait_until(TERM_START_TIMEOUT, || self.has_term()).await;
        self.has_term()
    }

    /// Waits for the first comparison of clocks, which a new leader makes within seconds.
    pub(crate) async fn wait_for_clocks(&self) {
        self.wait_until(FIRST_COMPARISON_TIMEOUT, || !self.ask(Controllers::clocks).is_empty())
            .await;
    }

    /// Waits until a new leader has read the locks back, for a few seconds at most.
    pub(crate) async fn wait_for_locks(&self) {
        let is_about_to_begin = || self.member.leads().is_some();
        let is_reading =
            || self.ask(|c, cx| Some(c.is_reading_locks(cx))).unwrap_or_else(is_about_to_begin);
        self.wait_until(LOCK_READ_BACK_TIMEOUT, || !is_reading()).await;
    }

    /// Checks a condition after each decision, until it holds or the time is up.
    pub(super) async fn wait_until(&self, timeout: Duration, holds: impl Fn() -> bool) {
        let mut decided = self.signals.decided.subscribe();
        let wait = async { while !holds() && decided.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(timeout, wait).await;
    }

    /// Has a state backup written, and waits until enough storage nodes hold one with everything
    /// that was applied before the call. The request remains after the timeout.
    ///
    /// # Errors
    /// [`NotBackedUp`].
    pub(crate) async fn back_up_state(&self, timeout: Duration) -> Result<(), NotBackedUp> {
        let request = self.request_state_backup().ok_or(NotBackedUp::Disabled)?;
        let mut served = self.signals.state_backup_served.subscribe();
        if tokio::time::timeout(timeout, served.wait_for(|served| *served >= request)).await.is_ok()
        {
            return Ok(());
        }
        let failure = self.state_backups(|backups, _| backups.failure().map(str::to_owned));
        Err(failure.map_or(NotBackedUp::InProgress, NotBackedUp::Failed))
    }

    /// Waits for a state backup with all changes so far. Returns why there is none in time, or an
    /// empty text.
    pub(crate) async fn await_durability(&self) -> String {
        // Without a layout there are no recovery points, and no place for a state backup.
        if self.member.replica().read(|state| state.storage.layout.pgs.is_empty()) {
            return String::new();
        }

        let written = self.back_up_state(DURABILITY_TIMEOUT).await;
        written.err().map(|why| why.to_string()).unwrap_or_default()
    }

    /// Returns the number of the request, or `None` if state backups are disabled.
    pub(crate) fn request_state_backup(&self) -> Option<u64> {
        let request = self.state_backups(|b, _| (!b.is_disabled()).then(|| b.request()))?;
        self.signals.state_backup.notify_one();
        Some(request)
    }

    /// Waits until all keys are durable on the storage nodes.
    ///
    /// # Errors
    /// [`NotBackedUp`].
    pub(crate) async fn secure_keys(&self) -> Result<(), NotBackedUp> {
        let are_durable = self.state_backups(|backups, state| {
            state.keys.as_ref().is_some_and(|keys| backups.cover_keys(keys))
        });
        if are_durable { Ok(()) } else { self.back_up_state(KEYS_TIMEOUT).await }
    }
}
