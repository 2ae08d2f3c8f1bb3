//! Disks that come and go, the operator who is asked about them, and whether points that are shown as good
//! can be restored.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use outrider_proto::ids::PointId;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::World;
use crate::story::{Command, Fault, MountPoint, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time in which healthy storage nodes notice missing records by themselves.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(180);
const READ_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The steps so far that change what may be expected of the fabric.
#[derive(Default)]
pub(super) struct DiskHistory {
    /// Nodes whose data an operator has given up, or of whose use the coordinators may have lost the record.
    given_up: RefCell<BTreeSet<String>>,
    has_changed_replicas: Cell<bool>,
    has_corruption: Cell<bool>,
}

impl World {
    /// Called before each step.
    pub(super) async fn prepare_disks(&self, step: &Step) {
        match step {
            Step::Fault(Fault::Snapshot(node) | Fault::SetBack(node) | Fault::Empty(node))
                if node.starts_with('s') =>
            {
                self.remount(node, None).await;
            }
            Step::Fault(Fault::SetBack(_) | Fault::Empty(_) | Fault::LoseCoordinators)
            | Step::Operator(Command::Recover | Command::ForceNew { .. }) => {
                self.storage.names().iter().for_each(|node| self.give_up_disk(node));
            }
            Step::Operator(
                Command::Drain { node, .. }
                | Command::Replace { node, .. }
                | Command::RemoveNode { node, .. },
            ) => self.give_up_disk(node),
            Step::Operator(Command::ApplyLayout { .. }) => {
                self.disks.has_changed_replicas.set(true);
            }
            Step::Fault(Fault::Corrupt(..) | Fault::BadSector(..) | Fault::LosePage(_)) => {
                self.disks.has_corruption.set(true);
            }
            _ => {}
        }
    }

    /// Restarts a node with everything mounted but the `absent` part.
    pub(super) async fn remount(&self, node: &str, absent: Option<MountPoint>) {
        let (before, was_running) = (self.storage.unmounted(node), self.storage.is_running(node));
        if before == absent {
            return;
        }
        self.storage.crash(node).await;
        self.claims.storage_lost();
        if before.is_some() {
            self.recorder.tell(format!("the disk of {node} is mounted again"));
            self.storage.mount(node);
        }
        if let Some(part) = absent {
            self.storage.unmount(node, part);
            let durable =
                if self.disks.has_changed_replicas.get() { 1 } else { self.shape.min_durable };
            if self.disks.given_up.borrow().contains(node)
                || !self.oracle.has_relied_on(node, durable.into())
            {
                self.oracle.give_up_unmounted(node);
            }
        }
        if was_running {
            self.storage.start(node).await;
        }
    }

    /// The operator who has replaced a disk confirms that when the fabric asks.
    pub(super) async fn confirm_replaced_disks(self: Rc<Self>) {
        loop {
            sleep(POLL_INTERVAL).await;
            let nodes = self.nodes.borrow().clone();
            for node in nodes {
                if self.storage.unmounted(&node).is_none_or(|part| part == MountPoint::Index)
                    && self.oracle.is_blank(&node)
                    && self
                        .coordinators
                        .state()
                        .is_some_and(|state| state.storage.awaits_disk(&node))
                {
                    self.operate(Command::AcceptEmpty { node }).await;
                }
            }
        }
    }

    pub(super) async fn accept_empty(&self, node: String) -> Result<(), Status> {
        self.give_up_disk(&node);
        self.order(async move |it| it.accept_empty_node(&node).await).await
    }

    /// Each point that is shown as good can be restored from the storage nodes. They have to find missing
    /// records by themselves, but corrupt ones only when they were `verified`.
    pub(super) async fn check_good_points(&self, verified: bool) {
        let Some(state) = self.coordinators.state() else { return };
        let is_absent = |node: &String| !self.storage.is_running(node);
        if !verified && self.disks.has_corruption.get()
            || state.storage.layout.nodes.iter().any(is_absent)
        {
            return;
        }
        let deadline = Instant::now() + MAX_DETECTION_TIME;
        for point in state.points.values().map(|point| point.id) {
            while self.is_shown_as_good(point).await {
                match self.read(point).await {
                    Ok(disk) => {
                        self.claims.check_disk(point, &disk);
                        break;
                    }
                    Err(_) if Instant::now() < deadline => sleep(READ_RETRY_PAUSE).await,
                    Err(error) => {
                        let text = format!("{}: {error}", self.claims.label(point));
                        return self
                            .recorder
                            .fail("a point that is shown as good can be restored", text);
                    }
                }
            }
        }
    }

    async fn is_shown_as_good(&self, point: PointId) -> bool {
        let access = self.read_access(point.to_string()).await;
        access.is_ok_and(|access| access.point.is_some_and(|point| point.damage.is_empty()))
    }

    fn give_up_disk(&self, node: &str) {
        self.disks.given_up.borrow_mut().insert(node.to_owned());
        self.oracle.give_up_unmounted(node);
    }
}
