//! What the loss of each zone would leave of quorum, data and backups. Members that are down count
//! as lost, too. Pure.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::layout::{Layout, Source};

/// A voting coordinator.
#[derive(Debug, Clone, Copy)]
pub struct ZoneMember<'a> {
    /// Empty: unknown.
    pub zone: &'a str,
    pub is_up: bool,
}

/// What a storage node can do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeService {
    Down,
    Reads,
    Writes,
}

pub fn losses(
    voters: &[ZoneMember<'_>],
    layout: &Layout,
    service: impl Fn(&str) -> NodeService,
) -> Vec<api::ZoneLoss> {
    let services: Vec<_> = layout.nodes.iter().map(|node| service(&node.name)).collect();
    let zones = voters.iter().map(|it| it.zone).chain(layout.nodes.iter().map(|it| &*it.zone));
    let zones: BTreeSet<&str> = zones.filter(|zone| !zone.is_empty()).collect();
    zones.into_iter().map(|zone| loss(zone, voters, layout, &services)).collect()
}

fn loss(
    zone: &str,
    voters: &[ZoneMember<'_>],
    layout: &Layout,
    services: &[NodeService],
) -> api::ZoneLoss {
    let is_elsewhere = |other: &str| other != zone && !other.is_empty();
    let left = |nodes: &[u16], least: NodeService| {
        let remains = |at: &usize| {
            layout.nodes.get(*at).is_some_and(|it| is_elsewhere(&it.zone) && services[*at] >= least)
        };
        nodes.iter().copied().map(usize::from).filter(remains).count()
    };
    let fewest = |least| layout.pgs.iter().map(|pg| left(pg, least)).min().unwrap_or(0);
    let is_quorum = |counts: &dyn Fn(&ZoneMember<'_>) -> bool| {
        voters.iter().filter(|it| counts(it)).count() > voters.len() / 2
    };

    let mut remedies = Vec::new();
    let (quorum, mut backups) = if is_quorum(&|it| it.is_up && is_elsewhere(it.zone)) {
        ("survives", "continue")
    } else if is_quorum(&|it| it.is_up && it.zone != zone) {
        remedies.push("set `zone` of the coordinators (with Helm, `coordinator.zones`)".into());
        ("unknown", "unknown")
    } else {
        remedies.push(String::from(if is_quorum(&|it| it.zone != zone) {
            "start the coordinators that are down"
        } else {
            "spread the coordinators over three zones, or follow docs/operations/sites.md after \
             the loss"
        }));
        ("lost", "stop")
    };

    let (placed, needed) = (fewest(NodeService::Down), usize::from(layout.min_durable.max(1)));
    if fewest(NodeService::Writes) < needed {
        backups = "stop";
        remedies.push(match placed {
            0 => "keep replicas in another zone: add a storage node there, and run `outrider \
                  storage layout apply` with at least two --replicas"
                .into(),
            _ if placed < needed => format!(
                "keep {needed} replicas outside this zone, or run `outrider storage layout apply \
                 --min-durable {placed}` after the loss"
            ),
            _ => "repair the storage nodes that are down, full or read-only".into(),
        });
    }

    // A write is acknowledged when any `min_durable` replicas have it. Until a move has ended,
    // earlier writes may be only on its sources.
    let current = layout.pgs.iter().map(|pg| Source::new(pg.clone(), layout.min_durable));
    let has_all = |source: &Source, least| left(&source.nodes, least) >= source.enough.into();
    let earlier = layout.moves.iter().flat_map(|it| it.sources.iter().cloned());
    let data = if layout.pgs.iter().any(|pg| left(pg, NodeService::Reads) == 0) {
        "lost"
    } else if current.clone().chain(earlier).all(|it| has_all(&it, NodeService::Reads)) {
        "survives"
    } else {
        remedies.push(String::from(if current.clone().all(|it| has_all(&it, NodeService::Down)) {
            "wait until `outrider storage list` shows all nodes serving and no data in transit"
        } else {
            "to have each backup in two zones when it completes, keep fewer than `min_durable` \
             replicas in this one"
        }));
        "partial"
    };
    let [zone, quorum, data, backups] = [zone, quorum, data, backups].map(str::to_owned);
    api::ZoneLoss { zone, quorum, data, backups, remedies }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{LayoutEpoch, NodeIncarnation, PgId};
    use outrider_proto::layout::{Move, StorageNode};

    use super::*;

    /// One PG on all nodes, each of which is named after its zone.
    fn layout(zones: &str, min_durable: u8) -> Layout {
        let node = |zone: &str| StorageNode {
            name: zone.into(),
            zone: zone.into(),
            addresses: Vec::new(),
            capacity_bytes: 1,
            receipt_key: Vec::new(),
            incarnation: NodeIncarnation(1),
            online: true,
        };
        let nodes: Vec<_> = zones.split(',').map(node).collect();
        let pgs = vec![(0..).take(nodes.len()).collect()];
        Layout { min_durable, nodes, pgs, ..Layout::default() }
    }

    /// The verdicts on quorum, data and backups, and the remedies.
    fn without_a(voters: &str, layout: &Layout) -> (String, String) {
        let voters = voters.split(',').map(|zone| ZoneMember { zone, is_up: zone != "down" });
        let service = |name: &str| match name {
            "down" => NodeService::Down,
            "full" => NodeService::Reads,
            _ => NodeService::Writes,
        };
        let loss = losses(&voters.collect::<Vec<_>>(), layout, service).remove(0);
        ([loss.quorum, loss.data, loss.backups].join(" "), loss.remedies.concat())
    }

    #[test]
    fn only_members_that_are_up_and_known_to_be_elsewhere_count() {
        for (voters, nodes, min_durable, verdicts, remedy) in [
            ("a,b,c", "a,b,c", 2, "survives survives continue", ""),
            ("a,a,b", "a,b,b", 2, "lost survives stop", "three zones"),
            ("a,b", "a,b,b", 2, "lost survives stop", "three zones"),
            ("a,b,down", "a,b,down", 2, "lost partial stop", "start the coordinators"),
            ("a,b,", "a,b,c", 2, "unknown survives unknown", "set `zone`"),
            ("a,b,", "a,b,", 2, "unknown partial stop", "set `zone`"),
            ("a,b,c", "a,b", 2, "survives survives stop", "--min-durable 1"),
            ("a,b,c", "a,b", 1, "survives partial continue", "in two zones"),
            ("a,b,c", "a,a,b,b", 3, "survives survives stop", "--min-durable 2"),
            ("a,b,c", "a,b,full", 2, "survives survives stop", "repair"),
            ("a,b,c", "a,a,down", 1, "survives lost stop", "repair"),
            ("a,b,c", "a,a", 1, "survives lost stop", "another zone"),
        ] {
            let (found, remedies) = without_a(voters, &layout(nodes, min_durable));
            assert_eq!(found, verdicts, "{voters} {nodes}");
            assert!(remedies.contains(remedy), "{voters} {nodes}: {remedies}");
            assert_eq!(remedies.is_empty(), remedy.is_empty());
        }
    }

    #[test]
    fn the_worst_placement_group_decides_and_data_in_transit_has_not_arrived() {
        let mut layout = Layout { pgs: vec![vec![1, 2], vec![0, 1]], ..layout("a,b,c", 2) };
        assert_eq!(without_a("a,b,c", &layout).0, "survives survives stop");
        let (sources, since) = (vec![Source::new(vec![0, 1], 1)], LayoutEpoch(2));
        layout.moves.push(Move { pg: PgId(1), sources, to: vec![0, 1], switched: true, since });
        assert_eq!(without_a("a,b,c", &layout).0, "survives partial stop");
    }
}
