//! Alarms about the other coordinators, from this member's view of them. Pure.

use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_control::clocks::ClockOffset;
use outrider_process::config::ByteSize;
use outrider_raft::health::Impairment;
use outrider_raft::peers::PeerView;
use outrider_state::State;

/// Number of log entries that a member may lag behind. More than there are between two snapshots of
/// a small state.
const MAX_LAG: u64 = 5_000;

/// The alarms that follow from `views`, which include this member. A new leader (`settled` is
/// false) has not heard from all members yet. `own`: this member's id; it reports its certificate
/// and its disk itself.
pub(crate) fn alarms(
    views: &[PeerView],
    own: u64,
    settled: bool,
    is_low: impl Fn(u64) -> bool,
) -> Vec<Alarm> {
    let applied = |view: &PeerView| view.facts.as_ref().and_then(|facts| facts.applied);
    let newest = views.iter().filter_map(applied).max().unwrap_or_default();
    let mut alarms = Vec::new();
    for view in views {
        let PeerView { id, address, .. } = view;
        let object = format!("coordinator/{id}");
        let mut alarm = |code, what: String, next: &str| {
            alarms.push(Alarm::new(code, &object, what, next));
        };
        if !view.member {
            alarm(
                AlarmCode::MemberUnknown,
                format!(
                    "the configuration lists coordinator {id} at {address}, which is not a member of the fabric"
                ),
                "if it is new, run `outrider coordinator add`; if it was removed, take it out of \
                 `members` in each coordinator.toml",
            );
            continue;
        }
        if let Some(outdated) = &view.outdated {
            // A single coordinator has the only copy of the state.
            let own_step = "start the newest release that it has run, and keep its data folder";
            let next = if views.len() == 1 { own_step } else { outdated.next };
            alarm(AlarmCode::MemberOutdated, outdated.what.clone(), next);
            continue;
        }
        if !view.reachable && view.heard.is_none() && !settled {
            continue;
        }
        if let Some(impairment) = &view.impairment
            && (view.reachable || matches!(impairment, Impairment::Disk { .. }))
        {
            let (code, what, next) = describe(impairment);
            alarm(code, format!("coordinator {id} at {address} {what}"), next);
            continue;
        }
        if !view.reachable {
            let since = view.heard.map_or_else(
                || "has not answered yet".to_owned(),
                |heard| format!("has not answered for {} s", heard.as_secs()),
            );
            alarm(
                AlarmCode::MemberUnreachable,
                format!("coordinator {id} at {address} {since}"),
                &format!(
                    "start it, and check the network path to it from coordinator {own}; if it is \
                     lost for good, replace it: `outrider coordinator --help`"
                ),
            );
            continue;
        }
        let Some(facts) = &view.facts else { continue };
        if facts.id != *id {
            alarm(
                AlarmCode::MemberMixedUp,
                format!(
                    "at {address}, where coordinator {id} should be, {} answers as coordinator {}",
                    facts.name, facts.id
                ),
                "correct `id` in its configuration, or the address in `members`",
            );
            continue;
        }
        if !facts.takes_part {
            alarm(
                AlarmCode::MemberEmpty,
                format!(
                    "coordinator {id} does not vote yet, because it is new or its database was lost"
                ),
                "it receives the state from the others; all of them must run until it has caught up",
            );
        } else if applied(view).unwrap_or_default().saturating_add(MAX_LAG) < newest {
            alarm(
                AlarmCode::MemberBehind,
                format!("coordinator {id} is behind by more than {MAX_LAG} log entries"),
                "look at its disk and at the network to it",
            );
        }
        if *id == own {
            continue;
        }
        if let Some(free) = facts.free_bytes.filter(|free| is_low(*free)) {
            alarm(
                AlarmCode::DiskSpace,
                format!("coordinator {id} has {} free for its data", ByteSize(free)),
                "free some space there: a coordinator that cannot write stops",
            );
        }
        if facts.certificate_ends_soon {
            alarm(
                AlarmCode::CertificateEnds,
                format!("the certificate of coordinator {id} expires soon and was not renewed"),
                "run `outrider fabric renew --dir DIR`: see docs/operations/certificates.md",
            );
        }
        let error_ms = u64::try_from(view.round_trip.as_millis() / 2).unwrap_or(u64::MAX);
        alarms.extend(ClockOffset { ms: view.clock_offset_ms, error_ms }.alarm(&object));
    }
    alarms
}

