//! Alarms that follow from the replicated state and from the members attached to the leader. Pure.

use std::collections::BTreeMap;

use outrider_api::{Remedy, advice};
use outrider_process::config::ByteSize;
use outrider_proto::rpc::StorageStatus;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::storage::disks::found_empty;

use super::compaction;
use crate::alarm::{Alarm, AlarmCode};
use crate::layout::spread::advice_for_new_node;
use crate::protection::flaws::{outage_remedy, storage_outage};
use crate::remedies::{mount_disk, settle_deleted};
use crate::schedule::LeaderFacts;

/// A storage node that will be full within this many days is an alarm.
const MIN_DAYS_UNTIL_FULL: u32 = 7;

/// `storage` contains the attached storage nodes with their last status. A new leader (`settled` is
/// false) does not report missing members yet, because they are still attaching.
pub fn alarms(
    state: &State,
    live: &LeaderFacts,
    storage: &BTreeMap<String, Option<StorageStatus>>,
    settled: bool,
) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    if state.storage.layout.pgs.is_empty() {
        alarms.push(Alarm::new(
            AlarmCode::NoLayout,
            "fabric",
            "too few storage nodes have joined: nothing can be backed up",
            "start more",
        ));
    }
    for name in state.storage.nodes.values().map(|node| &node.name) {
        let object = || format!("storage/{name}");
        let status = storage.get(name);
        let is_drained =
            state.storage.desired.of(name).leaving && state.storage.layout.place(name).is_none();
        if state.storage.awaits_disk(name) {
            let (what, next) = (found_empty(name), mount_disk(name));
            alarms.push(Alarm::new(AlarmCode::StorageEmpty, object(), what, next));
        } else if status.is_none() && settled && !is_drained {
            alarms.push(Alarm::new(
                AlarmCode::StorageOffline,
                object(),
                format!("storage node {name} is not connected"),
                format!(
                    "start it, and check its network and its disk; if it is gone for good, run `outrider storage remove {} --force`", quote(name)
                ),
            ));
        }
        if status.is_some() && state.storage.waits_for_layout(name) {
            alarms.push(Alarm::new(
                AlarmCode::StorageUnused,
                object(),
                format!("storage node {name} has joined and keeps no data yet"),
                format!("{}; --dry-run shows what would move", advice_for_new_node(&state.storage)),
            ));
        }
        let progress = status.and_then(|status| status.as_ref()?.collection.as_ref());
        let compaction = progress.and_then(|progress| compaction::alarm(name, progress));
        let can_reclaim = compaction.is_none() && state.storage.node_without_disk().is_none();
        alarms.extend(compaction);
        match status.and_then(Option::as_ref).map(|status| status.state.as_str()) {
            Some("full") => alarms.push(Alarm::new(
                AlarmCode::StorageFull,
                object(),
                format!("storage node {name} is full and takes no new data"),
                format!(
                    "free or add space on its disk, {}; the node and the jobs that wait for it continue by themselves",
                    if can_reclaim { "raise its `quota`, or delete recovery points" } else { "or raise its `quota`" }
                ),
            )),
            Some("read-only") => alarms.push(Alarm::new(
                AlarmCode::StorageReadOnly,
                object(),
                format!("storage node {name} cannot write and serves reads only"),
                "remove `read_only` from its configuration if it is set, or else look into its log and at its disk; then restart it",
            )),
            _ => alarms.extend(fills(name, status.and_then(Option::as_ref))),
        }
    }
    alarms.extend(unreadable(state, storage).filter(|_| settled));
    for (name, host) in &state.hosts {
        if !host.up {
            alarms.push(Alarm::new(
                AlarmCode::HostDown,
                format!("host/{name}"),
                format!("host {name} is down"),
                format!(
                    "start it; if it is gone for good, run `outrider host remove {} --force`",
                    quote(name)
                ),
            ));
        } else if settled && !live.attached.contains_key(name) {
            alarms.push(Alarm::new(
                AlarmCode::HostSilent,
                format!("host/{name}"),
                format!("the agent on host {name} is not connected"),
                "start it, and check its network",
            ));
        }
    }
    for (vm, tries) in state.failed_cleanups.iter().filter(|(_, tries)| tries.failed > 0) {
        let name = state.vms.get(vm).map_or_else(|| vm.to_string(), |vm| format!("{:?}", vm.name));
        alarms.push(Alarm::new(
            AlarmCode::HostNotClean,
            format!("vm/{vm}"),
            format!("the host of VM {name} is not clean after {} tries", tries.failed),
            advice!(
                "look for a stuck or failed merge there; {} shows what to do",
                Remedy::ListJobs
            ),
        ));
    }
    alarms.extend(state.left_by_deleted().into_iter().map(|left| {
        let (name, vm) = (left.name, left.vm);
        let what =
            format!("VM {name:?} ({vm}) was deleted in the middle of a backup: {}", left.why());
        Alarm::new(AlarmCode::VmDeleted, format!("vm/{vm}"), what, settle_deleted(state, vm))
    }));
    alarms
}

