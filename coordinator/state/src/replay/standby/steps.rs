//! The steps of the switches of 0.3 and 0.4.

use outrider_proto::rpc::StandbyOperation as Kind;

use super::Protocol;
use crate::standby::Step::{
    self, Activate, BackUpAhead, BackUpOriginal, BackUpStandby, CheckOriginal, CheckStandby,
    ConfirmIdle, ConfirmOff, Deactivate, Fence, Rebuild, RestoreOriginal, Revert, StartOriginal,
    StopOriginal, StopStandby, Update, Verify, WriteAhead, WriteBack,
};
use crate::standby::{Facts, OriginalDisks};

pub(super) fn planned_failover(facts: &Facts, protocol: Protocol) -> Vec<Step> {
    let has_checks = protocol != Protocol::V0_3;
    let mut steps = Vec::new();
    if facts.awaits_comparison && !facts.is_forced {
        steps.push(Verify);
    }

    if has_checks {
        steps.extend([CheckOriginal, BackUpAhead, Update, CheckStandby]);
        steps.extend([StopOriginal, BackUpOriginal, Fence, Update, Activate]);
    } else {
        steps.extend([Update, StopOriginal, BackUpOriginal, Update, Activate]);
    }
    steps
}

pub(super) fn unplanned_failover(facts: &Facts, protocol: Protocol) -> Vec<Step> {
    let has_checks = protocol != Protocol::V0_3;
    let ends_earlier_failover = facts.is_failed_over && facts.chooses_point;
    let mut steps = Vec::new();

    if has_checks && facts.is_forced {
        steps.push(ConfirmOff);
    } else if has_checks && ends_earlier_failover {
        steps.push(CheckStandby);
    } else if facts.awaits_comparison && !facts.is_forced {
        steps.push(Verify);
    }

    if ends_earlier_failover {
        steps.extend([StopStandby, BackUpStandby]);
        steps.extend(facts.end_of_failover());
        steps.push(Verify);
    }
    if facts.chooses_point {
        steps.push(Update);
    }
    steps.push(Activate);
    steps
}

pub(super) fn failback(facts: &Facts, protocol: Protocol) -> Vec<Step> {
    if protocol == Protocol::V0_3 && !facts.rebuilds {
        return failback_by_replacement(facts);
    }

    let mut steps = vec![CheckStandby];
    if facts.rebuilds {
        steps.extend([BackUpAhead, Rebuild, Fence]);
    }

    steps.extend([BackUpAhead, CheckOriginal, StopOriginal]);
    if !facts.rebuilds && facts.original != OriginalDisks::Overwritten {
        steps.push(BackUpOriginal);
    }
    steps.extend([WriteAhead, StopStandby, BackUpStandby, WriteBack, Deactivate, StartOriginal]);

    if facts.is_lost {
        steps
            .retain(|step| ![CheckStandby, BackUpAhead, StopStandby, BackUpStandby].contains(step));
    }
    steps
}

fn failback_by_replacement(facts: &Facts) -> Vec<Step> {
    let mut steps = vec![StopOriginal];
    if facts.original != OriginalDisks::Overwritten {
        steps.push(BackUpOriginal);
    }

    steps.extend([StopStandby, BackUpStandby, RestoreOriginal]);
    steps.extend(facts.end_of_failover());
    steps.push(StartOriginal);
    steps
}

pub(super) fn undo(facts: &Facts, protocol: Protocol) -> Vec<Step> {
    let has_checks = protocol != Protocol::V0_3;
    let mut steps = match facts.original {
        OriginalDisks::Overwritten => vec![CheckOriginal, Revert],
        OriginalDisks::OverwrittenAndStarted => {
            vec![CheckOriginal, StopOriginal, BackUpOriginal, Revert, BackUpOriginal]
        }
        _ if !facts.is_failed_over || !has_checks => Vec::new(),
        OriginalDisks::Superseded => vec![CheckOriginal, StopOriginal, BackUpOriginal],
        OriginalDisks::Intact => vec![CheckOriginal],
    };

    if facts.is_failed_over {
        steps.extend([StopStandby, BackUpStandby]);
        steps.extend(facts.end_of_failover());
    } else {
        steps.push(ConfirmIdle);
    }
    steps.push(StartOriginal);
    steps
}

/// Of 0.4. A switch of 0.3 has none.
pub(super) fn restart(
    kind: Kind,
    failed_step: Step,
    is_failed_over: bool,
) -> Option<&'static [Step]> {
    Some(match (kind, failed_step, is_failed_over) {
        (Kind::PlannedFailover, Activate, true) => &[Deactivate, StartOriginal],
        (Kind::PlannedFailover, Activate, false) => &[ConfirmIdle, StartOriginal],
        (Kind::PlannedFailover, _, false) => &[StartOriginal],
        (Kind::UnplannedFailover, BackUpStandby, true) | (Kind::Failback | Kind::Undo, _, true) => {
            &[Activate]
        }
        (Kind::Failback, StartOriginal, false) => &[ConfirmOff, Verify, Activate],
        _ => return None,
    })
}
