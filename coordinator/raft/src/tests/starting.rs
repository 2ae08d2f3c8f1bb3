//! What a member knows as soon as it has started.

use std::collections::{BTreeMap, BTreeSet};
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
    let (data, own) = (tempfile::tempdir().expect("a"), tempfile::tempdir().expect("b"));
    let (last, hour) = (Some(log_id(7)), Duration::from_secs(3600));
    let nodes = BTreeMap::from([(1, BasicNode::new("127.0.0.1:1"))]);
    let membership = StoredMembership::new(last, Membership::new(vec![BTreeSet::from([1])], nodes));
    RaftStore::create(data.path(), AppliedState { last, membership, ..AppliedState::default() })
        .expect("created");
    let ca = FabricCa::create(&FabricId::random().to_string()).expect("a fabric");
    ca.issue(Role::Coordinator, "c1", hour).expect("issued").save(own.path()).expect("saved");
    let setup = MemberSetup {
        id: 1,
        identity: Arc::new(Identity::load(own.path()).expect("loaded")),
        times: RaftTimes { heartbeat: hour, election_min: 2 * hour, election_max: 3 * hour },
        clock: Arc::new(SystemClock::new()),
        listed: BTreeMap::new(),
        space: DiskReserve::keep(data.path(), &SpaceConfig::default()).expect("a reserve"),
    };

    let member = Member::start(open(data.path()), setup).await.expect("started");
    assert_eq!(member.membership().voters, [1]);
    assert_eq!(member.raft().metrics().borrow().last_log_index, Some(7));
    member.shutdown().await;
}
