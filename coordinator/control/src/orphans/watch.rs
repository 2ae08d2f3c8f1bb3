//! Detects conditions that should be temporary: old backup checkpoints, merges that do not finish,
//! and growing chains. Each check of a host is compared with what the state recorded earlier, so
//! that a new leader continues to count. Pure.

use std::collections::BTreeMap;

use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::stuck::StuckConditions;

use super::since::{children, persisting};
use super::{CheckpointKind, OrphanOwner, RecordedArtifacts, VmSurvey, orphans};
use crate::alarm::{Alarm, AlarmCode};
use crate::settings::OrphanLimits;

/// The last report about one VM.
#[derive(Debug, Clone)]
struct LastSurvey {
    host: String,
    at_ms: u64,
    found: VmSurvey,
}

/// The last reports of all hosts.
#[derive(Debug, Default)]
pub struct SurveyLog {
    vms: BTreeMap<VmKey, LastSurvey>,
}

impl SurveyLog {
    /// Records a survey of a host. Returns the conditions that persist there, if they differ from
    /// those in the state.
    pub fn surveyed(
        &mut self,
        host: &str,
        found: Vec<VmSurvey>,
        state: &State,
        now_ms: u64,
    ) -> Option<Vec<(VmKey, StuckConditions)>> {
        let lasting: BTreeMap<VmKey, StuckConditions> = found
            .iter()
            .filter_map(|vm| {
                let lasting = persisting(host, vm, state.stuck.get(&vm.vm), now_ms)?;
                Some((vm.vm.clone(), lasting))
            })
            .collect();
        // VMs that the host no longer reports are clean, or have moved.
        self.vms.retain(|_, seen| seen.host != host);
        for found in found {
            let seen = LastSurvey { host: host.to_owned(), at_ms: now_ms, found };
            self.vms.insert(seen.found.vm.clone(), seen);
        }
        let known = state.stuck.iter().filter(|(_, lasting)| lasting.host == host);
        let same = known.eq(lasting.iter());
        (!same).then(|| lasting.into_iter().collect())
    }

    /// Drops the reports of a host that was removed from the fabric.
    pub fn forget(&mut self, host: &str) {
        self.vms.retain(|_, seen| seen.host != host);
    }

    /// VMs on draining hosts with Outrider orphans that no cleanup task and no base explains, and
    /// when they were seen.
    pub fn own_orphans(&self, state: &State) -> BTreeMap<VmKey, u64> {
        let leaving = self.vms.iter().filter(|(_, seen)| state.is_draining(&seen.host));
        let littered = leaving.filter(|(vm, seen)| {
            let (unexplained, _) = orphans(&seen.found, &RecordedArtifacts::of(state, vm));
            unexplained.iter().any(|orphan| orphan.owner == OrphanOwner::Outrider)
        });
        littered.map(|(vm, seen)| (vm.clone(), seen.at_ms)).collect()
    }

