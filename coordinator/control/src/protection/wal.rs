//! Judges the log of a database: whether it leads from the newest base backup to the present.

use outrider_api::{Advice, Remedy, advice};
use outrider_postgres::{ArchiveFault, WalArchive};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::jobs::{JobEnd, JobStage};
use outrider_state::points::Point;

use super::{Condition, Finding};
use crate::alarm::AlarmCode;

pub(super) fn stopped(state: &State, database: &VmKey) -> Option<Finding> {
    let log = state.log_key(database)?;
    let failed = state.jobs.last_backup(&log);
    let failed =
        failed.filter(|it| matches!(it.stage, JobStage::Ended { end: JobEnd::Failed, .. }));
    let stalled = Some(&state.vms.get(&log)?.traits.notes).filter(|why| !why.is_empty());
    let why = format!("is not archived completely: {}", stalled.or(failed.map(|it| &it.message))?);
    let next = "run `outrider postgres check` on its server, and see PostgreSQL's log";
    Some(Finding::new(Condition::Failing, why, next).alarm(AlarmCode::WalStopped))
}

/// A stream of base backups whose server has never archived. An operator can accept that if they
/// include their own WAL; `accept` gives the command, unless that is done.
pub(super) fn never_archived(
    state: &State,
    newest: &Point,
    accept: Option<impl Fn() -> Remedy>,
) -> Option<Finding> {
    let base = newest.log.as_ref()?.base().filter(|_| state.log_key(&newest.vm).is_none())?;
    let why = "has base backups of PostgreSQL, but its server has never archived WAL";
    let mut next = Advice::from("run `outrider postgres check` on its server");

    if base.anchor.is_some() {
        next = advice!("{}; if base backups are enough, end the alarm with {}", next, accept?());
    }
    Some(Finding::new(Condition::Incomplete, why, next).alarm(AlarmCode::WalStopped))
}

/// The host has an alarm of its own.
pub(super) fn without_agent(state: &State, database: &VmKey, silent: &[String]) -> Option<Finding> {
    let host = state.vms.get(&state.log_key(database)?)?.host.as_ref()?;
    silent.contains(host).then(|| {
        let why = format!("cannot archive its WAL: the agent on {host} is not connected");
        Finding::new(Condition::Failing, why, "start that agent, and check its network")
    })
}

/// `newest` is the newest point of the database's stream. An agent stores any stream if it does not
/// know the database's server.
pub(super) fn fault(
    archive: &WalArchive,
    newest: &Point,
    back_up: Advice,
    now_ms: u64,
) -> Option<Finding> {
    let unusable = newest.log_entry().is_none().then_some(ArchiveFault::UnusableBase);
    let fault = archive.fault(now_ms).or(unusable)?;
    let next = advice!("{}, then make a base backup: {}", fault.remedy(), back_up);
    let code = if fault.is_fork() { AlarmCode::WalFork } else { AlarmCode::WalGap };
    Some(Finding::new(Condition::Incomplete, fault.to_string(), next).alarm(code))
}
