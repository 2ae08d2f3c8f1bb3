//! A model of an off-site bucket, and of the storage nodes' jobs on it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures::{StreamExt, stream};
use outrider_proto::ids::PointId;
use outrider_proto::role::Role;
use outrider_proto::rpc::storage_registry_client::StorageRegistryClient;
use outrider_proto::rpc::target_job::Work;
use outrider_proto::rpc::{self, storage_down, storage_up, target_order};
use outrider_state::State;
use outrider_state::offsite::CopyPolicy;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

use super::World;
use super::rpc::method;
use crate::storage::Attachment;
use crate::story::BUCKET;

/// The longest time that a job takes, milliseconds.
const MAX_JOB_MS: u64 = 600;

#[derive(Default)]
pub(super) struct Bucket {
    copies: RefCell<BTreeMap<PointId, rpc::SealedPoint>>,
}

type Reports = mpsc::UnboundedSender<rpc::StorageUp>;

impl Bucket {
    pub(super) fn points(&self) -> BTreeSet<PointId> {
        self.copies.borrow().keys().copied().collect()
    }

    /// A point that should be on the bucket by the state, and is not.
    pub(super) fn lacks(&self, state: &State, intact: &BTreeSet<PointId>) -> Option<PointId> {
        state.offsite.targets.values().find_map(|target| {
            let listed = target.repositories.values().flat_map(|repository| {
                repository.copies.keys().filter(|id| !repository.damaged.contains(id)).copied()
            });
            let due = target.policies.values().flat_map(CopyPolicy::due).map(|(id, _)| id);
            let mut expected = listed.chain(due.filter(|id| intact.contains(id)));
            expected.find(|id| !self.copies.borrow().contains_key(id))
        })
    }
}

impl World {
    /// Connects a storage node to a leader, and runs the jobs on targets in its place.
    pub(super) async fn attach_storage(self: Rc<Self>, attachment: Attachment) {
        let Attachment { node, up, accept } = attachment;
        let (reports, reported) = mpsc::unbounded_channel();
        let own = ReceiverStream::new(up).map(|mut message| {
            if let Some(storage_up::What::Hello(hello)) = &mut message.what {
                hello.runs_target_jobs = true;
            }
            Some(message)
        });
        let reported = UnboundedReceiverStream::new(reported).map(Some);
        let both = stream::select(own.chain(stream::iter([None])), reported);
        let up = tokio_stream::StreamExt::map_while(both, |message| message);
        let attached =
            self.attach((Role::Storage, &node), method!(StorageRegistryClient::attach), up);
        let mut down = match attached.await {
            Ok(down) => down,
            Err(status) => return drop(accept.send(Err(status))),
        };
        let (to_node, received) = mpsc::unbounded_channel();
        let _ = accept.send(Ok(received));
        loop {
            let message = tokio::select! {
                message = down.recv() => message,
                () = to_node.closed() => None,
            };
            match message {
                Some(Ok(rpc::StorageDown { what: Some(storage_down::What::Target(order)) })) => {
                    // A job that is to stop may be too far for that.
                    if let Some(target_order::What::Start(job)) = order.what {
                        spawn_local(Rc::clone(&self).run_job(node.clone(), *job, reports.clone()));
                    }
                }
                Some(other) => drop(to_node.send(other)),
                None => return,
            }
        }
    }

    async fn run_job(self: Rc<Self>, node: String, job: rpc::TargetJob, reports: Reports) {
        let is_probe = matches!(job.work, Some(Work::Probe(_)));
        if let Some(Work::Maintain(work)) = &job.work {
            self.check_expiry(&work.expired);
        }
        sleep(Duration::from_millis(if is_probe { 1 } else { rand::random_range(..MAX_JOB_MS) }))
            .await;
        if reports.is_closed() {
            return;
        }
        let copies = job.work.filter(|_| self.network.answers(&node, BUCKET));
        let copies = copies.and_then(|work| self.work_on_bucket(work));
        let outcome = rpc::TargetJobOutcome {
            failure: if copies.is_some() { "" } else { "the bucket or a record is missing" }
                .to_owned(),
            is_transient: true,
            probe: copies.as_ref().map(|_| rpc::TargetProbe { node, ..Default::default() }),
            ..Default::default()
        };
        let stored = |point| rpc::StoredCopy { point: Some(point), ..Default::default() };
        let report = rpc::TargetJobReport {
            job_id: job.job_id,
            copies: copies.into_iter().flatten().map(stored).collect(),
            outcome: Some(outcome),
            ..Default::default()
        };
        let what = Some(storage_up::What::TargetJob(Box::new(report)));
        let _ = reports.send(rpc::StorageUp { what });
    }

    /// Returns the copies to report, or `None` if the job fails.
    fn work_on_bucket(&self, work: Work) -> Option<Vec<rpc::SealedPoint>> {
        let copies = &self.bucket.copies;
        match work {
            Work::Probe(_) => return Some(Vec::new()),
            Work::Copy(point) => {
                let id = point.point_id.parse().expect("the id of a point");
                self.intact_points().get(&id)?;
                copies.borrow_mut().insert(id, point.clone());
                return Some(vec![point]);
            }
            Work::Maintain(work) => {
                copies.borrow_mut().retain(|id, _| !work.expired.contains(&id.to_string()));
            }
            Work::Verify(_) => {}
            Work::Retrieve(_) | Work::Connect(_) | Work::Pull(_) => return None,
        }
        Some(copies.borrow().values().cloned().collect())
    }
}
