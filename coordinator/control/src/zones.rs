//! What the loss of each zone would leave of quorum and data. Members that are down count as lost, too. Pure.

use std::collections::BTreeSet;

use outrider_proto::layout::Layout;
use outrider_proto::rpc::ZoneLoss;

/// A voting coordinator or a replica.
#[derive(Debug, Clone, Copy)]
pub struct ZoneMember<'a> {
    /// Empty: unknown.
    pub zone: &'a str,
    pub is_up: bool,
}

pub fn losses(
    voters: &[ZoneMember<'_>],
    layout: &Layout,
    is_online: impl Fn(&str) -> bool,
) -> Vec<ZoneLoss> {
    let nodes: Vec<_> = layout
        .nodes
        .iter()
        .map(|it| ZoneMember { zone: &it.zone, is_up: is_online(&it.name) })
        .collect();
    let replicas =
        |pg: &Vec<u16>| pg.iter().filter_map(|it| nodes.get(usize::from(*it)).copied()).collect();
    let groups: Vec<Vec<_>> = layout.pgs.iter().map(replicas).collect();
    let zones: BTreeSet<&str> =
        voters.iter().chain(&nodes).map(|it| it.zone).filter(|it| !it.is_empty()).collect();
    let loss = |zone: &str| ZoneLoss {
        zone: zone.to_owned(),
        quorum: quorum(voters, zone).into(),
        data: data(&groups, layout.min_durable, zone).into(),
    };
    zones.into_iter().map(loss).collect()
}

fn survivors(members: &[ZoneMember<'_>], lost: &[&str]) -> usize {
    members.iter().filter(|it| it.is_up && !lost.contains(&it.zone)).count()
}

fn quorum(voters: &[ZoneMember<'_>], zone: &str) -> &'static str {
    let is_majority = |lost: &[&str]| survivors(voters, lost) > voters.len() / 2;
    match (is_majority(&[zone, ""]), is_majority(&[zone])) {
        (true, _) => "survives",
        (false, true) => "unknown",
        (false, false) => "lost",
    }
}

/// A write is acknowledged when any `min_durable` replicas have it.
fn data(groups: &[Vec<ZoneMember<'_>>], min_durable: u8, zone: &str) -> &'static str {
    let left = |replicas: &[ZoneMember<'_>]| survivors(replicas, &[zone, ""]);
    if groups.iter().any(|it| left(it) == 0) {
        "lost"
    } else if groups.iter().any(|it| it.len() - left(it) >= usize::from(min_durable)) {
        "partial"
    } else {
        "survives"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_that_are_up_and_known_to_be_elsewhere_count() {
        for (zones, expected) in [
            ("a,b,c", ("survives", "survives")),
            ("a,b,b", ("survives", "survives")),
            ("a,a,b", ("lost", "partial")),
            ("a,b,down", ("lost", "partial")),
            ("a,b,", ("unknown", "partial")),
            ("a,b", ("lost", "survives")),
            ("a,a,down", ("lost", "lost")),
        ] {
            let members = Vec::from_iter(
                zones.split(',').map(|zone| ZoneMember { zone, is_up: zone != "down" }),
            );
            assert_eq!((quorum(&members, "a"), data(&[members], 2, "a")), expected, "{zones}");
        }
    }
}
