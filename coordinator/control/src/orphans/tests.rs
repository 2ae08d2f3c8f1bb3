use outrider_proto::ids::VmRole;

use super::*;

/// A VM without orphans.
pub(super) fn found() -> VmSurvey {
    VmSurvey {
        vm: VmKey {
            realm: "c".into(),
            guid: "00000000-0000-0000-0000-000000000001".parse().expect("a GUID"),
            role: VmRole::Primary,
        },
        name: "web".into(),
        checkpoints: vec![],
        points: vec![],
        foreign_bitmaps: vec![],
        chains: vec![],
        merging: false,
        unknown: None,
    }
}

fn checkpoint(id: &str, kind: CheckpointKind, ours: bool) -> Checkpoint {
    let name = if ours { format!("Outrider {id}") } else { String::new() };
    Checkpoint { id: id.into(), name, kind, created_ms: 7, ours }
}

fn point(id: &str, ours: Option<bool>) -> ReferencePoint {
    ReferencePoint { id: id.into(), name: String::new(), ours }
}

fn chain(files: &[&str]) -> DiskChain {
    let files = files.iter().map(|f| (*f).to_owned()).collect();
    DiskChain { slot: "0".into(), files, broken: String::new() }
}

fn duty(checkpoint: &str, name: &str, point: &str) -> RecordedCleanup {
    RecordedCleanup {
        checkpoint: checkpoint.into(),
        checkpoint_name: name.into(),
        reference_point: point.into(),
        ..RecordedCleanup::default()
    }
}

