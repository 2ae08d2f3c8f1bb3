//! The VMs of one request are compared with each other.

use super::*;

impl Site {
    /// The points of a VM that has moved from hv1 to another cluster, and the key that it has there.
    /// Its history has not followed it.
    fn moved_vm(&mut self) -> ([PointId; 2], VmKey) {
        let (vm, old_point) = self.vm(1, &["V1"]);
        self.world.apply(Change::VmGone { vm: vm.clone() });

        self.world.attach("hv3", "west");
        self.live.attached.insert("hv3".into(), 1);
        let moved_vm = VmKey { realm: "west".into(), ..vm };
        self.world.apply(Change::VmSeen(Box::new(sighting(&moved_vm, "vm1"))));
        self.world.place(&moved_vm, "hv3");

        let (job, epoch) = self.world.leased(&moved_vm, "hv3");
        let Outcome::Committed(new_point) = self.world.commit(job, epoch) else { panic!() };
        self.world.finish(job, epoch, true, None);
        self.world.apply(Change::SourcesClosed { job, epoch });
        ([old_point, new_point], moved_vm)
    }
}

fn planned_from(plan: &RestorePlan, point: PointId) -> &PlannedVm {
    plan.vms.iter().find(|vm| vm.intent.point.id == point).expect("it is in the plan")
}

#[test]
fn a_vm_that_was_lost_right_after_a_move_comes_back_once() {
    for keep_guid in [false, true] {
        let mut site = Site::new([100, 100]);
        let ([old_point, new_point], moved_vm) = site.moved_vm();
        site.world.apply(Change::VmGone { vm: moved_vm });
        let mut spec = RestoreSpec { selection: Selection::GroupMember, ..RestoreSpec::plain() };
        spec.options.keep_guid = keep_guid;

        let plan = site.plan_all(&[old_point, new_point], &spec);

        assert_eq!(planned_from(&plan, new_point).step, Step::Restore);
        let obstacles = planned_from(&plan, old_point).findings.obstacles.concat();
        assert!(obstacles.contains(&format!("alone with `--point {old_point}`")), "{obstacles}");

        // Nor does the repetition of the command bring the other one back.
        site.start(planned_from(&plan, new_point), None);
        let repeated = site.plan_all(&[old_point, new_point], &spec);
        assert_eq!(planned_from(&repeated, old_point).step, Step::Blocked);
    }
}

#[test]
fn a_copy_is_refused_the_name_that_an_unfinished_restore_of_another_vm_has_taken() {
    let mut site = Site::new([100, 100]);
    let (_, first_point) = site.vm(1, &["V1"]);
    let (_, second_point) = site.vm(2, &["V1"]);
    site.start(&site.plan(first_point, &copy_named("copy")), None);

    let on_other_host = RestoreSpec { hosts: vec!["hv2".into()], ..copy_named("copy") };
    let refusal = PlanRefusal::NameUnderWay { name: "copy".into(), host: "hv1".into() };
    assert_eq!(site.plan(second_point, &on_other_host).findings.refusal, Some(refusal));
    assert_eq!(site.plan(second_point, &copy_named("other")).step, Step::Restore);
}

#[test]
fn of_two_lost_namesakes_the_one_with_the_later_point_gets_the_name() {
    let mut site = Site::new([100, 100]);
    let (first_vm, first_point) = site.vm(1, &["V1"]);
    let (second_vm, second_point) = site.vm(2, &["V1"]);
    site.world.apply(Change::VmSeen(Box::new(sighting(&second_vm, "vm1"))));
    for vm in [first_vm, second_vm] {
        site.world.apply(Change::VmGone { vm });
    }
    let spec = RestoreSpec { selection: Selection::GroupMember, ..RestoreSpec::plain() };

    let plan = site.plan_all(&[first_point, second_point], &spec);

    assert_eq!(planned_from(&plan, second_point).step, Step::Restore);
    let obstacles = planned_from(&plan, first_point).findings.obstacles.concat();
    assert!(obstacles.contains("another name in a map"), "{obstacles}");
}
