//! Collects all alarms of this member, and keeps the log and the metric up to date.

use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_control::alarm_rules::{backups, damage, fabric, test_restores};
use tokio_util::sync::CancellationToken;

use super::Leader;
use crate::alarms::Changes;
use crate::alarms::rules::members;
use crate::metrics::{AlarmCode, gauge};

/// Interval between two checks.
const EVERY: Duration = Duration::from_secs(1);
/// How long a member may be without a leader before an alarm. An election takes less, even if the
/// first vote is split.
const LEADERLESS: Duration = Duration::from_secs(3);
/// Time in which agents and storage nodes find a new leader.
pub(super) const SETTLING: Duration = Duration::from_secs(10);

impl Leader {
    /// The alarms of this member itself, whether it leads or not.
    pub(crate) fn own_alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.board().standing();
        alarms.extend(self.own_certificate_alarms());
        alarms.extend(self.member().space().alarm().map(|(what, next)| {
            let object = format!("coordinator/{}", self.settings().id);
            Alarm::new(Code::DiskSpace, object, what, next)
        }));
        if !self.has_leader() {
            // Without a leader, unreachable members are what must be fixed first.
            alarms.extend(self.member_alarms(true));
        }
        alarms
    }

    /// All current alarms. A member that does not lead knows only its own.
    pub fn alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.own_alarms();
        let now = self.member().clock().monotonic();
        let Some(began) = self.with_term(|term| term.began) else { return alarms };
        let settled = now.saturating_sub(began) > SETTLING;
        alarms.extend(self.member_alarms(settled));
        let (live, storage) = (self.live(), self.storage_statuses());
        let overview = self.protection();
        let now_ms = self.member().clock().unix_millis();
        self.member().replica().read(|state| {
            alarms.extend(fabric::seen(state, &live, &storage, settled));
            alarms.extend(backups::seen(state, &overview));
            alarms.extend(test_restores::seen(state, &overview, now_ms));
            alarms.extend(damage::seen(state));
            alarms.extend(outrider_control::alarm_rules::comparisons::seen(state));
        });
        alarms.extend(self.certificate_alarms());
        alarms.extend(self.rival_alarms());
        alarms.extend(self.clock_alarms());
        alarms.extend(self.twin_alarms());
        alarms.extend(self.trace_alarms());
        alarms.extend(self.collection_alarms());
        alarms.extend(self.layout_alarms());
        alarms.extend(self.retention_alarms());
        self.add_recovery_alarms(&mut alarms);
        alarms
    }

    fn member_alarms(&self, settled: bool) -> Vec<Alarm> {
        let is_low = |free| self.member().space().is_low(free);
        let level = self.member().replica().read(|state| state.members.level);
        members::seen(&self.member().views(), self.settings().id, level, settled, is_low)
    }

    /// Updates the log and the metric until the token is cancelled.
    pub(crate) async fn watch_alarms(&self, token: CancellationToken) {
        let mut changes = Changes::default();
        let mut led = self.member().clock().monotonic();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(EVERY) => {}
            }
            let now = self.member().clock().monotonic();
            if self.has_leader() {
                led = now;
            }
            self.board().set("majority", no_majority(now.saturating_sub(led)));
            self.ask_clocks();
            let standing = self.alarms();
            for code in Code::ALL {
                let count = standing.iter().filter(|alarm| alarm.code == *code).count();
                let label = AlarmCode { code: code.as_str() };
                self.metrics().alarms.get_or_create(&label).set(gauge(count));
            }
            self.count_protection();
            changes.log(standing);
        }
    }

    /// Whether this member provably leads, or follows another one.
    pub fn has_leader(&self) -> bool {
        let metrics = self.member().raft().metrics();
        let (leader, id) = {
            let metrics = metrics.borrow();
            (metrics.current_leader, metrics.id)
        };
        leader.is_some_and(|leader| leader != id || self.lock().is_some())
    }
}

fn no_majority(leaderless: Duration) -> Vec<Alarm> {
    if leaderless <= LEADERLESS {
        return Vec::new();
    }
    vec![Alarm::new(
        Code::NoMajority,
        "fabric",
        format!(
            "no majority of the coordinators answers, for {} s: no job starts, and no recovery point is committed",
            leaderless.as_secs()
        ),
        "start the coordinators that are down, and check the network between them",
    )]
}