#[test]
fn what_cleanup_tasks_and_bases_explain_is_not_an_orphan_and_the_rest_has_an_owner() {
    use CheckpointKind::{Recovery, Replica, User};
    let unnamed = RecordedCleanup { unnamed: true, ..RecordedCleanup::default() };
    let converting = RecordedCleanup { converting: true, ..RecordedCleanup::default() };
    let bound = Some("RP1".to_owned());
    type Case = (
        &'static str,
        VmSurvey,
        RecordedArtifacts,
        Vec<(OrphanKind, &'static str, OrphanOwner)>,
        u32,
    );
    let checkpoints = |list: Vec<Checkpoint>| VmSurvey { checkpoints: list, ..found() };
    let points = |list: Vec<ReferencePoint>| VmSurvey { points: list, ..found() };
    let duties =
        |list: Vec<RecordedCleanup>| RecordedArtifacts { cleanup_tasks: list, bound: None };
    let table: Vec<Case> = vec![
        ("nothing", found(), RecordedArtifacts::default(), vec![], 0),
        (
            "named by a cleanup task's id, whatever the case",
            checkpoints(vec![checkpoint("ab", Recovery, true)]),
            duties(vec![duty("AB", "", "")]),
            vec![],
            1,
        ),
        (
            "named by a cleanup task's name",
            checkpoints(vec![checkpoint("ab", Recovery, true)]),
            duties(vec![duty("", "Outrider ab", "")]),
            vec![],
            1,
        ),
        (
            "Outrider's without a cleanup task",
            checkpoints(vec![checkpoint("ab", Recovery, true)]),
            duties(vec![duty("cd", "Outrider cd", "")]),
            vec![(OrphanKind::Checkpoint, "ab", OrphanOwner::Outrider)],
            0,
        ),
        (
            "one nameless beside a cleanup task that was just recorded",
            checkpoints(vec![checkpoint("ab", Recovery, false)]),
            duties(vec![unnamed.clone()]),
            vec![],
            1,
        ),
        (
            "two nameless beside it: none is taken for ours",
            checkpoints(vec![checkpoint("ab", Recovery, false), checkpoint("cd", Recovery, false)]),
            duties(vec![unnamed]),
            vec![
                (OrphanKind::Checkpoint, "ab", OrphanOwner::AnotherProduct),
                (OrphanKind::Checkpoint, "cd", OrphanOwner::AnotherProduct),
            ],
            0,
        ),
        (
            "another product's, a user's and a replica's",
            checkpoints(vec![
                checkpoint("ab", Recovery, false),
                checkpoint("cd", User, false),
                checkpoint("ef", Replica, false),
            ]),
            RecordedArtifacts::default(),
            vec![
                (OrphanKind::Checkpoint, "ab", OrphanOwner::AnotherProduct),
                (OrphanKind::Checkpoint, "cd", OrphanOwner::User),
                (OrphanKind::Checkpoint, "ef", OrphanOwner::Replica),
            ],
            0,
        ),
        (
            "bound, named by a cleanup task, and neither",
            points(vec![point("rp1", None), point("rp2", None), point("rp3", None)]),
            RecordedArtifacts { cleanup_tasks: vec![duty("", "", "RP2")], bound: bound.clone() },
            vec![(OrphanKind::ReferencePoint, "rp3", OrphanOwner::Unknown)],
            2,
        ),
        (
            "recognised by its name",
            points(vec![point("x", Some(true)), point("libvirt-1", Some(false))]),
            RecordedArtifacts { cleanup_tasks: vec![converting], bound },
            vec![
                (OrphanKind::ReferencePoint, "x", OrphanOwner::Outrider),
                (OrphanKind::ReferencePoint, "libvirt-1", OrphanOwner::AnotherProduct),
            ],
            0,
        ),
        (
            "a chain as long as its checkpoints make it",
            VmSurvey {
                checkpoints: vec![checkpoint("cd", User, false)],
                chains: vec![chain(&["a.avhdx", "a.vhdx"])],
                ..found()
            },
            RecordedArtifacts::default(),
            vec![(OrphanKind::Checkpoint, "cd", OrphanOwner::User)],
            0,
        ),
        (
            "a chain without a checkpoint",
            VmSurvey { chains: vec![chain(&["a.avhdx", "a.vhdx"])], ..found() },
            RecordedArtifacts::default(),
            vec![(OrphanKind::Chain, "0", OrphanOwner::Unknown)],
            0,
        ),
        (
            "the same while it is merged",
            VmSurvey { chains: vec![chain(&["a.avhdx", "a.vhdx"])], merging: true, ..found() },
            RecordedArtifacts::default(),
            vec![],
            0,
        ),
    ];
    for (what, found, known, expected, explained) in table {
        let (orphans, n) = orphans(&found, &known);
        let reported: Vec<_> = orphans.iter().map(|o| (o.what, o.id.as_str(), o.owner)).collect();
        assert_eq!(reported, expected, "{what}");
        assert_eq!(n, explained, "{what}");
        for orphan in &orphans {
            assert!(!orphan.why.is_empty() && !orphan.next.is_empty(), "{what}");
        }
    }
}

#[test]
fn a_chain_whose_parent_is_missing_is_reported_whatever_checkpoints_there_are() {
    let broken = DiskChain { broken: "no such file".into(), ..chain(&["a.avhdx"]) };
    let checkpoints = vec![checkpoint("cd", CheckpointKind::User, false)];
    let found = VmSurvey { chains: vec![broken], checkpoints, ..found() };
    let (orphans, _) = orphans(&found, &RecordedArtifacts::default());
    let chain = orphans.iter().find(|o| o.what == OrphanKind::Chain).expect("an answer");
    assert!(chain.why.contains("no such file"), "{chain:?}");
}

#[test]
fn a_vm_that_its_host_could_not_inspect_is_not_taken_for_a_clean_one() {
    let survey = |unknown: &str| {
        let traces = outrider_proto::rpc::VmTraces {
            vm: Some((&found().vm).into()),
            unknown: unknown.to_owned(),
            ..Default::default()
        };
        from_message(traces).expect("valid")
    };
    assert_eq!(survey("").gap(), None);
    assert!(survey("it is migrating").gap().is_some_and(|gap| gap.contains("it is migrating")));
}
