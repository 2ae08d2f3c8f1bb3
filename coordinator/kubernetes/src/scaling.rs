//! The next step that brings a StatefulSet and the fabric into agreement. Pure.

use outrider_api::{LayoutNode, RaftMember, StorageLayout};

/// The numbers of a StatefulSet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PodCounts {
    /// `spec.replicas`.
    pub(crate) replicas: usize,
    /// Pods that have joined the fabric; `None` before that was first recorded.
    pub(crate) joined: Option<usize>,
    /// The requested number, if it is lower than `replicas`.
    pub(crate) scale_to: Option<usize>,
}

/// What the reconciler does next with a StatefulSet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScalingStep {
    /// Nothing: so many pods have joined, and that is all of them.
    Settled(usize),
    /// Nothing for now, for this reason.
    Wait(String),
    /// The request cannot be met, for this reason.
    Refuse(String),
    /// Pods that the fabric needs were removed: return to this number, then scale in safely.
    Restore(usize),
    /// The fabric no longer needs the pods from this ordinal on.
    Shrink(usize),
    /// Add the pod of this ordinal to the layout, or to Raft.
    Join(usize),
    /// Drain the pod of this ordinal, or remove it from Raft.
    Leave(usize),
}

/// The step for the storage pods, whose names start with `set`.
pub(crate) fn storage_step(set: &str, pods: PodCounts, layout: &StorageLayout) -> ScalingStep {
    let ordinal = |node: &LayoutNode| -> Option<usize> {
        node.name.strip_prefix(set)?.strip_prefix('-')?.parse().ok()
    };
    let in_layout = || layout.nodes.iter().filter(|node| node.is_needed());
    let Some(needed) = in_layout().filter_map(ordinal).max().map(|highest| highest + 1) else {
        return match pods {
            PodCounts { joined: None, scale_to: Some(target), .. } => ScalingStep::Shrink(target),
            // Coordinators that lost their state know no layout, but the pods may hold data.
            _ => ScalingStep::Wait("the layout has none of these pods yet".to_owned()),
        };
    };
    if needed > pods.replicas {
        return ScalingStep::Restore(needed);
    }
    let Some(target) = pods.scale_to else {
        let next = pods.joined.unwrap_or(needed);
        let is_online = |node: &LayoutNode| ordinal(node) == Some(next) && node.state != "offline";
        return if next >= pods.replicas {
            ScalingStep::Settled(pods.replicas)
        } else if layout.nodes.iter().any(is_online) {
            ScalingStep::Join(next)
        } else {
            ScalingStep::Wait(format!("{set}-{next} has not connected yet"))
        };
    };
    let leaves = |node: &&LayoutNode| ordinal(node).is_some_and(|ordinal| ordinal >= target);
    let (leaving, staying): (Vec<_>, Vec<_>) = in_layout().partition(leaves);
    if !leaving.is_empty() && staying.len() < layout.copies as usize {
        return ScalingStep::Refuse(format!(
            "{} storage nodes would remain for {} replicas. Keep more pods, or first run `outrider storage layout apply --replicas N`",
            staying.len(),
            layout.copies
        ));
    }
    let undrained = leaving.iter().find(|node| node.standing != "draining");
    if let Some(ordinal) = undrained.and_then(|node| ordinal(node)) {
        return ScalingStep::Leave(ordinal);
    }
    // A pod that never had a share leaves nothing to confirm.
    if !layout.nodes.iter().filter(leaves).any(|node| node.standing != "new") {
        return ScalingStep::Shrink(target);
    }
    let moving = layout.unplanned || layout.moving_groups > 0 || layout.unconfirmed_groups > 0;
    let are_released = layout.nodes.iter().filter(leaves).all(LayoutNode::is_released);
    if moving || !are_released {
        let reasons = layout.waits.iter().map(|reason| format!("; {reason}")).collect::<Vec<_>>();
        ScalingStep::Wait(format!("draining to {target} pods{}", reasons.concat()))
    } else if layout.lost_groups > 0 {
        ScalingStep::Refuse(format!(
            "recovery points need records of {} placement groups that the remaining storage nodes lack. `outrider point list` shows the damaged points",
            layout.lost_groups
        ))
    } else {
        ScalingStep::Shrink(target)
    }
}

