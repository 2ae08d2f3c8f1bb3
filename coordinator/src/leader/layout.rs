//! Maintains the layout: detects nodes that are gone for long, and takes the next step when the
//! storage nodes are ready for it.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_control::layout::steps::{Report, Reports, next};
use outrider_proto::ids::{LayoutEpoch, PgId};
use outrider_proto::rpc::{CollectionProgress, CollectionStep, StorageStatus};
use outrider_raft::ProposeError;
use outrider_state::coordinators::takeover::{Missed, Takeover};
use outrider_state::storage::desired_layout::LayoutChange;
use outrider_state::storage::{Slots, Storage};
use outrider_state::{Change, Outcome, levels};

use super::Leader;
use super::repair::Stall;
use crate::metrics::gauge;

/// How long PGs that are ready wait for others. Each layout step makes running jobs repeat their
/// latest requests, so several PGs share one step.
const TOGETHER: Duration = Duration::from_secs(60);

/// What the leader knows of the layout besides the state.
#[derive(Debug, Default)]
pub(super) struct Tending {
    /// Since when each detached storage node has been absent.
    absent: BTreeMap<String, Duration>,
    /// When the last layout step was taken.
    stepped: Option<Duration>,
}

impl Leader {
    pub(super) async fn tend_layout(&self) -> Result<(), ProposeError> {
        let replica = self.member.replica();
        let may = |state: &outrider_state::State| {
            state.members.level >= levels::LAYOUT && !state.storage.layout.pgs.is_empty()
        };
        if !replica.read(may) || self.is_contested() {
            return Ok(());
        }
        let now = self.member.clock().monotonic();
        self.note_absent(now).await?;
        let reports = self.reports();
        let latest = reports.values().map(|report| report.epoch).max().unwrap_or_default();
        let (current, moves) = replica.read(|state| {
            let layout = &state.storage.layout;
            (layout.epoch, layout.moves.len())
        });
        if latest > current {
            tracing::warn!(
                current = current.0,
                found = latest.0,
                "storage nodes know a later layout"
            );
            // One step beyond a state backup leaves all data on the replicas that it names. After
            // more steps, any node may hold the only copy.
            let level = replica.read(|state| state.members.level);
            if latest > current.next() && level >= levels::STATE_BACKUPS {
                let missed = Missed { layout: Some(latest), ..Missed::default() };
                self.propose(Change::Takeover(Box::new(Takeover::Missed(missed)))).await?;
            } else {
                self.change_layout(LayoutChange::Overtake { epoch: latest }).await?;
            }
            return Ok(());
        }
        let seen = self.with_term(|term| {
            let stepped = *term.tending.stepped.get_or_insert(now);
            // A node that is collecting space does not report everything that it has. It may not
            // have received yet that the collection has ended.
            let answers = |node: &super::sessions::Storage| {
                let ended = node.ordered.is_none_or(|(collection, _)| collection == 0);
                ended && node.status().is_some_and(reports_everything)
            };
            (now.saturating_sub(stepped) >= TOGETHER, term.storage.values().all(answers))
        });
        let (due, all_answer) = seen.unwrap_or_default();
        self.metrics.moving_groups.set(gauge(moves));
        if moves > 0 && !all_answer {
            return Ok(());
        }
        let step = replica.read(|state| next(&state.storage, &reports, due));
        // Coordinators that are rebuilt from a copy must not be more than one layout step behind.
        let Some(step) = step.filter(|_| self.copies.hold_layout(current)) else { return Ok(()) };
        self.step_layout(now, moves, step).await
    }

    async fn step_layout(
        &self,
        now: Duration,
        moves: usize,
        step: Slots,
    ) -> Result<(), ProposeError> {
        let (epoch, left) = (step.epoch, step.moves.len());
        if self.change_layout(LayoutChange::Set(Box::new(step))).await? {
            tracing::info!(layout_epoch = epoch.0, moving_groups = left, "the layout changed");
            self.with_term(|term| {
                term.tending.stepped = Some(now);
                // Old copies are now superfluous, so space can be collected.
                term.collecting.asked |= moves > 0 && left == 0;
            });
        }
        Ok(())
    }