    /// Alarms about conditions that last too long. Each names the VM's longest chain.
    pub fn alarms(&self, state: &State, bounds: &OrphanLimits, now_ms: u64) -> Vec<Alarm> {
        let nothing = StuckConditions::default();
        let mut alarms = Vec::new();
        for LastSurvey { host, found, .. } in self.vms.values() {
            let lasting = state.stuck.get(&found.vm).unwrap_or(&nothing);
            // Computed only for an alarm, because the leader counts alarms at every check.
            let of = || format!("VM {:?} ({}) on {host}", found.name, found.vm);
            let chain = || longest(found);
            let mut alarm = |code, what: String, next: &str| {
                alarms.push(Alarm::new(code, format!("vm/{}", found.vm), what + &chain(), next));
            };
            for checkpoint in
                found.checkpoints.iter().filter(|c| c.kind == CheckpointKind::Recovery)
            {
                let made = match checkpoint.created_ms {
                    0 => lasting.undated_ms.get(&checkpoint.id).copied().unwrap_or(now_ms),
                    reported => reported,
                };
                let age = now_ms.saturating_sub(made);
                if age > bounds.checkpoint_ms {
                    let name = Some(&checkpoint.name).filter(|n| !n.is_empty());
                    let name = name.unwrap_or(&checkpoint.id);
                    alarm(
                        AlarmCode::CheckpointOld,
                        format!(
                            "{} has had the backup checkpoint {name:?} for {}",
                            of(),
                            time(age)
                        ),
                        "`outrider host orphans` shows whose it is",
                    );
                }
            }
            let too_long = |since: Option<u64>| {
                since.map(|since| now_ms.saturating_sub(since)).filter(|age| *age > bounds.merge_ms)
            };
            let (now, before) = (children(found), lasting.began_with);
            if let Some(age) = too_long(lasting.merging_ms) {
                alarm(
                    AlarmCode::MergeStuck,
                    format!("{} has been merging for {}", of(), time(age)),
                    "look at the load and free space of its volume",
                );
            } else if lasting.unexplained_ms.is_some() && now > before {
                alarm(
                    AlarmCode::ChainGrows,
                    format!("the chain of {} grows: {now} child files, {before} before", of()),
                    "stop what makes checkpoints there",
                );
            } else if let Some(age) = too_long(lasting.unexplained_ms) {
                alarm(
                    AlarmCode::ChainGrows,
                    format!(
                        "{} has been writing to child files that no checkpoint explains for {}",
                        of(),
                        time(age)
                    ),
                    "see `outrider host orphans`",
                );
            }
        }
        alarms
    }
}

fn longest(found: &VmSurvey) -> String {
    match found.chains.iter().max_by_key(|c| c.files.len()) {
        Some(chain) => format!(" (chain: {})", chain.files.join(" <- ")),
        None => String::new(),
    }
}