fn unreadable(state: &State, storage: &BTreeMap<String, Option<StorageStatus>>) -> Option<Alarm> {
    let nodes = storage_outage(state, |node| storage.contains_key(node));
    (!nodes.is_empty()).then(|| {
        Alarm::new(
            AlarmCode::StorageUnreadable,
            "fabric",
            "no VM can be restored or backed up now, because all replicas of some data are on storage nodes that are not connected",
            outage_remedy(state, &nodes),
        )
    })
}

fn fills(name: &str, status: Option<&StorageStatus>) -> Option<Alarm> {
    let status = status?;
    let days = status.full_in_days.filter(|days| *days <= MIN_DAYS_UNTIL_FULL)?;
    let growth = ByteSize(u64::try_from(status.growth_bytes_per_day()).unwrap_or_default());
    let free = ByteSize(status.free_bytes);
    Some(Alarm::new(
        AlarmCode::StorageFills,
        format!("storage/{name}"),
        format!(
            "storage node {name} will be full in {days} days: it has {free} free, and its data grows by {growth} a day"
        ),
        "enlarge its disk, add a storage node, or keep fewer recovery points; `outrider storage stats` shows which groups need most",
    ))
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::NodeIncarnation;
    use outrider_proto::layout::StorageNode;
    use outrider_state::storage::desired_layout::LayoutChange;
    use outrider_state::{Change, Command};

    use super::*;
    use crate::layout::plan;
    use crate::settings::StorageConfig;

    #[test]
    fn a_storage_node_that_joins_later_waits_for_an_operator() {
        let mut state = State::default();
        let apply = |state: &mut State, change| state.apply(Command { at_ms: 1, change });
        let join = |name: &str| {
            Change::StorageSeen(Box::new(StorageNode {
                name: name.to_owned(),
                addresses: vec!["127.0.0.1:1".to_owned()],
                zone: name.to_owned(),
                capacity_bytes: 1 << 40,
                receipt_key: vec![7; 32],
                incarnation: NodeIncarnation(1),
                online: false,
            }))
        };
        let unused = |state: &State, attached: &[&str]| -> Vec<String> {
            let storage = attached.iter().map(|name| ((*name).to_owned(), None)).collect();
            let alarms = alarms(state, &LeaderFacts::default(), &storage, false);
            let unused = alarms.into_iter().filter(|alarm| alarm.code == AlarmCode::StorageUnused);
            unused.map(|alarm| alarm.object).collect()
        };
        let wanted =
            StorageConfig { nodes: 1, replicas: 1, min_durable: 1, ..StorageConfig::default() };
        apply(&mut state, join("s1"));
        assert!(unused(&state, &["s1"]).is_empty(), "the first layout comes by itself");
        let first = plan(&state.storage, &wanted).expect("one node is enough");
        apply(&mut state, Change::SetLayout(Box::new(first)));
        apply(&mut state, join("s2"));
        assert_eq!(unused(&state, &["s1", "s2"]), ["storage/s2"]);
        assert!(unused(&state, &["s1"]).is_empty(), "one that is away has another alarm");
        let share = LayoutChange::Apply { copies: None };
        apply(&mut state, Change::Layout(Box::new(share)));
        assert!(unused(&state, &["s1", "s2"]).is_empty());
    }

    #[test]
    fn a_node_that_fills_within_a_week_is_an_alarm() {
        let status = |full_in_days| StorageStatus {
            free_bytes: 60 << 30,
            growth_bytes_per_day: Some(10 << 30),
            full_in_days,
            ..StorageStatus::default()
        };
        assert_eq!(fills("s1", Some(&status(Some(8)))), None);
        assert_eq!(fills("s1", Some(&status(None))), None);
        let alarm = fills("s1", Some(&status(Some(6)))).expect("it fills");
        assert_eq!((alarm.code, alarm.object.as_str()), (AlarmCode::StorageFills, "storage/s1"));
        assert!(alarm.what.contains("in 6 days: it has 60"), "{alarm}");
    }
}
