//! Tests of rules that span several features of the state.

mod absence;
mod bindings;
mod cleanup;
mod commits;
mod groups;
mod invariants;
mod jobs;
mod locks;
mod pruning;
mod retention;

use outrider_proto::ids::{
    ChunkId, CleanupTaskId, GroupId, JobId, LayoutEpoch, LeaseEpoch, PlacementEpoch, PointId,
    VmIncarnation, VmKey,
};

use crate::facts::Consistency;
use crate::groups::{BackupPolicy, NewGroup};
use crate::jobs::cleanup::CleanupState;
use crate::jobs::{JobEnd, JobStage, Restore, Work};
use crate::points::CommitProposal;
use crate::testing::{World, key, new_job, sighting};
use crate::{Change, Outcome, Refusal, State};

fn is_superseded(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Superseded(_))
}

#[test]
fn the_state_comes_back_from_json_as_it_was() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (job, epoch) = w.leased(&vm, "hv1");
    w.cleanup_task(job, epoch, "cp");
    let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
    w.bind(job, epoch, point);
    w.finish(job, epoch, false, None);
    w.place(&vm, "hv2");
    let json = serde_json::to_vec(&w.state).expect("serialises");
    let back: State = serde_json::from_slice(&json).expect("reads back");
    assert_eq!(back, w.state);
    let empty: State = serde_json::from_str("{}").expect("a state of the past has fewer fields");
    assert_eq!(empty, State::default());
}