/// Formats a duration in whole minutes.
fn time(ms: u64) -> String {
    let minutes = std::time::Duration::from_secs(ms / 60_000 * 60);
    humantime::format_duration(minutes).to_string()
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;
    use outrider_state::{Change, Command};

    use super::super::tests::found;
    use super::super::{Checkpoint, DiskChain};
    use super::*;

    const BOUNDS: OrphanLimits =
        OrphanLimits { checkpoint_ms: 24 * HOUR_MS, merge_ms: 4 * HOUR_MS };

    fn vm(children: usize, checkpoints: &[(&str, u64)], merging: bool) -> VmSurvey {
        let files = (0..=children).rev().map(|n| format!("d{n}.avhdx")).collect();
        VmSurvey {
            checkpoints: checkpoints
                .iter()
                .map(|(id, made)| Checkpoint {
                    id: (*id).into(),
                    name: String::new(),
                    kind: CheckpointKind::Recovery,
                    created_ms: *made,
                    ours: false,
                })
                .collect(),
            chains: vec![DiskChain { slot: "0".into(), files, broken: String::new() }],
            merging,
            ..found()
        }
    }

    /// A leader with its replicated state.
    #[derive(Default)]
    struct Led {
        watch: SurveyLog,
        state: State,
        /// Number of replicated changes.
        changes: u32,
    }

    impl Led {
        fn surveyed(&mut self, host: &str, found: Vec<VmSurvey>, hour: u64) {
            let at_ms = hour * HOUR_MS;
            if let Some(vms) = self.watch.surveyed(host, found, &self.state, at_ms) {
                let change = Change::Stuck { host: host.into(), vms };
                self.state.apply(Command { at_ms, change });
                self.changes += 1;
            }
        }

        fn alarms(&self, hour: u64) -> Vec<String> {
            let alarms = self.watch.alarms(&self.state, &BOUNDS, hour * HOUR_MS);
            alarms.iter().map(ToString::to_string).collect()
        }
    }

    /// Applies surveys of one VM, each at a given hour, and returns the alarms one hour after the
    /// last one. With `elections`, each survey goes to a new leader.
    fn after(surveys: &[(u64, VmSurvey)], elections: bool) -> Vec<String> {
        let mut led = Led::default();
        let mut last = 0;
        for (hour, found) in surveys {
            last = *hour;
            if elections {
                led.watch = SurveyLog::default();
            }
            led.surveyed("alpha", vec![found.clone()], *hour);
        }
        led.alarms(last + 1)
    }

    #[test]
    fn what_lasts_too_long_is_an_alarm_with_its_chain() {
        let none: &[&str] = &[];
        type Case<'a> = (&'a str, Vec<(u64, VmSurvey)>, &'a [&'a str]);
        let table: Vec<Case<'_>> = vec![
            ("a checkpoint at work", vec![(0, vm(1, &[("a", 0)], false))], none),
            (
                "an old one",
                vec![(0, vm(1, &[("a", 0)], false)), (30, vm(1, &[("a", 0)], false))],
                &["1day 7h"],
            ),
            (
                "old when seen first",
                vec![(90, vm(1, &[("a", HOUR_MS)], false))],
                &["3days 18h", "90h"],
            ),
            (
                "another one each day",
                vec![(0, vm(1, &[("a", 0)], false)), (30, vm(1, &[("b", 0)], false))],
                none,
            ),
            ("a short merge", vec![(0, vm(1, &[], true)), (1, vm(1, &[], true))], none),
            (
                "a merge that does not end",
                vec![(0, vm(1, &[], true)), (9, vm(1, &[], true))],
                &["merging", "10h"],
            ),
            (
                "merged between",
                vec![(0, vm(1, &[], true)), (5, vm(1, &[("a", 0)], false)), (6, vm(1, &[], true))],
                none,
            ),
            (
                "orphaned differencing disks",
                vec![(0, vm(2, &[], false)), (9, vm(2, &[], false))],
                &["no checkpoint explains"],
            ),
            ("not for long yet", vec![(0, vm(2, &[], false))], none),
            (
                "growing",
                vec![(0, vm(1, &[], false)), (1, vm(3, &[], false))],
                &["grows", "3 child files"],
            ),
        ];
        let both = table.iter().flat_map(|case| [(case, false), (case, true)]);
        for ((what, surveys, words), elections) in both {
            let alarms = after(surveys, elections);
            let what = format!("{what}, elections: {elections}");
            if words.is_empty() {
                assert_eq!(alarms, Vec::<String>::new(), "{what}");
            } else {
                assert_eq!(alarms.len(), 1, "{what}: {alarms:?}");
                assert!(words.iter().any(|w| alarms[0].contains(w)), "{what}: {alarms:?}");
                assert!(alarms[0].contains("d1.avhdx <- d0.avhdx"), "{what}: {alarms:?}");
                assert!(alarms[0].contains("web") && alarms[0].contains("alpha"), "{what}");
            }
        }
    }

    #[test]
    fn a_vm_that_shows_nothing_any_more_is_forgotten_and_so_is_a_host() {
        let mut led = Led::default();
        led.surveyed("alpha", vec![vm(2, &[], false)], 0);
        led.surveyed("beta", vec![], 0);
        assert_eq!(led.alarms(9).len(), 1);
        led.surveyed("alpha", vec![], 1);
        assert_eq!(led.alarms(9), Vec::<String>::new());
        assert!(led.state.stuck.is_empty());
        led.surveyed("alpha", vec![vm(2, &[], false)], 1);
        led.watch.forget("alpha");
        assert_eq!(led.alarms(9), Vec::<String>::new());
    }

    #[test]
    fn what_lasts_is_replicated_once_and_goes_with_a_vm_that_moves() {
        let mut led = Led::default();
        for hour in 0..5 {
            led.surveyed("alpha", vec![vm(1, &[], true)], hour);
        }
        assert_eq!(led.changes, 1, "the same look again tells nothing new");
        led.surveyed("beta", vec![vm(1, &[], true)], 5);
        led.surveyed("alpha", vec![], 6);
        assert_eq!(led.state.stuck.values().map(|l| l.merging_ms).collect::<Vec<_>>(), [Some(0)]);
        let alarms = led.alarms(7);
        assert!(alarms.len() == 1 && alarms[0].contains("7h") && alarms[0].contains("beta"));
        // Only what hosts do not report is replicated. Checkpoints have their own creation times.
        led.surveyed("beta", vec![vm(1, &[("a", 5 * HOUR_MS)], false)], 8);
        assert!(led.state.stuck.is_empty());
    }
}