/// A member that crawls also misses questions. Both have one code, and so are one alarm.
fn describe(impairment: &Impairment) -> (AlarmCode, String, &'static str) {
    match impairment {
        Impairment::Disk { flush_ms } => (
            AlarmCode::MemberDiskSlow,
            format!("has a slow or hung disk: a write to its data_dir has taken {flush_ms} ms"),
            "check that disk and its load; the coordinator catches up by itself",
        ),
        Impairment::Starved { lag_ms } => (
            AlarmCode::MemberUnreachable,
            format!("answers late: its process stalls for {lag_ms} ms between checks"),
            "check the processor load, the CPU limit and the swapping of its machine",
        ),
        Impairment::PeerPath { from, to } => (
            AlarmCode::MemberUnreachable,
            format!(
                "is partly cut off: the network path from coordinator {from} to coordinator {to} \
                 is down or slow"
            ),
            "check routes and firewalls; each coordinator must be able to connect to each other",
        ),
        Impairment::StoragePath => (
            AlarmCode::MemberUnreachable,
            "reaches no storage node: its network path to them does not carry UDP".to_owned(),
            "check routes and firewalls with `outrider storage probe` on its machine",
        ),
        Impairment::ClientPath { members, example } => (
            AlarmCode::MemberUnreachable,
            format!(
                "is cut off from {members} of the agents and storage nodes: the network path from \
                 {example} is down"
            ),
            "check routes and firewalls, and the coordinator's `advertise`",
        ),
    }
}

/// The coordinators that run with a key which their key files no longer hold.
pub(crate) fn key_files(views: &[PeerView], state: &State) -> Vec<Alarm> {
    let rotations = state.keys.as_ref().map_or(&[][..], |keys| &keys.rotations);
    let outdated = views.iter().filter(|view| view.member && view.reachable).filter_map(|view| {
        let installed = &view.facts.as_ref()?.key_ids;
        let missing = rotations.last().filter(|active| !installed.contains(&active.key_id))?;
        Some(Alarm::new(
            AlarmCode::KeyFileOutdated,
            format!("coordinator/{}", view.id),
            format!(
                "the key file of coordinator {} lacks the active key {}, so the coordinator cannot start again",
                view.id, missing.key_id
            ),
            "run `outrider key install` there, with the newest recovery kit",
        ))
    });
    outdated.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outrider_raft::Outdated;
    use outrider_raft::peers::MemberFacts;

    use super::*;

    fn view(id: u64) -> PeerView {
        let facts = MemberFacts {
            id,
            takes_part: true,
            applied: Some(10_000),
            free_bytes: Some(100),
            ..MemberFacts::default()
        };
        PeerView {
            id,
            address: format!("10.0.0.{id}:9800"),
            member: true,
            votes: true,
            reachable: true,
            heard: Some(Duration::ZERO),
            facts: Some(facts),
            ..PeerView::default()
        }
    }

    #[test]
    fn each_member_that_is_not_well_is_named_with_its_reason() {
        type Harm = fn(&mut PeerView);
        fn facts(view: &mut PeerView) -> &mut MemberFacts {
            view.facts.as_mut().expect("it answered")
        }
        let cases: [(Harm, Option<AlarmCode>); 11] = [
            (|_| {}, None),
            (|v| (v.reachable, v.heard) = (false, None), Some(AlarmCode::MemberUnreachable)),
            (|v| v.reachable = false, Some(AlarmCode::MemberUnreachable)),
            (|v| v.member = false, Some(AlarmCode::MemberUnknown)),
            (|v| facts(v).id = 1, Some(AlarmCode::MemberMixedUp)),
            (|v| facts(v).takes_part = false, Some(AlarmCode::MemberEmpty)),
            (|v| facts(v).applied = Some(4), Some(AlarmCode::MemberBehind)),
            (|v| facts(v).free_bytes = Some(99), Some(AlarmCode::DiskSpace)),
            (|v| facts(v).certificate_ends_soon = true, Some(AlarmCode::CertificateEnds)),
            (|v| v.clock_offset_ms = -9_000, Some(AlarmCode::ClockOff)),
            (
                |v| {
                    v.outdated = Outdated::of_coordinator(2, facts(v), 0);
                    v.reachable = false;
                },
                Some(AlarmCode::MemberOutdated),
            ),
        ];
        for (place, (harm, expected)) in cases.into_iter().enumerate() {
            let mut views = [view(1), view(2), view(3)];
            harm(&mut views[1]);
            let alarms = alarms(&views, 1, true, |free| free < 100);
            let found: Vec<_> = alarms.iter().map(|a| (a.code, a.object.as_str())).collect();
            let expected: Vec<_> = expected.iter().map(|code| (*code, "coordinator/2")).collect();
            assert_eq!(found, expected, "case {place}");
        }
    }
}
