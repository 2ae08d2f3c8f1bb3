//! What a member knows as soon as it has started.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::{BasicNode, Membership, StoredMembership};
use outrider_process::identity::Identity;
use outrider_process::identity::ca::FabricCa;
use outrider_process::runtime::clock::SystemClock;
use outrider_proto::ids::FabricId;
use outrider_proto::role::Role;

use super::{log_id, open};
use crate::space::{DiskReserve, SpaceConfig};
use crate::{AppliedState, Member, MemberSetup, RaftStore, RaftTimes};

/// On one thread, Raft's task runs only while this test waits for it.
#[tokio::test]
async fn a_recovered_member_never_takes_its_database_for_an_empty_one() {
    let data = tempfile::tempdir().expect("a directory");
    create_alone(data.path(), 0);

    let member = start_alone(data.path()).await;
    assert_eq!(member.membership().voters, [1]);
    assert_eq!(member.raft().metrics().borrow().last_log_index, Some(7));
    member.shutdown().await;
}

/// Creates the database of a single member, with a state at `level` after entry 7.
pub(super) fn create_alone(data: &Path, level: u32) {
    let last = Some(log_id(7));
    let nodes = BTreeMap::from([(1, BasicNode::new("127.0.0.1:1"))]);
    let membership = StoredMembership::new(last, Membership::new(vec![BTreeSet::from([1])], nodes));
    let mut applied = AppliedState { last, membership, ..AppliedState::default() };
    applied.state.members.level = level;
    RaftStore::create(data, applied).expect("created");
}

/// Starts member 1. It stands for election only when it is told to.
pub(super) async fn start_alone(data: &Path) -> Member {
    let own = tempfile::tempdir().expect("a directory");
    let hour = Duration::from_secs(3600);
    let ca = FabricCa::create(&FabricId::random().to_string()).expect("a fabric");
    ca.issue(Role::Coordinator, "c1", hour).expect("issued").save(own.path()).expect("saved");
    let setup = MemberSetup {
        id: 1,
        identity: Arc::new(Identity::load(own.path()).expect("loaded")),
        times: RaftTimes { heartbeat: hour, election_min: 2 * hour, election_max: 3 * hour },
        clock: Arc::new(SystemClock::new()),
        listed: BTreeMap::new(),
        space: DiskReserve::keep(data, &SpaceConfig::default()).expect("a reserve"),
    };

    Member::start(open(data), setup).await.expect("started")
}
