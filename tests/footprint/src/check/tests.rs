use std::path::{Path, PathBuf};

use crate::ViolationKind::{
    self, CannotStart, DiskAttached, DiskConverted, DiskDetached, DiskMoved, FileChanged,
    FileRemoved, GenerationIdKept, GroupChanged, LinkRemoved, NoVm, OldVmChanged, OtherVmChanged,
    PlanNotFollowed, RelationChanged, RoleChanged, RolledBackVmChanged, SettingChanged,
    UnlistedOrphan,
};
use crate::{
    Disk, Ending, Entry, FileAction, Intent, Plan, PlannedDisk, Restore, Role, RolePlan, Tree, Vm,
    World, check,
};

const SYSTEM_DISK: &str = "/v/mount/os.vhdx";
const SYSTEM_FILE: &str = "/v/lun/os.vhdx";
const SHARED_DISK: &str = "/v/quorum.vhds";

/// A restore in place of `web`, whose disk is behind a link, beside `db`.
struct Case {
    before: World,
    after: World,
    restore: Restore,
}

impl Case {
    fn completed() -> Self {
        let mut case = Self::failed();
        case.restore.ending = Ending::Completed;
        case.put(SYSTEM_FILE, file(9));
        case.put("/v/new/web.vmcx", file(10));
        case
    }

    /// The job has changed nothing.
    fn failed() -> Self {
        let disk =
            |path: &str, is_captured| Disk { path: path.into(), is_captured, ..Disk::default() };
        let web = Vm {
            guid: "1".into(),
            name: "web".into(),
            group: Some("nightly".into()),
            settings: [("MAC address/0".into(), "a".into())].into(),
            relations: [("replication".into(), "primary".into())].into(),
            disks: [("0".into(), disk(SYSTEM_DISK, true)), ("1".into(), disk(SHARED_DISK, false))]
                .into(),
            ..Vm::default()
        };
        let db = Vm { guid: "2".into(), name: "db".into(), ..Vm::default() };

        let entries = [
            ("/v/lun", Entry::Folder),
            ("/v/mount", Entry::Link("/v/lun".into())),
            (SYSTEM_FILE, file(1)),
            (SHARED_DISK, file(2)),
        ];
        let before = World {
            vms: vec![web.clone(), db],
            roles: [("web".into(), Role { vms: ["1".into()].into(), ..Role::default() })].into(),
            files: Tree(entries.map(|(path, entry)| (path.into(), entry)).into()),
            orphans: Vec::new(),
        };

        let plan = Plan {
            intent: Intent::Replace("1".into()),
            name: "web".into(),
            guid: Some("1".into()),
            folder: Some("/v/new".into()),
            disks: vec![PlannedDisk { path: SYSTEM_DISK.into(), ..PlannedDisk::default() }],
            role: RolePlan::Keep,
            files: [(SYSTEM_DISK.into(), FileAction::Delete)].into(),
            ..Plan::default()
        };
        let restore = Restore { point: web, plan, ending: Ending::Failed };
        Self { after: before.clone(), before, restore }
    }

    fn rolled_back() -> Self {
        let mut case = Self::failed();
        case.before.vms[0].generation_id = Some("a".into());
        case.web().generation_id = Some("b".into());
        case.restore.ending = Ending::Completed;
        case.restore.plan = Plan {
            intent: Intent::RollBack("1".into()),
            files: [(SYSTEM_DISK.into(), FileAction::Overwrite)].into(),
            ..Plan::default()
        };
        case
    }

    fn web(&mut self) -> &mut Vm {
        &mut self.after.vms[0]
    }

    fn disk(&mut self, slot: &str) -> &mut Disk {
        self.web().disks.get_mut(slot).expect("the VM has the slot")
    }

    fn put(&mut self, path: &str, entry: Entry) {
        self.after.files.0.insert(path.into(), entry);
    }

    fn remove(&mut self, path: &str) {
        self.after.files.0.remove(Path::new(path));
    }

    fn kinds(&self) -> Vec<ViolationKind> {
        let restores = std::slice::from_ref(&self.restore);
        let violations = check(&self.before, &self.after, restores);
        violations.iter().map(|violation| violation.kind).collect()
    }
}

type Change = fn(&mut Case);

fn file(identity: u64) -> Entry {
    Entry::File { identity, version: 0 }
}

