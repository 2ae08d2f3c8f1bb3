//! What is removed when it is old, and what stays forever.

use outrider_proto::time::DAY_MS;

use super::*;
use crate::pruning::{MIN_KEPT_ATTEMPTS, outdated};

/// Removes all entries that ended up to now.
fn prune(w: &mut World) {
    w.now += DAY_MS;
    let prune = outdated(&w.state, w.now);
    w.apply(Change::Prune(Box::new(prune)));
}

#[test]
fn a_removed_job_still_answers_what_it_committed() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (job, epoch) = w.leased(&vm, "hv1");
    let proposal = w.proposal(job, epoch);
    let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
    w.finish(job, epoch, true, None);
    let failed = w.backup(&vm).expect("created");
    w.apply(Change::Cancel { job: failed, by: "ann".into() });
    prune(&mut w);
    assert_eq!(w.state.jobs.iter().count(), 0);
    assert_eq!(w.state.jobs.pruned().jobs, 2);
    let again = w.apply(Change::Commit(Box::new(proposal)));
    assert_eq!(again, Outcome::Committed(point), "however late it is asked");
    assert_eq!(w.state.points.len(), 1);
    let stored = serde_json::to_string(&w.state).expect("text");
    let state: State = serde_json::from_str(&stored).expect("reads back");
    assert_eq!(state, w.state);
    assert_eq!(state.jobs.committed(job), Some(point));
    assert_eq!(state.points.of(&vm).count(), 1, "also by VM");
}

#[test]
fn what_something_still_refers_to_stays() {
    let mut w = World::new();
    let (owing, open, running) = (w.vm(1, "hv1"), w.vm(2, "hv1"), w.vm(3, "hv1"));
    let (with_duty, epoch) = w.leased(&owing, "hv1");
    w.cleanup_task(with_duty, epoch, "checkpoint");
    w.apply(Change::Cancel { job: with_duty, by: "ann".into() });
    w.apply(Change::SourcesClosed { job: with_duty, epoch });
    let (with_handles, _) = w.leased(&open, "hv1");
    w.apply(Change::Cancel { job: with_handles, by: "ann".into() });
    let (at_work, _) = w.leased(&running, "hv1");
    prune(&mut w);
    let left: Vec<JobId> = w.state.jobs.iter().map(|job| job.id).collect();
    let mut wanted = vec![with_duty, with_handles, at_work];
    wanted.sort();
    assert_eq!(left, wanted);
}

#[test]
fn a_job_that_is_leased_without_end_keeps_its_first_and_its_latest_attempts() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let job = w.backup(&vm).expect("created");
    for _ in 0..3 * MIN_KEPT_ATTEMPTS {
        let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
        w.apply(Change::LeaseLost { job, epoch, why: "silent".into(), not_before_ms: 0 });
        w.apply(Change::SourcesClosed { job, epoch });
    }
    prune(&mut w);
    let number = |a: &crate::jobs::Attempt| a.number;
    let kept: Vec<u32> =
        w.state.jobs.get(job).expect("there").attempts.iter().map(number).collect();
    assert_eq!((kept.len(), kept[0]), (MIN_KEPT_ATTEMPTS + 1, 1));
    w.lease(job, "hv1");
    let last = w.state.jobs.get(job).expect("there").attempts.last().map(number);
    assert_eq!(last, Some(3 * MIN_KEPT_ATTEMPTS as u32 + 1), "numbers are never given twice");
}

#[test]
fn a_vm_that_left_points_stays_and_one_that_left_nothing_goes() {
    let mut w = World::new();
    let (kept, gone) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let (job, epoch) = w.leased(&kept, "hv1");
    assert!(matches!(w.commit(job, epoch), Outcome::Committed(_)));
    w.finish(job, epoch, true, None);
    for vm in [&kept, &gone] {
        w.apply(Change::VmGone { vm: vm.clone() });
    }
    prune(&mut w);
    assert_eq!(w.state.vms.keys().collect::<Vec<_>>(), [&kept]);
}

/// Earlier releases write and read plain maps.
#[test]
fn the_stored_form_is_that_of_plain_maps() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (job, epoch) = w.leased(&vm, "hv1");
    let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
    let stored = serde_json::to_value(&w.state).expect("JSON");
    assert_eq!(stored["points"][point.to_string()]["job"], job.to_string());
    assert_eq!(stored["jobs"]["all"][job.to_string()]["vm_name"], "vm1");
    assert_eq!(stored["vms"][0][1]["name"], "vm1", "a list of pairs");
    let keys: Vec<&String> = stored["jobs"].as_object().expect("an object").keys().collect();
    assert_eq!(
        keys,
        ["active", "all", "created", "open", "unfinished"],
        "nothing new before something is removed"
    );
}
