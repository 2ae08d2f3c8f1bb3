//! Tests adding, removing and replacing coordinators, and handing over leadership.

use std::time::Duration;

use outrider_api as api;
use outrider_proto::error_code;
use tonic::Status;

use crate::code;
use crate::fabric::Fabric;
use crate::fake::eventually;
use crate::newcomer::{Dies, Newcomer};

impl Fabric {
    /// Asks the leader once to add the coordinator that listens at the address of `runs_as`.
    async fn ask_to_add(&self, id: u64, runs_as: u64) -> Result<api::CoordinatorAddition, Status> {
        let request = api::AddCoordinatorRequest { id, address: self.address(runs_as) };

        self.operator_at_leader().await.call(api::coordinator_calls::add(), &request).await
    }

    /// Repeats the request until the new coordinator votes.
    async fn add(&self, id: u64) {
        eventually("the new coordinator votes", async || {
            self.ask_to_add(id, id).await.expect("is added").waits.is_empty().then_some(())
        })
        .await;
    }

    async fn remove(&self, id: u64) -> Result<(), Status> {
        let remove = api::coordinator_calls::remove().of(&id.to_string());

        self.operator_at_leader().await.call(remove, &()).await.map(drop)
    }

    async fn audit_entries(&self) -> usize {
        let query = api::AuditQuery::default();
        let log = self.operator().await.call(api::audit_calls::list(), &query).await;

        log.expect("answers").entries.len()
    }

    /// Waits until exactly these coordinators vote.
    async fn votes(&self, expected: &[u64]) {
        eventually(&format!("{expected:?} vote"), async || {
            let all = self.operator().await.coordinators().await.ok()?.into_iter();
            let votes: Vec<u64> = all.filter(|c| c.votes).map(|c| c.id).collect();
            (votes == expected).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_coordinator_grows_to_three_and_a_dead_one_is_replaced() {
    let mut fabric = Fabric::start(1).await;
    fabric.create_group("first").await.expect("created");
    for id in [2, 3] {
        fabric.start_new(id).await;
        eventually("it says that it is not a member", async || {
            let status = fabric.operator_at(id).await.status().await;
            status.err().filter(|s| s.message().contains("not a member")).map(drop)
        })
        .await;
        fabric.add(id).await;
        fabric.add(id).await;
    }

    let to = api::TransferLeaderRequest { id: 2 };
    let reply = fabric.operator().await.call(api::coordinator_calls::transfer_leader(), &to).await;
    assert_eq!((reply.expect("it hands over").leader, fabric.leader().await), (2, 2));
    assert_eq!(fabric.group_names().await, ["first"]);

    fabric.stop(3).await;
    let refused = fabric.remove(1).await.expect_err("2 alone is not a quorum of 2 and 3");
    assert_eq!(code(&refused), error_code::MEMBERSHIP.code, "{refused:?}");
    fabric.remove(3).await.expect("a dead one goes");
    fabric.remove(3).await.expect("and is gone");
    fabric.start_new(4).await;
    let refused = fabric.ask_to_add(3, 4).await.expect_err("used before");
    assert!(refused.message().contains("never used"), "{refused:?}");
    let refused = fabric.ask_to_add(5, 4).await.expect_err("it is 4");
    assert!(refused.message().contains("with id 4, not 5"), "{refused:?}");
    fabric.add(4).await;

    // The leader is removed. It first hands over, and returns the new leader's address.
    let asked = fabric.remove(2).await.expect_err("another one leads now");
    assert_eq!(code(&asked), error_code::NOT_LEADER.code, "{asked:?}");
    fabric.remove(2).await.expect("the new leader removes it");
    eventually("it says that it was removed", async || {
        let status = fabric.operator_at(2).await.status().await;
        status.err().filter(|s| s.message().contains("was removed")).map(drop)
    })
    .await;
    fabric.stop(2).await;
    fabric.restart_all().await;
    assert_eq!(fabric.group_names().await, ["first"]);
    fabric.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_hands_over_while_it_is_asked() {
    let fabric = Fabric::start(3).await;
    let old = fabric.leader().await;
    let handed = tokio::time::Instant::now();
    let to = api::TransferLeaderRequest { id: 0 };
    let operator = fabric.operator_at(old).await;
    let transfer = operator.call(api::coordinator_calls::transfer_leader(), &to);
    let (reply, ()) = tokio::join!(transfer, async {
        // Leadership checks and proposals must not keep the others from electing a new leader.
        let other = fabric.operator_at(old).await;
        while handed.elapsed() < Duration::from_secs(1) {
            let _ = other.call(api::host_calls::list(), &()).await;
        }
    });
    let new = reply.expect("it hands over").leader;
    assert_ne!(new, old);
    assert_eq!(fabric.leader().await, new);
    fabric.shutdown().await;
}

/// The leader dies while it adds a coordinator, and another one while it removes it.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_completes_what_the_last_one_began() {
    let mut fabric = Fabric::start(3).await;
    let newcomer = Newcomer::start(&mut fabric, 4, Dies::AsLearner).await;
    let reply = eventually("it is a member", async || fabric.ask_to_add(4, 4).await.ok()).await;
    assert!(!reply.waits.is_empty(), "and does not vote");
    let entries = fabric.audit_entries().await;
    assert!(!fabric.ask_to_add(4, 4).await.expect("still a member").waits.is_empty());
    assert_eq!(fabric.audit_entries().await, entries, "waiting leaves no entry");
    let old = fabric.leader().await;
    fabric.stop(old).await;
    newcomer.end().await;
    fabric.start_again(4).await;
    fabric.votes(&[1, 2, 3, 4]).await;

    fabric.start_again(old).await;
    let leader = fabric.leader().await;
    let operator = fabric.operator_at(leader).await;
    let remove = operator.call(api::coordinator_calls::remove().of("4"), &());
    // Whether the change had begun, was half done or complete: the same command ends it.
    let (_, ()) = tokio::join!(remove, async { fabric.interrupt(leader) });
    fabric.stop(leader).await;
    eventually("it is removed", async || fabric.remove(4).await.ok()).await;
    fabric.votes(&[1, 2, 3]).await;
    fabric.shutdown().await;
}

/// A fabric of two needs both, so nothing is confirmed until the second one is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_coordinator_that_dies_before_its_vote_counts_gets_it_when_it_is_back() {
    let mut fabric = Fabric::start(1).await;
    fabric.create_group("kept").await.expect("created");
    let newcomer = Newcomer::start(&mut fabric, 2, Dies::BeforeItsVoteCounts).await;
    let asked = fabric.ask_to_add(2, 2).await.expect_err("it died");
    assert_eq!(code(&asked), error_code::NO_LEADER.code, "{asked:?}");
    assert!(asked.message().contains("start the coordinators that are down"), "{asked:?}");

    fabric.stop(1).await;
    newcomer.end().await;
    fabric.start_again(1).await;
    fabric.start_again(2).await;
    fabric.votes(&[1, 2]).await;
    fabric.add(2).await;
    assert_eq!(fabric.group_names().await, ["kept"]);
    fabric.remove(2).await.expect("and it can be removed");
    fabric.votes(&[1]).await;
    fabric.shutdown().await;
}
