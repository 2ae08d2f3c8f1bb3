use outrider_proto::ids::LayoutEpoch;
use outrider_proto::layout::Move;
use outrider_proto::rpc::LayoutSeen;
use outrider_state::storage::StoredLayout;
use outrider_state::testing::World;

use super::*;

/// A layout of one PG on the nodes `s1` to `sN`, and the drained node `old`.
fn storage(copies: u8, durable: u8) -> StorageState {
    let layout = StoredLayout {
        replicas: copies,
        min_durable: durable,
        nodes: (1..=copies).map(|n| format!("s{n}")).collect(),
        pgs: vec![(0..u16::from(copies)).collect()],
        ..StoredLayout::default()
    };
    let mut storage = StorageState { layout, ..StorageState::default() };
    storage
        .desired
        .nodes
        .insert("old".into(), DesiredNode { leaving: true, ..DesiredNode::default() });
    storage
}

/// One letter for each of `s1`, `s2`, ...: complete, pending, unconfirmed, lost, `n` for no audit,
/// or `-` for detached.
fn statuses(letters: &str) -> StorageStatuses {
    let attached = letters.chars().zip(1..).filter(|(letter, _)| *letter != '-');
    let status = |(letter, n): (char, u32)| {
        let pg_if = |letters: &str| if letters.contains(letter) { vec![0] } else { vec![] };
        let audit = ReplicaAudit {
            complete_pg: pg_if("c"),
            unconfirmed_pg: pg_if("ul"),
            lost_pg: pg_if("l"),
        };
        let seen = LayoutSeen { audit: (letter != 'n').then_some(audit), ..LayoutSeen::default() };
        (format!("s{n}"), Some(StorageStatus { layout: Some(seen), ..StorageStatus::default() }))
    };
    attached.map(status).collect()
}

fn remove(node: &str, force: bool, lose_data: bool) -> LayoutChange {
    LayoutChange::Remove { node: node.into(), force, lose_data }
}

fn apply(copies: u8, durable: u8) -> LayoutChange {
    LayoutChange::Apply { copies: Some((copies, durable)) }
}

#[test]
fn a_node_is_removed_only_when_enough_other_replicas_are_complete() {
    for (durable, nodes, node, force, expected) in [
        (2, "-c", "s1", true, true),
        (2, "-n", "s1", true, false),
        (2, "-p", "s1", true, false),
        (2, "cu", "s1", true, false),
        (2, "-cc", "s1", true, true),
        (2, "-c-", "s1", true, false),
        (2, "-cu", "s1", true, false),
        (2, "cc", "old", false, true),
        (2, "cp", "old", false, false),
        (2, "cp", "old", true, true),
        (2, "cc-", "old", false, true),
        (1, "l", "old", true, false),
        (1, "-", "never-used", false, true),
    ] {
        let storage = storage(nodes.len() as u8, durable);
        let found = check_copies(&storage, &statuses(nodes), node, force);
        assert_eq!(found.is_ok(), expected, "{node} of {nodes}, force: {force}: {found:?}");
    }
}

#[test]
fn a_running_node_outside_the_layout_is_removed_only_when_it_has_no_data_of_its_own() {
    let mut w = World::new();
    w.storage("new", 1);
    let storage = StorageState { nodes: w.state.storage.nodes, ..storage(1, 1) };
    let reports = |chunks| Some(Some(StorageStatus { chunks, ..StorageStatus::default() }));
    for (others, status, refusal) in [
        ("c", Some(None), Some("has not reported yet")),
        ("u", reports(1), Some("may hold the last replicas")),
        ("c", reports(1), None),
        ("u", reports(0), None),
    ] {
        let mut statuses = statuses(others);
        statuses.extend(status.map(|status| ("new".to_owned(), status)));
        let found = check_copies(&storage, &statuses, "new", false).err().map(|e| e.to_string());
        assert_eq!(found.is_some(), refusal.is_some(), "{statuses:?}: {found:?}");
        assert!(found.unwrap_or_default().contains(refusal.unwrap_or_default()), "{statuses:?}");
    }
}

#[test]
fn after_a_switch_a_replica_counts_only_once_it_has_copied_from_the_sources() {
    let mut storage = storage(2, 2);
    let (pg, to, since) = (PgId(0), vec![0, 1], LayoutEpoch(7));
    storage.layout.moves.push(Move { pg, sources: Vec::new(), to, switched: true, since });
    for (epoch, expected) in [(6, false), (7, true)] {
        let mut statuses = statuses("cc");
        let seen = statuses.get_mut("s2").and_then(|status| status.as_mut()?.layout.as_mut());
        let seen = seen.expect("attached");
        (seen.pg, seen.pg_epoch) = (vec![0], vec![epoch]);
        assert_eq!(check_copies(&storage, &statuses, "s1", true).is_ok(), expected, "{epoch}");
    }
}

#[test]
fn locked_points_keep_their_replicas_on_nodes_that_are_alive() {
    for (nodes, locked, change, expected) in [
        ("ccc", 1, apply(2, 2), false),
        ("ccc", 0, apply(1, 1), true),
        ("ccc", 1, apply(3, 1), true),
        ("cc-", 1, apply(2, 2), true),
        ("cc-", 1, apply(1, 1), false),
        ("ccc", 1, remove("s3", true, true), false),
        ("ccc", 1, remove("s3", true, false), false),
        ("ccc", 0, remove("s3", true, true), true),
        ("cc-", 1, remove("s3", true, true), true),
        ("ccc", 1, remove("old", true, true), true),
        ("lll", 1, remove("old", true, true), false),
    ] {
        let statuses = statuses(nodes);
        let mut alive: BTreeSet<String> = statuses.keys().cloned().collect();
        alive.extend(matches!(change, LayoutChange::Remove { .. }).then(|| "old".to_owned()));
        let found = check_locks(&storage(3, 2), &statuses, &change, locked, &alive);
        assert_eq!(found.is_ok(), expected, "{change:?} with {nodes}, {locked} locks: {found:?}");
    }
}

#[test]
fn only_changes_that_give_up_replicas_need_a_second_operator() {
    for (change, expected) in [
        (apply(2, 2), true),
        (apply(3, 1), true),
        (apply(4, 3), false),
        (LayoutChange::Apply { copies: None }, false),
        (LayoutChange::Drain { node: "s1".into(), leaving: true }, false),
        (remove("s1", true, false), true),
        (remove("old", false, false), false),
        (remove("old", true, true), true),
    ] {
        assert_eq!(approval(&storage(3, 2), &change).is_some(), expected, "{change:?}");
    }
}

#[test]
fn a_drain_waits_for_audits_but_not_for_records_that_are_lost() {
    let of = |nodes| {
        let found = shortfall(&storage(2, 2), &statuses(nodes));
        (found.unconfirmed, found.lost, found.lacking.len())
    };
    let expected = [(0, 0, 0), (0, 0, 0), (1, 0, 0), (1, 0, 1), (0, 1, 0)];
    assert_eq!(["cc", "c-", "cp", "cu", "pl"].map(of), expected);
}