    /// Returns whether the change was applied. A refused change was overtaken by another one, and
    /// the next step sees the result.
    async fn change_layout(&self, change: LayoutChange) -> Result<bool, ProposeError> {
        match self.propose(Change::Layout(Box::new(change))).await? {
            Outcome::Refused(refusal) => {
                tracing::info!(%refusal, "a step of the layout was refused");
                Ok(false)
            }
            _ => Ok(true),
        }
    }

    /// Marks nodes that are silent for too long as away, so that their copies are recreated
    /// elsewhere if enough nodes remain. Takes returned nodes back.
    async fn note_absent(&self, now: Duration) -> Result<(), ProposeError> {
        let delay = self.settings.storage.repair_delay;
        let storage = self.member.replica().read(|state| state.storage.clone());
        let change = self.with_term(|term| {
            let attached = |name: &str| term.storage.contains_key(name);
            for name in storage.nodes.keys() {
                if attached(name) {
                    term.tending.absent.remove(name);
                } else {
                    term.tending.absent.entry(name.clone()).or_insert(now);
                }
            }
            absent(&storage, &term.tending.absent, now, delay)
        });
        if let Some(change) = change.flatten() {
            tracing::warn!(?change, "a storage node is silent for long, or back again");
            self.change_layout(change).await?;
        }
        Ok(())
    }

    fn reports(&self) -> Reports {
        let statuses = self.storage_statuses();
        let reported = statuses.into_iter().filter_map(|(name, status)| {
            let seen = status?.layout?;
            let looked = seen.pg.iter().zip(&seen.pg_epoch).filter_map(|(pg, epoch)| {
                Some((PgId(u16::try_from(*pg).ok()?), LayoutEpoch(*epoch)))
            });
            let report = Report {
                epoch: LayoutEpoch(seen.epoch),
                looked: looked.collect(),
                names: LayoutEpoch(seen.names_epoch),
                staying_names: LayoutEpoch(seen.staying_names_epoch),
            };
            Some((name, report))
        });
        reported.collect()
    }

    pub(super) fn layout_alarms(&self) -> Vec<Alarm> {
        let alarm =
            |stall: Stall| Alarm::new(Code::CopiesMissing, "fabric", stall.what, stall.next);
        self.stalled_repair().map(alarm).into_iter().collect()
    }
}

/// Whether a storage node lists all of its records, also those that a collection may remove.
fn reports_everything(status: &StorageStatus) -> bool {
    let reached = status.collection.as_ref().map(CollectionProgress::reached);
    !matches!(reached, Some(CollectionStep::Mark | CollectionStep::Condemn))
}

/// The storage node to mark as away or to take back. One at a time, because each changes what the
/// others have to store.
fn absent(
    storage: &Storage,
    since: &BTreeMap<String, Duration>,
    now: Duration,
    delay: Duration,
) -> Option<LayoutChange> {
    let back = storage.wishes.nodes.iter().find(|(name, wish)| {
        wish.away && storage.nodes.contains_key(*name) && !since.contains_key(*name)
    });
    if let Some((name, _)) = back {
        return Some(LayoutChange::Away { node: name.clone(), away: false });
    }
    let members = storage.members();
    let gone =
        |name: &&String| since.get(*name).is_some_and(|since| now.saturating_sub(*since) >= delay);
    let here = members.iter().filter(|name| !since.contains_key(*name)).count();
    // With fewer nodes there is no place for its copies, so the layout waits for its return.
    let gone = members.iter().find(gone).filter(|_| here >= usize::from(storage.copies().0))?;
    Some(LayoutChange::Away { node: gone.clone(), away: true })
}