/// The step for the coordinators. `ids` has the member id of each pod.
pub(crate) fn coordinator_step(pods: PodCounts, ids: &[u64], listed: &[RaftMember]) -> ScalingStep {
    let member = |id: &u64| listed.iter().find(|c| c.id == *id && c.role != "outside");
    match pods.scale_to {
        Some(target) if target.is_multiple_of(2) => ScalingStep::Refuse(format!(
            "{target} coordinators tolerate no more failures than one fewer: choose 1, 3 or 5"
        )),
        Some(target) => match ids.iter().rposition(|id| member(id).is_some()) {
            Some(ordinal) if ordinal >= target => ScalingStep::Leave(ordinal),
            _ => ScalingStep::Shrink(target),
        },
        None => match ids.iter().position(|id| !member(id).is_some_and(|member| member.votes)) {
            Some(ordinal) => ScalingStep::Join(ordinal),
            None => ScalingStep::Settled(pods.replicas),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::ScalingStep::*;
    use super::*;

    const KEEPS: &str = "keeps copies";

    fn pods(replicas: usize, joined: usize, scale_to: Option<usize>) -> PodCounts {
        PodCounts { replicas, joined: Some(joined), scale_to }
    }

    /// Three nodes in the layout, and further ones with these standings.
    fn layout(further: &[&str]) -> StorageLayout {
        let standings = [KEEPS; 3].into_iter().chain(further.iter().copied());
        let node = |(ordinal, standing): (usize, &str)| LayoutNode {
            name: format!("s-{ordinal}"),
            standing: standing.to_owned(),
            in_layout: Some([KEEPS, "draining"].contains(&standing)),
            ..LayoutNode::default()
        };
        let nodes = standings.enumerate().map(node).collect();
        StorageLayout { copies: 3, nodes, ..StorageLayout::default() }
    }

    #[test]
    fn storage_pods_stop_only_when_the_others_have_confirmed_their_data() {
        let step = |layout: &StorageLayout| storage_step("s", pods(5, 5, Some(3)), layout);
        assert_eq!(step(&layout(&["draining", KEEPS])), Leave(4));
        assert!(matches!(step(&layout(&["drained", "draining"])), Wait(_)));
        let drained = || layout(&["drained", "drained"]);
        assert!(matches!(step(&StorageLayout { unconfirmed_groups: 1, ..drained() }), Wait(_)));
        assert!(matches!(step(&StorageLayout { lost_groups: 1, ..drained() }), Refuse(_)));
        assert!(matches!(step(&StorageLayout::default()), Wait(_)), "coordinators without state");
        assert_eq!(step(&drained()), Shrink(3));
        assert_eq!(step(&StorageLayout { lost_groups: 1, ..layout(&["new"]) }), Shrink(3));
        assert!(matches!(storage_step("s", pods(3, 3, Some(2)), &layout(&[])), Refuse(_)));
        assert_eq!(storage_step("s", pods(3, 5, None), &layout(&[KEEPS, KEEPS])), Restore(5));
    }

    #[test]
    fn added_storage_pods_join_and_an_operators_drain_is_left_alone() {
        assert!(matches!(storage_step("s", pods(4, 3, None), &layout(&[])), Wait(_)));
        assert_eq!(storage_step("s", pods(4, 3, None), &layout(&["new"])), Join(3));
        assert_eq!(storage_step("s", pods(4, 3, None), &layout(&["drained"])), Join(3));
        assert_eq!(storage_step("s", pods(4, 4, None), &layout(&["drained"])), Settled(4));
    }

    #[test]
    fn a_leader_of_release_0_6_lets_storage_pods_join_and_drain_but_not_stop() {
        let reported = |further: &[&str]| {
            let mut layout = layout(further);
            for node in &mut layout.nodes {
                node.groups = u32::from(node.in_layout.take() == Some(true));
            }
            layout
        };
        let unrecorded = PodCounts { replicas: 4, joined: None, scale_to: Some(3) };

        assert_eq!(storage_step("s", pods(3, 3, None), &reported(&["drained"])), Settled(3));
        assert_eq!(storage_step("s", pods(4, 3, None), &reported(&["new"])), Join(3));
        assert_eq!(storage_step("s", pods(3, 4, None), &reported(&[KEEPS])), Restore(4));
        assert_eq!(storage_step("s", unrecorded, &reported(&[KEEPS])), Leave(3));
        assert!(matches!(storage_step("s", unrecorded, &reported(&["drained"])), Wait(_)));
    }

    #[test]
    fn coordinators_join_and_leave_one_at_a_time() {
        let voters = |ids: &[u64]| -> Vec<_> {
            ids.iter().map(|&id| RaftMember { id, votes: true, ..RaftMember::default() }).collect()
        };
        let ids = [1, 2, 3, 14, 15];
        let step =
            |scale_to, members| coordinator_step(pods(5, 3, scale_to), &ids, &voters(members));
        assert_eq!(step(None, &[1, 2, 3]), Join(3));
        assert_eq!(step(None, &ids), Settled(5));
        assert_eq!(step(Some(3), &ids), Leave(4));
        assert_eq!(step(Some(3), &[1, 2, 3, 99]), Shrink(3), "99 is not a pod");
        assert!(matches!(step(Some(4), &ids), Refuse(_)));
    }
}
