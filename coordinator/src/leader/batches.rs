//! Groups reports of agents, so that one change covers many. Each change waits for the disks of a
//! quorum, and a cluster that drains a host moves hundreds of VMs in a minute.

use std::collections::{BTreeSet, VecDeque};

use outrider_control::events::FollowEvent;
use outrider_proto::ids::VmGuid;
use tokio::sync::mpsc;

/// Maximum number of reports in one batch.
const MAX_BATCH: usize = 128;

/// Queued reports, each with the term of the leader that received it.
pub(super) struct Batches {
    queue: mpsc::Receiver<(u64, FollowEvent)>,
    /// Reports taken from the queue that are not decided on yet.
    waiting: VecDeque<(u64, FollowEvent)>,
}

/// The VM that a report is about. `None` unless it is about a single VM.
fn about(event: &FollowEvent) -> Option<VmGuid> {
    match event {
        FollowEvent::Seen { instance, .. } => Some(instance.facts.vm.guid),
        FollowEvent::Gone { vm, .. } | FollowEvent::Owner { vm, .. } => Some(vm.guid),
        _ => None,
    }
}

impl Batches {
    pub(super) fn new(queue: mpsc::Receiver<(u64, FollowEvent)>) -> Self {
        Self { queue, waiting: VecDeque::new() }
    }

    /// The next reports, at most one about each VM, because a second one must be judged on the
    /// state that the first one left. Reports about one VM stay in order, and no report overtakes
    /// one about a whole host. `None` when the queue is closed.
    ///
    /// # Cancel safety
    /// No report is lost.
    pub(super) async fn next(&mut self) -> Option<(u64, Vec<FollowEvent>)> {
        let (term, first) = match self.waiting.pop_front() {
            Some(first) => first,
            None => self.queue.recv().await?,
        };
        let mut vms: BTreeSet<VmGuid> = about(&first).into_iter().collect();
        let (mut events, mut later) = (vec![first], VecDeque::new());
        while !vms.is_empty() && events.len() + later.len() < MAX_BATCH {
            let next = self.waiting.pop_front().or_else(|| self.queue.try_recv().ok());
            let Some((of, event)) = next else { break };
            match about(&event).filter(|_| of == term) {
                Some(vm) if vms.insert(vm) => events.push(event),
                Some(_) => later.push_back((of, event)),
                None => {
                    later.push_back((of, event));
                    break;
                }
            }
        }
        later.append(&mut self.waiting);
        self.waiting = later;
        Some((term, events))
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::key;

    use super::*;

    #[tokio::test]
    async fn reports_about_different_vms_go_together_and_keep_their_order() {
        let (sender, queue) = mpsc::channel(16);
        let owner = |vm: u8, owner: &str| FollowEvent::Owner { vm: key(vm), owner: owner.into() };
        let silent = || FollowEvent::Unreachable { host: "hv1".into(), silent: true };
        let all = [
            (1, owner(1, "a")),
            (1, owner(2, "a")),
            (1, owner(1, "b")),
            (1, owner(3, "a")),
            (1, silent()),
            (1, owner(4, "a")),
            (2, owner(5, "a")),
        ];
        for report in all {
            sender.send(report).await.expect("there is room");
        }
        drop(sender);
        let mut batches = Batches::new(queue);
        let expected = [
            (1, vec![owner(1, "a"), owner(2, "a"), owner(3, "a")]),
            (1, vec![owner(1, "b")]),
            (1, vec![silent()]),
            (1, vec![owner(4, "a")]),
            (2, vec![owner(5, "a")]),
        ];
        for batch in expected {
            assert_eq!(batches.next().await, Some(batch));
        }
        assert_eq!(batches.next().await, None);
    }
}