#[test]
fn each_difference_outside_the_plan_is_a_violation_of_its_kind() {
    let changes: [(Change, &[ViolationKind]); 17] = [
        (|_| (), &[]),
        (|case| drop(case.after.vms.remove(0)), &[NoVm, FileChanged, UnlistedOrphan]),
        (|case| case.web().start_obstacle = Some("access denied".into()), &[CannotStart]),
        (|case| case.web().is_running = true, &[PlanNotFollowed]),
        (|case| case.put(SYSTEM_FILE, file(1)), &[PlanNotFollowed]),
        (|case| case.web().settings.clear(), &[SettingChanged]),
        (|case| case.web().relations.clear(), &[RelationChanged]),
        (|case| case.web().group = None, &[GroupChanged]),
        (|case| case.disk("1").path = "/v/old.vhds".into(), &[DiskDetached, DiskAttached]),
        (|case| case.disk("0").block_bytes = 512, &[DiskConverted]),
        (|case| case.disk("0").path = "/v/os.vhdx".into(), &[PlanNotFollowed, DiskMoved]),
        (|case| case.after.roles.clear(), &[RoleChanged]),
        (|case| case.after.vms[1].is_running = true, &[OtherVmChanged]),
        (|case| case.remove(SHARED_DISK), &[FileRemoved]),
        (|case| case.put(SHARED_DISK, Entry::File { identity: 2, version: 1 }), &[FileChanged]),
        (|case| case.remove("/v/mount"), &[LinkRemoved]),
        (|case| case.put("/v/new/os.vhdx", file(1)), &[UnlistedOrphan]),
    ];

    for (number, (change, expected_kinds)) in changes.into_iter().enumerate() {
        let mut case = Case::completed();
        change(&mut case);
        assert_eq!(case.kinds(), expected_kinds, "change {number}");
    }
}

#[test]
fn a_warning_explains_only_what_it_names() {
    let mut case = Case::completed();
    case.web().relations.clear();
    case.web().settings.clear();
    case.web().disks.remove("1");

    case.restore.plan.warnings.push("its Replication ends".into());
    assert_eq!(case.kinds(), [SettingChanged, DiskDetached]);

    case.restore.plan.warnings.push(format!("it lacks {SHARED_DISK}, and gets a new MAC address"));
    assert_eq!(case.kinds(), []);

    case.remove(SHARED_DISK);
    assert_eq!(case.kinds(), [FileRemoved]);
}

#[test]
fn an_old_vm_that_remains_is_unchanged_and_has_its_files() {
    let mut case = Case::failed();
    assert_eq!(case.kinds(), []);

    case.web().group = None;
    case.remove(SYSTEM_FILE);
    assert_eq!(case.kinds(), [OldVmChanged, FileRemoved]);
}

#[test]
fn what_a_failed_job_leaves_must_be_listed() {
    let mut case = Case::failed();
    case.put("/v/new", Entry::Folder);
    case.put("/v/new/web.vmcx", file(10));
    assert_eq!(case.kinds(), [UnlistedOrphan]);

    case.after.orphans.push("/v/new/web.vmcx".into());
    assert_eq!(case.kinds(), []);

    // The next job may use it up.
    std::mem::swap(&mut case.before, &mut case.after);
    assert_eq!(case.kinds(), []);
    case.before.orphans.clear();
    assert_eq!(case.kinds(), [FileRemoved, FileRemoved]);
}

#[test]
fn a_vm_under_a_new_guid_takes_over_the_role() {
    let mut case = Case::completed();
    case.restore.plan.guid = None;
    case.web().guid = "3".into();
    assert_eq!(case.kinds(), [RoleChanged]);

    case.after.roles.get_mut("web").expect("it has a role").vms = ["3".into()].into();
    assert_eq!(case.kinds(), []);
}

#[test]
fn namesakes_under_new_guids_are_told_apart_by_their_disks() {
    let mut before = World::default();
    let mut after = World::default();
    let mut restores = Vec::new();

    for (old_guid, new_guid) in [("1", "3"), ("2", "4")] {
        let path = PathBuf::from(format!("/v/{old_guid}/os.vhdx"));
        let disk = Disk { path: path.clone(), is_captured: true, ..Disk::default() };
        let disks = [("0".into(), disk)].into();
        let old = Vm { guid: old_guid.into(), name: "web".into(), disks, ..Vm::default() };

        before.vms.push(old.clone());
        after.vms.insert(0, Vm { guid: new_guid.into(), ..old.clone() });
        let plan = Plan {
            intent: Intent::Replace(old_guid.into()),
            name: "web".into(),
            disks: vec![PlannedDisk { path, ..PlannedDisk::default() }],
            ..Plan::default()
        };
        restores.push(Restore { point: old, plan, ending: Ending::Completed });
    }

    assert_eq!(check(&before, &after, &restores), []);
}

#[test]
fn a_rollback_keeps_its_vm_and_the_files_of_its_disks() {
    assert_eq!(Case::rolled_back().kinds(), []);

    let mut case = Case::rolled_back();
    case.put(SYSTEM_FILE, file(9));
    assert_eq!(case.kinds(), [FileChanged]);

    let mut case = Case::rolled_back();
    case.web().checkpoints.push("before".into());
    assert_eq!(case.kinds(), [RolledBackVmChanged]);
}

#[test]
fn other_data_needs_another_generation_id_however_the_rollback_has_ended() {
    let mut case = Case::rolled_back();
    case.restore.ending = Ending::Cancelled;
    case.web().generation_id = Some("a".into());
    assert_eq!(case.kinds(), []);

    case.web().content = Some(1);
    assert_eq!(case.kinds(), [GenerationIdKept]);
}
